//! Sets up the log, which goes to standard error through a thread of its own.
//!
//! The journal adds its own time to each line, and reads the line's priority from a prefix such as
//! `<3>`. Lines for the journal therefore have that prefix and no time.

use std::fmt::Display;
use std::io;

use anyhow::Context as _;
use tracing::dispatcher::{self, DefaultGuard};
use tracing::{Dispatch, Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::agent::log::Log;
use crate::agent::service_manager;
use crate::config::{Config, LogFormat, Sources};
use crate::support::text::takes_colour;
use crate::world::real;

/// Starts logging as configured. A subscriber that is already installed, as in a test, stays.
pub(crate) fn start(config: &Config, log: &'static Log) -> anyhow::Result<()> {
    let filter = EnvFilter::builder()
        .parse(with_quiet_libraries(&config.log_level))
        .context("the log filter")?;
    // An error means that a subscriber is installed already.
    let _ = subscriber(filter, config.log_format == LogFormat::Json, log).try_init();
    Ok(())
}

/// Logs on this thread for as long as the guard lives, before the configuration file can be read.
/// The format comes from the flags and the environment.
pub(crate) async fn start_early(sources: &Sources, log: &'static Log) -> DefaultGuard {
    let without_file = Sources {
        file: None,
        ..sources.clone()
    };
    let is_json = match without_file.merge(&real::Files).await {
        Ok((settings, _)) => settings.log_format.as_deref() == Some("json"),
        Err(_) => false,
    };
    dispatcher::set_default(&subscriber(EnvFilter::new("info"), is_json, log))
}

/// Writes the reason why the agent exits, whether or not logging has started.
pub(crate) fn fatal(log: &'static Log, reason: &impl Display) {
    let Line(_, prefix) = Lines::new(log).at(Level::ERROR);
    log.line(format!("{prefix}prismesh: {reason}\n").as_bytes());
}

fn subscriber(filter: EnvFilter, is_json: bool, log: &'static Log) -> Dispatch {
    let writer = Lines::new(log);
    // Internal errors would go to standard error directly and could block the caller.
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .log_internal_errors(false)
        .with_ansi(!is_json && takes_colour(&io::stderr()))
        .with_writer(writer);
    if is_json {
        let lines = lines
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .with_span_list(false);
        if writer.is_journal {
            lines.without_time().into()
        } else {
            lines.into()
        }
    } else if writer.is_journal {
        lines.without_time().into()
    } else {
        lines.into()
    }
}

#[derive(Clone, Copy)]
struct Lines {
    log: &'static Log,
    is_journal: bool,
}

impl Lines {
    fn new(log: &'static Log) -> Lines {
        let is_journal = service_manager::is_logging_to_journal();
        Lines { log, is_journal }
    }

    fn at(self, level: Level) -> Line {
        let prefix = match level {
            _ if !self.is_journal => "",
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        };
        Line(self.log, prefix)
    }
}

impl MakeWriter<'_> for Lines {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        self.at(Level::INFO)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Line {
        self.at(*event.level())
    }
}

/// Writes to the log with a prefix. `tracing-subscriber` writes each event with one call.
struct Line(&'static Log, &'static str);

impl io::Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.line(&[self.1.as_bytes(), line].concat());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Limits the libraries for gossip, HTTP/2 and DNS, which log every failed round and every frame, to
/// errors unless the filter names them.
fn with_quiet_libraries(filter: &str) -> String {
    const LIBRARIES: [&str; 3] = ["chitchat", "h2", "hickory"];
    let unnamed = LIBRARIES
        .into_iter()
        .filter(|library| !filter.contains(library));
    unnamed.fold(filter.to_owned(), |filter, library| {
        format!("{filter},{library}=error")
    })
}
