//! Aligned columns.

use super::output::printable;

/// A cell without a value.
pub(super) const NONE: &str = "-";

/// Rows under a heading, with columns aligned to the left. Columns without any value are omitted.
pub(super) fn table<const COLUMNS: usize>(
    heading: [&str; COLUMNS],
    rows: &[[String; COLUMNS]],
) -> String {
    let mut lines = vec![heading.map(str::to_owned)];
    lines.extend(
        rows.iter()
            .map(|row| row.each_ref().map(|cell| printable(cell))),
    );
    let width = |column: usize| {
        lines
            .iter()
            .map(|line| line[column].chars().count())
            .max()
            .unwrap_or_default()
    };
    let has_value = |column: &usize| rows.iter().any(|row| row[*column] != NONE);
    let columns: Vec<(usize, usize)> = (0..COLUMNS)
        .filter(has_value)
        .map(|column| (column, width(column)))
        .collect();
    let mut text = String::new();
    for line in &lines {
        let cells: Vec<String> = columns
            .iter()
            .map(|(column, width)| format!("{:width$}", line[*column]))
            .collect();
        text.push_str(cells.join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// A cell with an optional value.
pub(super) fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| NONE.to_owned(), |value| value.to_string())
}

pub(super) fn milliseconds(time: Option<f64>) -> String {
    optional(time.map(|time| {
        if time < 10.0 {
            format!("{time:.2} ms")
        } else {
            format!("{time:.0} ms")
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::{milliseconds, table};

    #[test]
    fn columns_are_aligned_and_control_characters_replaced() {
        let rows = [
            ["a".to_owned(), "\u{1b}[31mb".to_owned()],
            ["long".to_owned(), String::new()],
        ];
        assert_eq!(
            table(["ONE", "TWO"], &rows),
            "ONE   TWO\na     \u{fffd}[31mb\nlong\n"
        );
    }

    #[test]
    fn a_column_without_any_value_is_omitted() {
        let rows = [
            ["a".to_owned(), "-".to_owned()],
            ["b".to_owned(), "-".to_owned()],
        ];
        assert_eq!(table(["ONE", "TWO"], &rows), "ONE\na\nb\n");
    }

    #[test]
    fn small_round_trips_keep_two_decimals() {
        assert_eq!(milliseconds(Some(0.418)), "0.42 ms");
        assert_eq!(milliseconds(Some(20.4)), "20 ms");
        assert_eq!(milliseconds(None), "-");
    }
}
