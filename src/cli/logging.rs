//! Sets up the log, which goes to standard error through a thread of its own.

use std::io::{self, IsTerminal};

use anyhow::Context as _;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::EnvFilter;

use crate::config::{Config, LogFormat, Setting, Sources};
use crate::log::Log;
use crate::world::real;

/// Starts logging as configured. A subscriber that is already installed, as in a test, stays.
pub(super) fn start(config: &Config, log: &'static Log) -> anyhow::Result<()> {
    let filter = EnvFilter::builder()
        .parse(with_quiet_libraries(&config.log_level))
        .context("the log filter")?;
    // Internal errors would go to standard error directly and could block the caller.
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .log_internal_errors(false)
        .with_writer(move || log);
    // An error means that a subscriber is installed already.
    let _ = match config.log_format {
        LogFormat::Human => lines.with_ansi(io::stderr().is_terminal()).try_init(),
        LogFormat::Json => lines
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .with_span_list(false)
            .try_init(),
    };
    Ok(())
}

/// Logs on this thread for as long as the guard lives, before the configuration file can be read.
/// The format comes from the flags and the environment.
pub(super) async fn start_early(sources: &Sources, log: &'static Log) -> DefaultGuard {
    let without_file = Sources {
        file: None,
        ..sources.clone()
    };
    let json = match without_file.merge(&real::Files).await {
        Ok((layer, _)) => layer.text(Setting::LogFormat) == Some("json"),
        Err(_) => false,
    };
    let lines = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_ansi(false)
        .with_writer(move || log);
    if json {
        tracing::subscriber::set_default(lines.json().flatten_event(true).finish())
    } else {
        tracing::subscriber::set_default(lines.finish())
    }
}

/// Limits the libraries for gossip and HTTP/2, which log every failed round and every frame, to
/// errors unless the filter names them.
fn with_quiet_libraries(filter: &str) -> String {
    const LIBRARIES: [&str; 2] = ["chitchat", "h2"];
    let unnamed = LIBRARIES
        .into_iter()
        .filter(|library| !filter.contains(library));
    unnamed.fold(filter.to_owned(), |filter, library| {
        format!("{filter},{library}=error")
    })
}
