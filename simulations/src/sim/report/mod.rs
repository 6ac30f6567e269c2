//! An HTML page of results, for the decision whether to use prismesh.
//!
//! The page is one file without external resources, and contains its data. It is created only from results files, so it can be
//! created again. It shows what was not checked as clearly as what failed.

use maud::{DOCTYPE, Markup, PreEscaped, html};

pub(crate) use input::ReportInput;

mod charts;
mod comparisons;
mod data;
mod documentation;
mod input;
mod matrices;
mod plot;
mod scenario;
mod summary;

const STYLE: &str = include_str!("style.css");
/// Opens and closes details, and saves the data. The page works without it.
const SCRIPT: &str = include_str!("script.js");

pub(crate) fn page(all: &ReportInput) -> anyhow::Result<String> {
    let chapters = all.chapters();
    let scenarios = chapters
        .iter()
        .map(|chapter| scenario::section(chapter, chapters.len() == 1))
        .collect::<anyhow::Result<Vec<Markup>>>()?;
    let sections = [
        ("invariants", ("Invariants", "Invariants by scenario"), matrices::invariants(&chapters)),
        (
            "scenarios",
            ("Scenarios", "Scenarios"),
            html! { (scenario::intro(&chapters)) @for scenario in &scenarios { (scenario) } },
        ),
        ("baselines", ("Baselines", "Without prismesh"), comparisons::baselines(all)?),
        ("growth", ("Cluster size", "Cluster size"), comparisons::growth(all)?),
        ("mutators", ("Mutators", "Mutators: are defects detected?"), matrices::mutators(all)),
        ("calibration", ("Calibration", "The model and real sockets"), comparisons::calibration(all)),
        ("left-out", ("Limits", "Limits of the model"), summary::left_out()),
        ("data", ("Data", "Data"), data::section(all, &chapters)?),
    ];
    let sections: Vec<_> = sections.into_iter().filter(|(.., body)| !body.0.is_empty()).collect();
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "prismesh in simulated clusters" }
                style { (PreEscaped(STYLE)) }
            }
            body {
                (summary::summary(all, &chapters))
                nav aria-label="Sections" { @for (id, (short, _), _) in &sections { a href={ "#" (id) } { (short) } } }
                main {
                    (summary::failures(&chapters))
                    @for (id, (_, title), body) in &sections { section id=(id) { h2 { (title) } (body) } }
                }
                script { (PreEscaped(SCRIPT)) }
            }
        }
    };
    Ok(page.into_string())
}

/// A plot with its title, units and legend.
fn figure(figure: &charts::Figure) -> anyhow::Result<Markup> {
    let svg = figure.plot.svg()?;
    Ok(html! {
        figure {
            figcaption { b { (figure.title) } span { (figure.note) } }
            div.plot role="img" aria-label={ (figure.title) ": " (figure.note) } { (PreEscaped(svg)) }
            @if !figure.legend.is_empty() {
                ul.legend { @for (ink, words) in &figure.legend { li { i class=(ink.class()) {} (words) } } }
            }
        }
    })
}

fn figures(all: &[charts::Figure]) -> anyhow::Result<Markup> {
    let drawn = all.iter().map(figure).collect::<anyhow::Result<Vec<Markup>>>()?;
    Ok(html! { @if !drawn.is_empty() { div.figures { @for one in &drawn { (one) } } } })
}

/// A table that scrolls by itself. Columns of numbers are aligned to the right.
fn table(head: &[&str], rows: &[Vec<Markup>]) -> Markup {
    let of_numbers: Vec<bool> = (0..head.len()).map(|column| column > 0 && numeric(rows, column)).collect();
    let class = |column: usize| of_numbers.get(column).filter(|right| **right).map(|_| "n");
    html! {
        div.wide tabindex="0" {
            table {
                thead { tr { @for (column, cell) in head.iter().enumerate() { th class=[class(column)] { (cell) } } } }
                tbody { @for row in rows { tr { @for (column, cell) in row.iter().enumerate() { td class=[class(column)] { (cell) } } } } }
            }
        }
    }
}

/// Whether a column has only numbers and placeholders such as "none".
fn numeric(rows: &[Vec<Markup>], column: usize) -> bool {
    let cells = || rows.iter().filter_map(|row| row.get(column)).map(|cell| text(&cell.0));
    let number = |cell: &String| cell.starts_with(|sign: char| sign.is_ascii_digit() || sign == '-');
    let instead = |cell: &String| cell.is_empty() || ["–", "none", "no answer"].contains(&cell.as_str());
    cells().any(|cell| number(&cell)) && cells().all(|cell| number(&cell) || instead(&cell))
}

/// HTML without tags.
fn text(html: &str) -> String {
    let (mut text, mut inside) = (String::new(), false);
    for sign in html.chars() {
        match sign {
            '<' => inside = true,
            '>' => inside = false,
            _ if !inside => text.push(sign),
            _ => {}
        }
    }
    text.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_of_numbers_are_aligned_to_the_right() {
        let row = |name: &str, value: &str, word: &str| vec![html! { (name) }, html! { i {} (value) }, html! { b { (word) } }];
        let rows = [row("1", "2.5 s", "first"), row("2", "no answer", "3")];
        assert_eq!([0, 1, 2].map(|column| numeric(&rows, column)), [true, true, false]);
        let page = table(&["", "time", "word"], &rows).into_string();
        assert!(page.contains("<th class=\"n\">time</th>") && page.contains("<td>1</td>"), "{page}");
    }
}
