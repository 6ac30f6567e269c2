//! The result of one check.

use serde::Serialize;

/// The result of one check of `prismesh doctor`, with a message that says what it observed.
#[derive(Clone, Serialize)]
#[serde(tag = "result", content = "detail", rename_all = "lowercase")]
pub(super) enum Outcome {
    /// The check does not apply, or lacks an input.
    Skipped(String),
    Success(String),
    /// prismesh works, but protects less than it could.
    Warning(String),
    Error(String),
}

impl Outcome {
    /// Lists all errors and warnings, one on each line. Without any, the check has succeeded.
    pub(super) fn of(errors: &[String], warnings: &[String], success: String) -> Outcome {
        match (errors, warnings) {
            ([], []) => Outcome::Success(success),
            ([], _) => Outcome::Warning(warnings.join("\n")),
            _ => Outcome::Error([errors, warnings].concat().join("\n")),
        }
    }
}
