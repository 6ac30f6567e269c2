//! Errors in a configuration, worded so that an operator can correct them.

use std::fmt;
use std::path::PathBuf;

use crate::support::text::is_invisible;

/// A configuration that cannot be used.
///
/// The error is shown as one line: the place, the problem, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {problem}; {fix}")]
pub struct ConfigError {
    /// The file and line, or the flag.
    pub place: String,
    pub problem: String,
    pub fix: String,
}

impl ConfigError {
    pub(crate) fn new(
        place: impl fmt::Display,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> ConfigError {
        ConfigError {
            place: one_line(&place.to_string()),
            problem: one_line(&problem.into()),
            fix: one_line(&fix.into()),
        }
    }
}

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Default,
    /// Set by code, not by the operator: the root service detected the value automatically.
    Found,
    File {
        path: PathBuf,
        /// The 1-based line number of the setting's key.
        line: u64,
        /// The line number of each item, if the value is a YAML block list (`- item`).
        items: Vec<u64>,
    },

    Flag(String),
}

impl Origin {
    /// The origin of item `index` of a list setting, with that item's line number if it is known.
    pub(super) fn of_item(&self, index: usize) -> Origin {
        let mut origin = self.clone();
        if let Origin::File { line, items, .. } = &mut origin
            && let Some(item) = items.get(index)
        {
            *line = *item;
        }
        origin
    }

    /// Builds an error about the setting `key` that points at this origin, such as a file and line.
    pub(super) fn error(
        &self,
        key: &str,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> ConfigError {
        match self {
            Origin::Flag(_) => ConfigError::new(self, problem, fix),
            _ => ConfigError::new(format!("{self}: {key}"), problem, fix),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Found => f.write_str("found by the root service"),
            Origin::File { path, line, .. } => write!(f, "{}:{line}", path.display()),
            Origin::Flag(name) => write!(f, "flag --{name}"),
        }
    }
}

/// A value that cannot be parsed. The caller knows the value's origin, and turns this error into a
/// [`ConfigError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; {fix}")]
pub struct InvalidValue {
    pub problem: String,
    pub fix: String,
}

impl InvalidValue {
    pub(crate) fn new(problem: impl Into<String>, fix: impl Into<String>) -> InvalidValue {
        InvalidValue {
            problem: problem.into(),
            fix: fix.into(),
        }
    }
}

/// Fails if `text` has a character that an operator cannot see, and so has not meant.
pub(super) fn check_visible(text: &str) -> Result<(), InvalidValue> {
    let Some(character) = text.chars().find(|character| is_invisible(*character)) else {
        return Ok(());
    };
    let code = u32::from(character);
    let kind = match character {
        '\u{a0}' | '\u{202f}' => "a no-break space",
        _ => "an invisible character",
    };
    Err(InvalidValue::new(
        format!("there is {kind} (U+{code:04X}) in it"),
        format!(
            "type it again; if you mean that character, write \\u{code:04x} in double quotes in the file"
        ),
    ))
}

/// The settings in which any text is valid, so that a slip silently names something else. Any other
/// setting has a syntax, or names a file that must exist.
pub(super) const FREE_TEXTS: [&str; 2] = ["cluster", "state-dir"];
pub(super) const ESCAPED_SPACE: &str = "\\u0020";

/// Fails if `text` begins or ends with a space.
pub(super) fn check_ends(text: &str) -> Result<(), InvalidValue> {
    if text.trim_matches(' ') == text {
        return Ok(());
    }
    Err(InvalidValue::new(
        format!("{} begins or ends with a space", quoted(text)),
        format!(
            "remove it; if you mean that space, write {ESCAPED_SPACE} in double quotes in the file"
        ),
    ))
}

/// Quotes untrusted text for a message: escapes control characters, and truncates long text.
pub(crate) fn quoted(text: &str) -> String {
    const MAX_CHARS: usize = 100;
    let shown: String = text.chars().take(MAX_CHARS).collect();
    let more = if shown.len() < text.len() { "..." } else { "" };
    format!("\"{}{more}\"", one_line(&shown))
}

/// Escapes line breaks, other control characters and invisible ones.
fn one_line(text: &str) -> String {
    let escape = |character: char| {
        if character.is_control() || is_invisible(character) {
            character.escape_default().to_string()
        } else {
            character.into()
        }
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::{ConfigError, quoted};

    #[test]
    fn an_error_is_one_line_whatever_the_input_was() {
        let error = ConfigError::new("a\nb", quoted("c\r\nd\u{7}"), "e");
        assert_eq!(error.to_string(), r#"a\nb: "c\r\nd\u{7}"; e"#);
    }

    #[test]
    fn a_long_value_is_shortened() {
        assert!(quoted(&"x".repeat(10_000)).len() < 120);
    }
}
