//! Output to the terminal, and exit codes.
//!
//! Reports for people are a [`Text`]. Its lines are the same on a terminal and in a pipe, so that a
//! pasted report looks like the documentation. Programs read `--json`.

use std::fmt;
use std::io::{self, Write};
use std::process::ExitCode;

use crate::agent::process::StartError;
use crate::config::ConfigError;
pub(crate) use crate::support::text::printable;
use crate::support::text::{is_control, takes_colour};

/// The maximum line width, in characters.
pub(crate) const WIDTH: usize = 80;

/// The colour in which a status is printed. The discriminant is the ANSI colour code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Good = 32,
    Warning = 33,
    Bad = 31,
}

impl Tone {
    pub(crate) fn paint(self, text: impl fmt::Display) -> Span {
        Span(Span::from(text).0, Some(self))
    }
}

/// A piece of text with an optional colour. Control characters are replaced on construction.
#[derive(Clone, Debug)]
pub(crate) struct Span(String, Option<Tone>);

impl<T: fmt::Display> From<T> for Span {
    fn from(text: T) -> Span {
        Span(printable(&text.to_string()), None)
    }
}

impl Span {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn width(&self) -> usize {
        self.0.chars().count()
    }
}

/// Human-readable output. Colours are stored apart from the text, so that untrusted text cannot
/// inject them. [`Display`](fmt::Display) gives the lines without colours.
#[derive(Debug, Default)]
pub(crate) struct Text(Vec<Vec<Span>>);

impl Text {
    /// Adds one line as it is.
    pub(crate) fn line(&mut self, spans: impl IntoIterator<Item = Span>) {
        self.0.push(spans.into_iter().collect());
    }

    /// Adds wrapped prose. An empty paragraph is an empty line.
    pub(crate) fn paragraph(&mut self, prose: &str) {
        self.item("", 0, prose);
    }

    /// Adds a label, followed by wrapped text with a hanging indent of `indent` columns.
    ///
    /// Lines break only at spaces outside backticks. A path, an address or a `command` therefore
    /// stays whole, even if it is longer than a line.
    pub(crate) fn item(&mut self, label: impl Into<Span>, indent: usize, prose: &str) {
        let mut label = label.into();
        let mut is_quoted = false;
        let mut lines: Vec<String> = Vec::new();
        for word in prose.split(|character| {
            is_quoted ^= character == '`';
            character == ' ' && !is_quoted
        }) {
            match lines.last_mut() {
                Some(line) if indent + line.chars().chain(word.chars()).count() < WIDTH => {
                    line.extend([" ", word]);
                }
                _ => lines.push(word.into()),
            }
        }
        for line in lines {
            let padding = " ".repeat(indent.saturating_sub(label.width()));
            self.line([label, (padding + &line).trim_end().into()]);
            label = "".into();
        }
    }

    pub(crate) fn append(&mut self, other: Text) {
        self.0.extend(other.0);
    }

    /// The number of lines.
    pub(crate) fn height(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn print(&self) -> Result<(), Failure> {
        print_raw(&self.render(takes_colour(&io::stdout())))
    }

    fn render(&self, has_colour: bool) -> String {
        let mut text = String::new();
        for line in &self.0 {
            for Span(part, tone) in line {
                match tone.filter(|_| has_colour) {
                    Some(tone) => text += &format!("\x1b[{}m{part}\x1b[0m", tone as u8),
                    None => text += part,
                }
            }
            text.push('\n');
        }
        text
    }
}

/// Wraps each input line as a separate paragraph.
impl<T: AsRef<str>> From<T> for Text {
    fn from(prose: T) -> Text {
        let mut text = Text::default();
        prose.as_ref().lines().for_each(|line| text.paragraph(line));
        text
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(false))
    }
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The configuration is invalid; nothing was started.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The agent could not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The command failed while running.
    #[error("{0:#}")]
    Runtime(#[from] anyhow::Error),
    /// The reader of the output has closed it, as in `prismesh status | head -1`. This is not an
    /// error.
    #[error("the output was closed")]
    Closed,
    /// The failure was reported already; the process ends with this code.
    #[error("reported already")]
    Reported(u8),
}

impl Failure {
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Failure::Closed => 0,
            Failure::Config(_) | Failure::Start(StartError::Config(_)) => 2,
            Failure::Runtime(error) if error.is::<ConfigError>() => 2,
            Failure::Runtime(_) | Failure::Start(_) => 1,
            Failure::Reported(code) => *code,
        }
    }
}

/// Prints possibly untrusted text, replacing all control characters except newlines and tabs.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    print_raw(&text.replace(
        |character| is_control(character) && !matches!(character, '\n' | '\t'),
        "\u{fffd}",
    ))
}

pub(crate) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    print(&(to_json(value)? + "\n"))
}

pub(crate) fn to_json(value: &impl serde::Serialize) -> Result<String, Failure> {
    Ok(serde_json::to_string_pretty(value).map_err(anyhow::Error::from)?)
}

pub(crate) fn print_raw(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::Closed),
        Err(error) => Err(anyhow::Error::new(error)
            .context("cannot write to standard output")
            .into()),
    }
}

/// Prints a line to standard error, ignoring write errors. The line is not wrapped, because the
/// systemd journal treats each line as a separate message.
pub(crate) fn print_error(line: &str) {
    let _ = writeln!(io::stderr().lock(), "prismesh: {}", printable(line));
}

/// Reports a failure and returns the exit code of the process.
pub(crate) fn finish(result: Result<(), Failure>) -> ExitCode {
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    if !matches!(failure, Failure::Closed | Failure::Reported(_)) {
        print_error(&failure.to_string());
    }
    ExitCode::from(failure.exit_code())
}

#[cfg(test)]
mod tests {
    use super::{Text, Tone};

    #[test]
    fn prose_is_wrapped_but_a_command_stays_whole() {
        let (fill, mut text) = ("x".repeat(70), Text::default());
        text.item("note", 6, &format!("{fill} abc d {fill} `a b` e"));
        assert_eq!(
            text.to_string(),
            format!("note  {fill} abc\n      d {fill}\n      `a b` e\n")
        );
    }

    #[test]
    fn only_a_tone_makes_an_escape_sequence() {
        let mut text = Text::default();
        text.item(Tone::Bad.paint("a\x1b"), 3, "\x1b[32mb\nc");
        assert_eq!(
            text.render(true),
            "\x1b[31ma\u{fffd}\x1b[0m \u{fffd}[32mb\u{fffd}c\n"
        );
        assert!(!text.to_string().contains('\x1b'));
    }
}
