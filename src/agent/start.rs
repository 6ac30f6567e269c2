//! `prismesh run`: loads the configuration, starts the log, and runs the agent.
//!
//! A running agent rejects a wrong keyring, credential or CA and keeps serving, so the mistake may
//! stay unnoticed until a reboot months later. Only a first start is therefore strict about these
//! files; a later start treats them as missing. A wrong setting fails every start.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::log::{self, Log};
use super::logging;
use super::process::{self, MISSING_FILE_CHECK_INTERVAL, Signals, StartError, Stop};
use super::runtime::runtime;
use super::secrets::{LoadError, Secrets};
use super::service_manager::{self, Inherited};
use super::state_files;
use crate::config::{Config, ConfigError, Loaded, Snapshot, Sources, Start, is_roots_file};
use crate::probe::{PreviousCa, TrustError};
use crate::support::supervise::{self, catch_panic};
use crate::world::real;
use crate::world::real::socket_table::{Protocol, holders_of};

/// Runs the agent. Only the thread of the log writes to standard error, so that a blocked terminal
/// or pipe cannot block the agent.
///
/// # Errors
/// The error has been written to the log already.
pub(crate) fn run(sources: Sources) -> Result<(), StartError> {
    // This call changes the environment, so it must run before other threads exist.
    let inherited = service_manager::inherited();
    let log = log::start();
    supervise::hook_panics();
    let ended = runtime().map_err(StartError::from).and_then(|runtime| {
        let agent = serve(sources, inherited, log);
        let ended = runtime
            .block_on(catch_panic(agent))
            .unwrap_or_else(|panic| Err(StartError::Ended(panic.to_string())));
        // Does not wait for blocking calls, which never return on a file system that hangs.
        runtime.shutdown_background();
        ended
    });
    if let Err(error) = &ended {
        logging::fatal(log, error);
    }
    log.finish();
    ended
}

async fn serve(
    mut sources: Sources,
    mut inherited: Inherited,
    log: &'static Log,
) -> Result<(), StartError> {
    // Without a handler this signal ends the process when a file reaches its size limit. With a
    // handler, the write fails instead.
    let _file_too_large =
        signal(SignalKind::from_raw(libc::SIGXFSZ)).context("cannot handle signals")?;
    // Before any wait: process 1 of a container receives only the signals that it handles.
    let mut signals = Signals::new().context("cannot handle signals")?;
    let (loaded, files) = tokio::select! {
        loaded = wait_for_configuration(&mut sources, &mut inherited, log) => loaded?,
        stop = signals.stop_requested() => {
            if stop == Stop::HandOver {
                // A second restart: the store stays as it is, for the next agent.
                std::mem::forget(inherited.stored);
            }
            return Ok(());
        }
    };
    logging::start(&loaded.config, log)?;
    for warning in &inherited.warnings {
        tracing::warn!("{warning}");
    }
    if loaded.start != Start::First && has_changed_cluster(&loaded.config).await {
        // This resets the previous agent's connections. Their apiservers would otherwise stay known,
        // and get new clients as a last resort.
        inherited.stored = None;
        match state_files::forget_cluster(&loaded.config.state_dir).await {
            Ok(()) => tracing::info!("the previous cluster is forgotten"),
            Err(error) => tracing::error!(%error, "cannot remove the previous cluster's state"),
        }
    }
    process::run(loaded, files, sources, inherited, signals, |engine| {
        Box::new(engine)
    })
    .await
}

/// Whether the root service names another cluster than the previous agent had. A damaged marker
/// does not count, because a node needs its state during an outage.
async fn has_changed_cluster(config: &Config) -> bool {
    if !config.file.as_deref().is_some_and(is_roots_file) {
        return false;
    }
    let marker = config.state_dir.join(state_files::STARTED);
    let json = state_files::read(&marker).await.unwrap_or_default();
    serde_json::from_slice::<String>(&json).is_ok_and(|previous| previous != config.cluster)
}

/// Loads the configuration. Waits while its file is missing or cannot be read.
async fn wait_for_configuration(
    sources: &mut Sources,
    inherited: &mut Inherited,
    log: &'static Log,
) -> Result<(Loaded, Arc<Snapshot>), StartError> {
    // SIGHUP retries at once.
    let mut hangup = signal(SignalKind::hangup()).context("cannot handle signals")?;
    let mut is_reported = false;
    loop {
        let files = Arc::new(Snapshot::new(Arc::new(real::Files)));
        match load(sources, &files).await {
            Err(error) if error.is_missing_file => {
                if !std::mem::replace(&mut is_reported, true) {
                    // Clients of the previous agent would be frozen for as long as this wait lasts.
                    inherited.stored = None;
                    let _early = logging::start_early(sources, log).await;
                    tracing::warn!("{error}; waiting for it, and serving nothing until then");
                    service_manager::status(&format!("waiting: {error}"));
                }
                let _ = timeout(MISSING_FILE_CHECK_INTERVAL, hangup.recv()).await;
                sources.refresh_hostname();
            }
            // An operator who starts a second agent as root fails at the owner of the service's
            // state directory. If the service runs, say that instead.
            Err(error) if error.place.ends_with("state-dir") => {
                if let Ok(admin) = Config::admin_of(sources, &*files).await {
                    for holder in holders_of(Protocol::Tcp, admin).into_iter().flatten() {
                        let pid = holder.pid;
                        if holder.is_prismesh() && pid != std::process::id() {
                            return Err(anyhow!(
                                "another prismesh is running (pid {pid}): see `prismesh status`"
                            )
                            .into());
                        }
                    }
                }
                return Err(LoadError::Config(error).into());
            }
            loaded => {
                if is_reported {
                    service_manager::status("");
                }
                return Ok((loaded.map_err(LoadError::Config)?, files));
            }
        }
    }
}

/// Loads the configuration once. If the agent has run before, wrong files are hidden in `files`.
async fn load(sources: &Sources, files: &Arc<Snapshot>) -> Result<Loaded, ConfigError> {
    let (settings, _) = sources.merge(&**files).await?;
    let state_dir = Config::parse(&settings, sources)?.state_dir;
    let marker = state_dir.join(state_files::STARTED);
    // Side by side, so that a state directory that hangs delays the start only once.
    let (strict, marker) =
        tokio::join!(Config::load(sources, &**files), state_files::read(&marker));
    if marker.is_err() {
        return strict;
    }

    // Hide one wrong file after the other, until the rest is accepted.
    let mut start = Start::Again;
    loop {
        let error = match load_with_secrets(sources, files).await {
            Ok(loaded) => return Ok(Loaded { start, ..loaded }),
            Err(error) => error,
        };
        let path = match &error {
            LoadError::Config(ConfigError {
                file: Some(path), ..
            })
            | LoadError::Trust(
                TrustError::Unreadable { path, .. } | TrustError::Malformed { path, .. },
            ) => path,
            _ => break,
        };
        if !files.hide(path, error.to_string()).await {
            break;
        }
        if start == Start::Again {
            start = Start::WithoutWrongFiles(error.to_string());
        }
    }
    // Hiding does not help, so the start fails as a first start would.
    files.reveal_all().await;
    strict
}

/// Fails if the agent would reject the configuration or one of its secrets.
async fn load_with_secrets(sources: &Sources, files: &Arc<Snapshot>) -> Result<Loaded, LoadError> {
    let loaded = Config::load(sources, &**files).await?;
    let wall = Arc::new(real::SystemClock);
    Secrets::load(&loaded, files.clone(), wall, PreviousCa::Never).await?;
    Ok(loaded)
}
