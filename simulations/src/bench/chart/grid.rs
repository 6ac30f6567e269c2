//! Draws a table of horizontal bars as SVG. All bars have the same scale, which begins at zero.

use crate::bench::results::Spread;

/// Sizes in pixels. The width is about that of a README on GitHub.
const WIDTH: f64 = 880.0;
const MARGIN: f64 = 14.0;
const FIRST_COLUMN: f64 = 262.0;
const COLUMN_GAP: f64 = 12.0;
const BAR_HEIGHT: f64 = 14.0;
/// Leaves room below a bar for the line of its range.
const BAR_STEP: f64 = 17.0;
const LINE_HEIGHT: f64 = 19.0;
const ROW_PADDING: f64 = 4.0;

/// The chart has a background of its own, because a page and its reader's system may differ in
/// their colour scheme.
const STYLE: &str = "\
text{font:13px Helvetica,Arial,sans-serif;fill:#1f2328}.paper{fill:#fff}path{stroke:#1f2328;fill:none}
.title{font-size:19px}.title,.name{font-weight:bold}.small{font-size:11.5px}.faint{opacity:.7}.rule{opacity:.2}
@media(prefers-color-scheme:dark){text{fill:#f0f6fc}.paper{fill:#0d1117}path{stroke:#f0f6fc}}";

pub(super) struct Grid {
    pub(super) title: &'static str,
    /// Lines below the title.
    pub(super) notes: Vec<String>,
    /// Each colour, and what it stands for.
    pub(super) legend: Vec<(&'static str, String)>,
    /// The two lines of the heading of each column.
    pub(super) columns: Vec<[String; 2]>,
    /// The labels of the scale, at equal distances from zero to a full bar.
    pub(super) ticks: &'static [&'static str],
    pub(super) rows: Vec<Row>,
}

pub(super) struct Row {
    pub(super) name: String,
    /// Each line has a bar for each column.
    pub(super) lines: Vec<Vec<Bar>>,
}

pub(super) struct Bar {
    pub(super) spread: Spread,
    /// The value of a full bar. A longer bar is cut off, and ends in an arrow.
    pub(super) full: f64,
    pub(super) colour: &'static str,
    pub(super) label: String,
}

impl Grid {
    pub(super) fn svg(&self) -> String {
        let mut y = 30.0;
        let mut parts = vec![text(MARGIN, y, "title", self.title)];
        for note in &self.notes {
            y += LINE_HEIGHT;
            parts.push(text(MARGIN, y, "faint", note));
        }
        y += ROW_PADDING;
        for pair in self.legend.chunks(2) {
            y += LINE_HEIGHT;
            for ((colour, meaning), x) in pair.iter().zip([MARGIN, WIDTH / 2.0]) {
                parts.push(rectangle(x, y - 12.0, 22.0, colour) + &text(x + 28.0, y, "", meaning));
            }
        }
        y += 2.5 * LINE_HEIGHT;
        for ([name, note], x) in self.columns.iter().zip(self.column_starts()) {
            parts.push(text(x, y - 15.0, "name", name) + &text(x, y, "", note));
        }
        y += LINE_HEIGHT;
        parts.push(self.scale(y));
        y += ROW_PADDING;
        let top = y;
        for row in &self.rows {
            parts.push(self.row(row, y));
            y += row.lines.len() as f64 * BAR_STEP + 2.0 * ROW_PADDING;
        }
        let zeros = self.column_starts();
        parts.extend(zeros.map(|x| format!(r#"<path d="M{x} {top}V{y}"/>"#)));
        parts.push(self.scale(y + BAR_HEIGHT));
        let (height, title, parts) = (y + BAR_HEIGHT + MARGIN, self.title, parts.join("\n"));
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img">
<title>{title}</title><style>{STYLE}</style><rect class="paper" width="100%" height="100%" rx="6"/>
{parts}
</svg>
"#
        )
    }

    fn bar_width(&self) -> f64 {
        ((WIDTH - FIRST_COLUMN) / self.columns.len() as f64).floor() - COLUMN_GAP
    }

    fn column_starts(&self) -> impl Iterator<Item = f64> {
        let step = self.bar_width() + COLUMN_GAP;
        (0..self.columns.len()).map(move |column| FIRST_COLUMN + column as f64 * step)
    }

    fn scale(&self, y: f64) -> String {
        let last = self.ticks.len() - 1;
        let ticks = self.column_starts().flat_map(|start| {
            self.ticks.iter().enumerate().map(move |(index, label)| {
                let x = start + (self.bar_width() * index as f64 / last as f64).round();
                let anchor = if index == last { "end" } else { "middle" };
                let label = text(x, y, "small faint", label);
                format!(r#"<g text-anchor="{anchor}">{label}</g>"#)
            })
        });
        ticks.collect()
    }

    fn row(&self, row: &Row, top: f64) -> String {
        let rule = format!(
            r#"<path class="rule" d="M{MARGIN} {top}H{}"/>"#,
            WIDTH - COLUMN_GAP
        );
        let mut parts = vec![rule, text(MARGIN, top + ROW_PADDING + 11.0, "", &row.name)];
        for (index, line) in row.lines.iter().enumerate() {
            let y = top + ROW_PADDING + index as f64 * BAR_STEP;
            let bars = line.iter().zip(self.column_starts());
            parts.extend(bars.map(|(bar, x)| bar.svg(x, y, self.bar_width())));
        }
        parts.concat()
    }
}

impl Bar {
    fn svg(&self, x: f64, y: f64, width: f64) -> String {
        let Spread { min, p50, max } = self.spread;
        // Only zero has no length.
        let [from, length, to] =
            [min, p50, max].map(|value| ((value / self.full).clamp(0.0, 1.0) * width).ceil());
        let mut parts = vec![
            rectangle(x, y, width, "#8883"),
            rectangle(x, y, length, self.colour),
        ];
        if from < to {
            let (from, to, y) = (x + from, x + to, y + BAR_HEIGHT + 1.0);
            parts.push(format!(r#"<path d="M{from} {y}H{to}"/>"#));
        }
        if p50 > 1.01 * self.full {
            parts.push(text(x + width - 12.0, y + 11.0, "small", "→"));
        }
        let is_zero = self.label == "0";
        let class = if is_zero { "small faint" } else { "small" };
        parts.concat() + &text(x + 6.0, y + 11.0, class, &self.label)
    }
}

/// The background shines through, so that a label is readable on it in both colour schemes.
fn rectangle(x: f64, y: f64, width: f64, colour: &str) -> String {
    format!(
        r#"<rect x="{x}" y="{y}" width="{width}" height="{BAR_HEIGHT}" fill="{colour}" opacity=".55"/>"#
    )
}

fn text(x: f64, y: f64, class: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!(r#"<text x="{x}" y="{y}" class="{class}">{content}</text>"#)
}
