//! Durations as text: `250ms`, `10s`, `1.5m`, `1h30m`. On a command line, a bare number is milliseconds.

use std::fmt;

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};

type Ms = u64;

/// Units in ms, the longest first.
const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span(pub Ms);

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = UNITS
            .iter()
            .find(|(_, ms)| self.0 >= *ms && self.0.is_multiple_of(*ms));
        let (unit, ms) = fits.unwrap_or(&("s", 1_000));
        write!(f, "{}{unit}", self.0 / ms)
    }
}

pub fn parse(text: &str) -> Result<Ms, String> {
    if let Ok(ms) = text.parse() {
        return Ok(ms);
    }
    if let Ok(span) = SpanParser::new().parse_span(text.to_ascii_lowercase())
        && let Ok(span) = span.to_duration(SpanRelativeTo::days_are_24_hours())
        && let Ok(ms) = Ms::try_from(span.as_millis())
    {
        return Ok(ms);
    }
    Err(format!(
        "{text:?} is no span of time; write 250ms, 10s, 1.5m or 1h30m"
    ))
}

struct Reader;

impl Visitor<'_> for Reader {
    type Value = Ms;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a span of time, such as 250ms, 10s, 1.5m or 2h")
    }

    fn visit_u64<E: de::Error>(self, ms: u64) -> Result<Ms, E> {
        match ms {
            0 => Ok(0),
            _ => Err(E::custom(format!("{ms} needs a unit, such as {ms}s"))),
        }
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Ms, E> {
        parse(text).map_err(E::custom)
    }
}

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Span, D::Error> {
        deserializer.deserialize_any(Reader).map(Span)
    }
}

impl Serialize for Span {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// For `#[serde(with = "span")]`.
pub fn serialize<S: Serializer>(ms: &Ms, serializer: S) -> Result<S::Ok, S::Error> {
    Span(*ms).serialize(serializer)
}

/// For `#[serde(with = "span")]`.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Ms, D::Error> {
    Span::deserialize(deserializer).map(|span| span.0)
}

/// Serialises an optional duration as text, such as `1h30m`.
pub mod maybe {
    use serde::{Serialize, Serializer};

    use super::Ms;
    use super::Span;

    /// For `#[serde(serialize_with = "span::maybe::serialize")]`.
    pub fn serialize<S: Serializer>(ms: &Option<Ms>, serializer: S) -> Result<S::Ok, S::Error> {
        ms.map(Span).serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_written_in_their_longest_whole_unit() {
        for (text, ms, written) in [
            ("250ms", 250, "250ms"),
            ("10s", 10_000, "10s"),
            ("1.5m", 90_000, "90s"),
            ("1h30m", 5_400_000, "90m"),
            ("2h", 7_200_000, "2h"),
            ("1D", 86_400_000, "24h"),
            ("7", 7, "7ms"),
            ("0s", 0, "0s"),
        ] {
            assert_eq!(parse(text), Ok(ms));
            assert_eq!(Span(ms).to_string(), written);
        }
    }

    #[test]
    fn what_is_no_span_is_refused_in_words() {
        for text in [
            "",
            "s",
            "-1s",
            "10 parsecs",
            "1e3s",
            "1..5s",
            "99999999999999h",
        ] {
            assert!(
                parse(text).is_err_and(|error| error.contains("no span of time")),
                "{text}"
            );
        }
    }
}
