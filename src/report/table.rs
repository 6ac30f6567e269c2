//! Aligned columns that fit the width of a terminal, and the formats of their cells.

use crate::engine::event::HealthState;
use crate::engine::explain::Cores;
use crate::report::output::{Span, Text, Tone, WIDTH, printable};
pub(crate) use crate::support::text::duration;

/// A cell without a value.
pub(crate) const NONE: &str = "-";
const GAP: usize = 2;
/// The indentation of a row's continuation lines.
const INDENT: usize = 4;

/// Rows under a heading, with columns aligned to the left. Columns without any value are omitted.
///
/// Cells are never truncated. If the table is too wide, columns are taken out, widest first, and
/// their cells printed on separate lines: above the row for the first column, and below it with a
/// label for the others. STATE is taken out last, because it matters most.
pub(crate) fn table<const COLUMNS: usize>(
    heading: [&str; COLUMNS],
    rows: &[[impl Into<Span> + Clone; COLUMNS]],
) -> Text {
    let mut lines = vec![heading.map(Span::from)];
    lines.extend(rows.iter().map(|row| row.clone().map(Into::<Span>::into)));
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| {
        let cells = lines.iter().map(|line| line[column].width());
        cells.max().unwrap_or_default()
    });
    let has_value = |cell: &Span| !matches!(cell.as_str(), NONE | "");
    let mut columns: Vec<usize> = (0..COLUMNS)
        .filter(|column| lines[1..].iter().any(|row| has_value(&row[*column])))
        .collect();
    let (mut indent, mut below) = (0, Vec::new());
    let fold_order = |at: &usize| (heading[*at] != "STATE", widths[*at]);
    while indent + columns.iter().map(|at| widths[*at] + GAP).sum::<usize>() > WIDTH + GAP
        && let Some(widest) = columns.iter().copied().max_by_key(fold_order)
    {
        columns.retain(|column| *column != widest);
        match widest {
            0 => indent = INDENT,
            _ => below.push(widest),
        }
    }
    below.sort_unstable();
    let mut text = Text::default();
    for (number, line) in lines.iter().enumerate() {
        if indent > 0 {
            text.line([line[0].clone()]);
        }
        let (mut spans, mut padding) = (Vec::<Span>::new(), indent);
        for &column in &columns {
            if line[column].width() > 0 {
                spans.extend([" ".repeat(padding).into(), line[column].clone()]);
                padding = 0;
            }
            padding += widths[column] + GAP - line[column].width();
        }
        text.line(spans);
        for &column in &below {
            if number > 0 && has_value(&line[column]) {
                let label = format!("{:INDENT$}{}: ", "", heading[column].to_lowercase());
                text.item(&label, label.len(), line[column].as_str());
            }
        }
    }
    text
}

pub(crate) fn state(state: HealthState) -> Span {
    let tone = match state {
        HealthState::Ready => Tone::Good,
        HealthState::Down => Tone::Bad,
        _ => Tone::Warning,
    };
    tone.paint(state.to_string())
}

/// A cell with an optional value.
pub(crate) fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| NONE.to_owned(), |value| value.to_string())
}

pub(crate) fn milliseconds(time: Option<f64>) -> String {
    optional(time.map(|time| format!("{time:.*} ms", if time < 10.0 { 2 } else { 0 })))
}

pub(crate) fn load_and_spare(cpu: Option<Cores>) -> String {
    optional(cpu.map(|cpu| format!("{:.2}/{:.2}", cpu.load, cpu.spare)))
}

/// A list of node names that fits into a message.
pub(crate) fn first_names(nodes: &[String]) -> String {
    const MAX_NAMED_NODES: usize = 5;
    let (named, more) = nodes.split_at(nodes.len().min(MAX_NAMED_NODES));
    let named = printable(&named.join(", "));
    match more.len() {
        0 => named,
        count => format!("{named} and {count} more"),
    }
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
            table(["ONE", "TWO"], &rows).to_string(),
            "ONE   TWO\na     \u{fffd}[31mb\nlong\n"
        );
    }

    #[test]
    fn a_column_without_any_value_is_omitted() {
        let rows = [
            ["a".to_owned(), "-".to_owned()],
            ["b".to_owned(), "-".to_owned()],
        ];
        assert_eq!(table(["ONE", "TWO"], &rows).to_string(), "ONE\na\nb\n");
    }

    #[test]
    fn the_widest_columns_are_folded_until_the_table_fits() {
        let name = "ip-10-0-128-17.eu-central-1.compute.internal";
        let address = "[2001:db8:1234:5678:9abc:def0:1234:1]:6443";
        let reason = "completes the TLS handshake, but /readyz times out";
        let rows = [[name, address, "down", reason], ["b", "c", "ready", "-"]];
        assert_eq!(
            table(["NODE", "ENDPOINT", "STATE", "REASON"], &rows).to_string(),
            format!(
                "NODE\n    {:42}  STATE\n{name}\n    {address}  down\n    reason: {reason}\nb\n    {:42}  ready\n",
                "ENDPOINT", "c"
            )
        );
    }

    #[test]
    fn the_state_stays_in_the_table_although_it_is_the_widest_column() {
        let (state, keys) = ("s".repeat(40), "k".repeat(38));
        assert_eq!(
            table(["NODE", "STATE", "KEYS"], &[["a", &state, &keys]]).to_string(),
            format!("NODE  STATE\na     {state}\n    keys: {keys}\n")
        );
    }

    #[test]
    fn small_round_trips_keep_two_decimals() {
        assert_eq!(milliseconds(Some(0.418)), "0.42 ms");
        assert_eq!(milliseconds(Some(20.4)), "20 ms");
        assert_eq!(milliseconds(None), "-");
    }
}
