//! Sets up the log, which goes to standard error through a thread of its own.
//!
//! The journal adds its own time to each line, and reads the line's priority from a prefix such as
//! `<3>`. Lines for the journal therefore have that prefix and no time.

use std::fmt::Display;
use std::io;

use anyhow::Context as _;
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::agent::log::Log;
use crate::agent::service_manager;
use crate::config::{Config, LogFormat};
use crate::support::log_limit;
use crate::support::text::takes_colour;

/// Starts logging as configured. A subscriber that is already installed, as in a test, stays.
pub(crate) fn start(config: &Config, log: &'static Log) -> anyhow::Result<()> {
    let filter = EnvFilter::builder()
        .parse(with_quiet_libraries(&config.log_level))
        .context("the log filter")?;
    // An error means that a subscriber is installed already.
    let _ = subscriber(filter, config.log_format == LogFormat::Json, log).try_init();
    Ok(())
}

/// Writes the reason why the agent exits, whether or not logging has started.
pub(crate) fn fatal(log: &'static Log, reason: &impl Display) {
    let prefix = LogWriter::new(log, LogFormat::Human).prefix(Level::ERROR);
    log.line(format!("{prefix}prismesh: {reason}\n").as_bytes());
}

fn subscriber(filter: EnvFilter, is_json: bool, log: &'static Log) -> Dispatch {
    let writer = LogWriter::new(
        log,
        if is_json {
            LogFormat::Json
        } else {
            LogFormat::Human
        },
    );
    // Disable `log_internal_errors`, which writes directly to standard error and could block.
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

/// The log writer. `tracing-subscriber` gets a new `LogWriter` for each event, and passes the whole
/// event in one `write` call.
#[derive(Clone, Copy)]
struct LogWriter {
    log: &'static Log,
    format: LogFormat,
    is_journal: bool,
    level: Level,
    /// The number of lines suppressed before this event; `None` if the rate limit drops this event.
    admitted: Option<u64>,
}

impl LogWriter {
    fn new(log: &'static Log, format: LogFormat) -> LogWriter {
        LogWriter {
            log,
            format,
            is_journal: service_manager::is_logging_to_journal(),
            level: Level::INFO,
            admitted: Some(0),
        }
    }

    fn prefix(self, level: Level) -> &'static str {
        match level {
            _ if !self.is_journal => "",
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        }
    }
}

impl MakeWriter<'_> for LogWriter {
    type Writer = LogWriter;

    fn make_writer(&self) -> LogWriter {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> LogWriter {
        // Skip rate limiting at the debug and trace levels, where the operator wants every line.
        let admitted = if LevelFilter::current() >= LevelFilter::DEBUG {
            Some(0)
        } else {
            log_limit::admit(
                event.file().unwrap_or_default(),
                event.line().unwrap_or_default(),
            )
        };
        LogWriter {
            level: *event.level(),
            admitted,
            ..*self
        }
    }
}

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(suppressed) = self.admitted {
            let text = with_count(&String::from_utf8_lossy(line), self.format, suppressed);
            self.log
                .line(format!("{}{text}", self.prefix(self.level)).as_bytes());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adds the field `suppressed` to a formatted line: the number of earlier lines that the rate limit
/// has dropped. Adds nothing if that number is zero.
fn with_count(line: &str, format: LogFormat, suppressed: u64) -> String {
    match format {
        _ if suppressed == 0 => line.to_owned(),
        LogFormat::Human => format!("{} suppressed={suppressed}\n", line.trim_end()),
        LogFormat::Json => line.replacen('{', &format!("{{\"suppressed\":{suppressed},"), 1),
    }
}

/// Extends the log filter so that the noisy gossip, HTTP/2 and DNS libraries log only errors,
/// unless the filter already mentions them.
fn with_quiet_libraries(filter: &str) -> String {
    const LIBRARIES: [&str; 3] = ["chitchat", "h2", "hickory"];
    let unnamed = LIBRARIES
        .into_iter()
        .filter(|library| !filter.contains(library));
    unnamed.fold(filter.to_owned(), |filter, library| {
        format!("{filter},{library}=error")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_of_suppressed_lines_keeps_the_format() {
        assert_eq!(with_count("a\n", LogFormat::Human, 7), "a suppressed=7\n");
        assert_eq!(
            with_count("{\"a\":1}\n", LogFormat::Json, 7),
            "{\"suppressed\":7,\"a\":1}\n"
        );
    }
}
