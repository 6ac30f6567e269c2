//! Formats numbers, durations and names of figures.

/// A number with at most two decimals and with thousands separators.
pub(crate) fn number(value: f64) -> String {
    let digits = match value.abs() {
        size if size >= 100.0 || value.fract() == 0.0 => 0,
        size if size >= 10.0 => 1,
        _ => 2,
    };
    grouped(&format!("{value:.digits$}"))
}

fn grouped(plain: &str) -> String {
    let (whole, rest) = plain.split_once('.').map_or((plain, ""), |(whole, rest)| (whole, rest.trim_end_matches('0')));
    let (sign, digits) = whole.strip_prefix('-').map_or(("", whole), |digits| ("-", digits));
    let mut grouped = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    if rest.is_empty() { format!("{sign}{grouped}") } else { format!("{sign}{grouped}.{rest}") }
}

/// A duration in ms.
pub(crate) fn span(ms: f64) -> String {
    match ms {
        _ if ms < 1e3 => format!("{} ms", number(ms)),
        _ if ms < 120e3 => format!("{} s", number(ms / 1e3)),
        _ if ms < 7_200e3 => format!("{} min", number(ms / 60e3)),
        _ => format!("{} h", number(ms / 3_600e3)),
    }
}

/// Splits the name of a figure into words and unit.
pub(crate) fn label(figure: &str) -> (String, &'static str) {
    if let Some(rate) = figure.strip_suffix("_s").filter(|rate| rate.contains("_per")) {
        let (bare, each) = rate.strip_suffix("_per").map_or((rate, " and second"), |bare| (bare, " per second"));
        return (format!("{}{each}", bare.replace('_', " ")), "");
    }
    let units = [("_ms", "ms"), ("_s", "s"), ("_kB", "kB"), ("_MB", "MB")];
    let unit = units.into_iter().find(|(end, _)| figure.ends_with(end));
    let bare = unit.map_or(figure, |(end, _)| figure.trim_end_matches(end));
    (bare.replace('_', " "), unit.map_or("", |(_, unit)| unit))
}

/// A count with its noun, in the plural if needed.
pub(crate) fn count(many: usize, one: &str) -> String {
    let s = if many == 1 { "" } else { "s" };
    format!("{} {one}{s}", grouped(&many.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_few_digits() {
        for (value, text) in [(0.0, "0"), (3.0, "3"), (0.523, "0.52"), (12.34, "12.3"), (1234567.8, "1,234,568"), (-0.5, "-0.5")]
        {
            assert_eq!(number(value), text);
        }
    }

    #[test]
    fn the_end_of_a_name_is_its_unit() {
        assert_eq!(label("first_byte_p99_ms"), ("first byte p99".to_owned(), "ms"));
        assert_eq!(label("engine_steps_per_s"), ("engine steps per second".to_owned(), ""));
        assert_eq!(label("gossip_kB_per_node_s").0, "gossip kB per node and second");
        assert_eq!(label("connections"), ("connections".to_owned(), ""));
    }
}
