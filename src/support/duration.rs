//! The one reader of the durations that operators type, in settings and in flags.

use std::time::Duration;

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;

/// Parses a duration such as `90s`, `1h30m` or `2D`. A day has 24 hours. The error says what to write.
pub(crate) fn parse(text: &str) -> Result<Duration, &'static str> {
    let span = SpanParser::new().parse_span(text.to_ascii_lowercase());
    let signed = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let signed = signed.or(Err(
        "write numbers with the units d, h, m and s, such as 1h30m",
    ))?;
    Duration::try_from(signed).or(Err("write a duration without a minus or `ago`"))
}

/// Like [`parse`], for whole seconds.
pub(crate) fn seconds(text: &str) -> Result<u32, &'static str> {
    match parse(text)? {
        duration if duration.subsec_nanos() > 0 => Err("write whole seconds"),
        duration => u32::try_from(duration.as_secs()).or(Err("the duration is too long")),
    }
}

#[cfg(test)]
mod tests {
    use super::seconds;

    #[test]
    fn a_duration_can_have_days_and_capitals_but_no_sign_and_no_fraction() {
        for (text, expected) in [
            ("1h30m", Some(5_400)),
            ("2H", Some(7_200)),
            ("1 Hour 30M", Some(5_400)),
            ("1d", Some(86_400)),
            ("2D1s", Some(172_801)),
            ("-1h", None),
            ("1.5s", None),
            ("1 month", None),
            ("99999d", None),
        ] {
            assert_eq!(seconds(text).ok(), expected, "{text}");
        }
    }
}
