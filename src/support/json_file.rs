//! Decodes a JSON file that a program has written for itself, and tells damage from another format.
//!
//! A crash or a full disk leaves something that is not JSON. JSON of an unexpected shape was written
//! on purpose, usually by a newer build before a rollback, and must not be replaced.

use serde::de::{DeserializeOwned, IgnoredAny};

/// No message quotes the file, which may hold secrets.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Undecodable {
    #[error("is damaged")]
    Damaged,
    #[error("has a format that this build does not know (line {line}), and stays as it is")]
    UnknownFormat { line: usize },
}

pub(crate) fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, Undecodable> {
    serde_json::from_slice::<IgnoredAny>(json).map_err(|_| Undecodable::Damaged)?;
    serde_json::from_slice(json).map_err(|error| Undecodable::UnknownFormat { line: error.line() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_not_json_counts_as_damaged() {
        let decode = |text: &str| decode::<Vec<Result<u8, u8>>>(text.as_bytes());
        assert_eq!(decode(r#"[{"Ok": 1}]"#), Ok(vec![Ok(1)]));
        for damaged in ["", "\0\0\0", r#"[{"Ok": 1"#, r#"[{"Later": 1}, "#] {
            assert_eq!(decode(damaged), Err(Undecodable::Damaged), "{damaged}");
        }
        for newer in [
            "[\n{\"Later\": 1}]",
            "[\n{\"Ok\": \"one\"}]",
            "[\n{\"Ok\": 256}]",
        ] {
            assert_eq!(decode(newer), Err(Undecodable::UnknownFormat { line: 2 }));
        }
    }
}
