//! `prismesh run`: loads the configuration, starts the log, and runs the agent.

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};

use super::service_manager::{self, Inherited};
use super::{Signals, StartError};
use crate::agent::process;
use crate::config::Sources;
use crate::log;
use crate::log::writer::{self, Log};
use crate::support::panics;
use crate::world::real;
use crate::world::real::runtime;

/// Runs the agent. Only the thread of the log writes to standard error, so that a blocked terminal
/// or pipe cannot block the agent.
///
/// # Errors
/// The error has been written to the log already.
pub(crate) fn run(sources: Sources) -> Result<(), StartError> {
    // This call changes the environment, so it must run before other threads exist.
    let inherited = service_manager::inherited();
    let log = writer::start();
    panics::set_hook(|message| {
        log::fatal(log, &message);
        log.finish();
        std::process::exit(1);
    });
    let ended = runtime().map_err(StartError::from).and_then(|runtime| {
        let agent = serve(sources, inherited, log);
        let ended = runtime.block_on(agent);
        // Do not wait for blocking tasks, which never finish if the file system hangs.
        runtime.shutdown_background();
        ended
    });
    if let Err(error) = &ended {
        log::fatal(log, error);
    }
    log.finish();
    ended
}

async fn serve(
    sources: Sources,
    inherited: Inherited,
    log: &'static Log,
) -> Result<(), StartError> {
    // Without a handler this signal ends the process when a file reaches its size limit. With a
    // handler, the write fails instead.
    let _file_too_large =
        signal(SignalKind::from_raw(libc::SIGXFSZ)).context("cannot handle signals")?;
    // Install the handlers early: PID 1 of a container does not receive unhandled signals.
    let signals = Signals::new().context("cannot handle signals")?;
    let settings = sources.read(&real::Files).await?;
    let config = sources.parse(&settings)?;
    log::start(&config.log_level, config.log_format, log)?;
    for warning in &inherited.warnings {
        tracing::warn!("{warning}");
    }
    process::run(config, settings, sources, inherited, signals).await
}
