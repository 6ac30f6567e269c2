//! Plain-text tables.

pub(super) fn print<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) {
    for line in lines(header, &Vec::from_iter(rows)) {
        say!("{line}");
    }
}

/// Columns of numbers are aligned to the right.
fn lines<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> Vec<String> {
    let mut lines = vec![String::new(); rows.len() + 1];
    for (column, title) in header.into_iter().enumerate() {
        let cells = rows.iter().map(|row| row[column].as_str());
        let is_numeric = cells
            .clone()
            .all(|cell| cell.parse::<f64>().is_ok() || cell == "-");
        let cells = std::iter::once(title).chain(cells);
        let width = cells.clone().map(str::len).max().unwrap_or(0);
        for (line, cell) in lines.iter_mut().zip(cells) {
            *line += &if is_numeric {
                format!("{cell:>width$}  ")
            } else {
                format!("{cell:<width$}  ")
            };
        }
    }
    lines
        .iter()
        .map(|line| line.trim_end().to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_their_widest_cell_and_numbers_are_on_the_right() {
        let rows = [["apples", "12"], ["fir", "-"]].map(|row| row.map(str::to_owned));
        assert_eq!(
            lines(["what", "how many"], &rows),
            ["what    how many", "apples        12", "fir            -"]
        );
    }
}
