//! Output to the terminal, and exit codes.

use std::io::{self, Write};
use std::process::ExitCode;

use crate::agent::process::StartError;
use crate::config::ConfigError;
use crate::text::is_control;
pub(super) use crate::text::printable;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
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
    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Failure::Closed => 0,
            Failure::Config(_) | Failure::Start(StartError::Load(_)) => 2,
            Failure::Runtime(error) if error.is::<ConfigError>() => 2,
            Failure::Runtime(_) | Failure::Start(_) => 1,
            Failure::Reported(code) => *code,
        }
    }
}

/// Prints lines without other control characters than tabs, whoever has supplied a part of the text.
pub(super) fn print(text: &str) -> Result<(), Failure> {
    print_raw(&text.replace(
        |character| is_control(character) && !matches!(character, '\n' | '\t'),
        "\u{fffd}",
    ))
}

pub(super) fn print_raw(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::Closed),
        Err(error) => Err(anyhow::Error::new(error)
            .context("cannot write to standard output")
            .into()),
    }
}

/// Prints a line to standard error, which may be closed.
pub(super) fn print_error(line: &str) {
    let _ = writeln!(io::stderr().lock(), "prismesh: {}", printable(line));
}

/// Reports a failure and returns the exit code of the process.
pub(super) fn finish(result: Result<(), Failure>) -> ExitCode {
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    if !matches!(failure, Failure::Closed | Failure::Reported(_)) {
        print_error(&failure.to_string());
    }
    ExitCode::from(failure.exit_code())
}
