//! Text from files, and for terminals and the log.

use std::borrow::Cow;
use std::env;
use std::io::IsTerminal;
use std::path::Path;

/// A file is no text. The message does not quote the file, which may hold secrets.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: not {encoding} text")]
pub struct NotText {
    pub line: usize,
    pub encoding: &'static str,
}

/// Decodes a file as UTF-8, or as its byte order mark says. Removes that mark.
pub fn decode(file: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, encoding, is_damaged) = encoding_rs::UTF_8.decode(file);
    if !is_damaged {
        return Ok(text);
    }
    let valid = text.split(char::REPLACEMENT_CHARACTER).next();
    Err(NotText {
        line: valid.unwrap_or_default().split('\n').count(),
        encoding: encoding.name(),
    })
}

/// A path as one argument of a command that an operator can paste into a shell.
pub(crate) fn shell_word(path: &Path) -> String {
    let mut word = path.to_string_lossy().replace('\0', "");
    if word.starts_with('-') {
        word.insert_str(0, "./");
    }
    shlex::try_quote(&word).expect("there is no NUL").into()
}

/// Replaces control characters, including those that change the direction of text.
pub fn printable(text: &str) -> String {
    text.replace(is_control, "\u{fffd}")
}

pub(crate) fn is_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether a character looks like a space or like nothing, as those do that are pasted from a web page.
pub(crate) fn is_invisible(character: char) -> bool {
    character.is_whitespace() && !character.is_ascii()
        || matches!(
            character,
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}'
        )
}

/// A duration in its largest suitable unit.
pub(crate) fn duration(seconds: f64) -> String {
    const UNITS: [(f64, f64, &str); 3] = [
        (120.0, 1.0, "s"),
        (7_140.0, 60.0, "min"),
        (172_800.0, 3_600.0, "h"),
    ];
    match UNITS.iter().find(|(limit, ..)| seconds < *limit) {
        Some((_, length, unit)) => format!("{:.0} {unit}", seconds / length),
        None => format!("{:.0} d", seconds / 86_400.0),
    }
}

/// Joins values with commas, for a field of the log or for a message.
pub(crate) fn list(values: impl IntoIterator<Item = impl ToString>) -> String {
    values
        .into_iter()
        .map(|value| value.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Whether the stream can show colours, and the user has not declined them with `NO_COLOR`.
pub(crate) fn takes_colour(stream: &impl IsTerminal) -> bool {
    takes_escapes(stream) && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Whether the stream is a terminal that understands escape sequences.
pub(crate) fn takes_escapes(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && env::var_os("TERM").is_some_and(|name| name != "dumb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_path_back() {
        for path in ["/a b", "it's", "$(exit 1); *", "a\\\"`b`", "~é"] {
            let script = format!("printf %s {}", shell_word(path.as_ref()));
            let shell = std::process::Command::new("sh")
                .args(["-c", &script])
                .output();
            assert_eq!(shell.unwrap().stdout, path.as_bytes());
        }
        assert_eq!(shell_word("-R".as_ref()), "./-R");
        assert_eq!(shell_word("/etc/a.b".as_ref()), "/etc/a.b");
    }
}
