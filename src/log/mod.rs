//! Sets up the log, which goes to standard error through a thread of its own.
//!
//! The journal adds its own time to each line, and reads the line's priority from a prefix such as
//! `<3>`. Lines for the journal therefore have that prefix and no time.

use std::fmt::{self, Display};
use std::io;
use std::net::SocketAddr;

use anyhow::Context as _;
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};
use tracing_subscriber::util::SubscriberInitExt as _;

use self::limit::Origin;
use self::writer::Log;
use crate::config::{LogFormat, log_filter};
use crate::support::text::{printable, takes_colour};

mod limit;
pub(crate) mod writer;

/// Starts logging. A subscriber that is already installed, as in a test, stays.
pub(crate) fn start(filter: &str, format: LogFormat, log: &'static Log) -> anyhow::Result<()> {
    let filter = log_filter(&with_quiet_libraries(filter)).context("the log filter")?;
    // An error means that a subscriber is installed already.
    let _ = subscriber(filter, format == LogFormat::Json, log).try_init();
    Ok(())
}

/// Writes the lines that the rate limit has postponed.
pub(crate) async fn release_postponed() -> ! {
    limit::release_postponed(|line| writer::start().line(line.as_bytes())).await
}

/// Writes the reason why the process exits, whether or not logging has started.
pub(crate) fn fatal(log: &'static Log, reason: &impl Display) {
    let prefix = LogWriter::new(log, LogFormat::Human).prefix(Level::ERROR);
    let reason = printable(&reason.to_string());
    log.line(format!("{prefix}prismesh: {reason}\n").as_bytes());
}

/// Whether standard error is connected to the journal. `JOURNAL_STREAM` is compared with the actual
/// stream, because a process whose output is redirected inherits the variable too.
fn is_logging_to_journal() -> bool {
    let stream =
        rustix::fs::fstat(io::stderr()).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM") == Ok(stream))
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
        .fmt_fields(PrintableFields)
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

/// Formats the message and the fields for people. No value can end the line, or control the terminal.
struct PrintableFields;

impl FormatFields<'_> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'_>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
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
    /// The event's name, which consists of its source file and line.
    statement: &'static str,
}

impl LogWriter {
    fn new(log: &'static Log, format: LogFormat) -> LogWriter {
        LogWriter {
            log,
            format,
            is_journal: is_logging_to_journal(),
            level: Level::INFO,
            statement: "",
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
        LogWriter {
            level: *event.level(),
            statement: event.name(),
            ..*self
        }
    }
}

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let format = |suppressed| {
            let text = with_count(&text, self.format, suppressed);
            format!("{}{text}", self.prefix(self.level))
        };
        // Skip rate limiting at the debug and trace levels, where the operator wants every line.
        let lines = if LevelFilter::current() >= LevelFilter::DEBUG {
            vec![format(0)]
        } else {
            let origin = Origin {
                statement: self.statement.to_owned(),
                endpoint: endpoint_in(&text),
            };
            limit::submit(origin, format)
        };
        for line in lines {
            self.log.line(line.as_bytes());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The value of the field `endpoint` in a formatted line, whatever its format is.
fn endpoint_in(line: &str) -> Option<SocketAddr> {
    let (_, rest) = line.split_once("endpoint")?;
    let is_separator =
        |character: char| !character.is_ascii_hexdigit() && !".:[]".contains(character);
    rest.split(is_separator).find_map(|word| word.parse().ok())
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

    #[test]
    fn the_endpoint_is_found_in_each_format() {
        for (line, endpoint) in [
            (
                "INFO endpoint added endpoint=10.0.0.1:6443 a=1",
                "10.0.0.1:6443",
            ),
            (r#"{"endpoint":"[fd00::1]:6443"}"#, "[fd00::1]:6443"),
            ("datagrams from 10.0.0.1:7447", "none"),
        ] {
            assert_eq!(endpoint_in(line), endpoint.parse().ok(), "{line}");
        }
    }
}
