//! A grid of small bar charts as SVG: the median of each balancer as a bar, and the range of its
//! rounds as a line.

use super::balancer::PRISMESH;
use super::results::{Figure, number};

const COLUMNS: usize = 3;
/// Sizes in pixels.
const CHART_WIDTH: usize = 300;
const LINE_HEIGHT: usize = 17;
const LONGEST_BAR: f64 = 160.0;

pub(super) fn svg(figures: &[&Figure], balancers: &[&str]) -> String {
    let chart_height = (balancers.len() + 3) * LINE_HEIGHT;
    let (width, height) = (
        COLUMNS * CHART_WIDTH,
        figures.len().div_ceil(COLUMNS) * chart_height,
    );
    let mut lines = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" font-size="12">"#
        ),
        r#"<rect width="100%" height="100%" fill="white"/>"#.to_owned(),
    ];
    for (index, figure) in figures.iter().enumerate() {
        let (x, y) = (
            index % COLUMNS * CHART_WIDTH + 10,
            index / COLUMNS * chart_height + LINE_HEIGHT,
        );
        lines.push(format!(
            r#"<g transform="translate({x} {y})">{}</g>"#,
            chart(figure, balancers)
        ));
    }
    lines.join("\n") + "\n</svg>\n"
}

fn chart(figure: &Figure, balancers: &[&str]) -> String {
    let largest = figure
        .samples
        .values()
        .flatten()
        .copied()
        .fold(f64::EPSILON, f64::max);
    let bar = |(row, name): (usize, &&str)| {
        let spread = figure.spread(name)?;
        let [min, median, max] = [spread.min, spread.p50, spread.max]
            .map(|value| (value.max(0.0) / largest * LONGEST_BAR).round());
        let (y, colour) = (
            (row + 2) * LINE_HEIGHT,
            if *name == PRISMESH { "#2b7bba" } else { "#bbb" },
        );
        let (name, value) = (
            name.replace('&', "&amp;").replace('<', "&lt;"),
            number(spread.p50),
        );
        Some(format!(
            r#"<g transform="translate(75 {y})"><text x="-75">{name}</text><rect y="-10" width="{median}" height="12" fill="{colour}"/>
<path d="M{min} -4H{max}" stroke="black"/><text x="{max}" dx="5">{value}</text></g>"#
        ))
    };
    let bars: String = balancers.iter().enumerate().filter_map(bar).collect();
    format!(
        r#"<text font-weight="bold">{}</text><text y="15" fill="dimgray">{}</text>{bars}"#,
        figure.case, figure.name
    )
}
