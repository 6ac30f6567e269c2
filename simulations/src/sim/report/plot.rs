//! Plots as SVG, drawn by plotters.
//!
//! Plots use a few fixed colours. The page's style replaces them in dark mode, by matching their text. Titles, legends and units
//! are HTML outside of the SVG, so they cannot overlap with it.

use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;

/// Size of a plot in CSS pixels.
const WIDTH: u32 = 420;
const HEIGHT: u32 = 210;
/// Coordinates per pixel, because they are whole numbers.
const FINE: u32 = 2;
/// Font size of ticks, in pixels.
const LETTERS: u32 = 11;

/// Number of dashes between two points.
const DASHES: u32 = 12;

const GRID: RGBColor = RGBColor(0xE1, 0xE0, 0xD9);
const AXIS: RGBColor = RGBColor(0xC3, 0xC2, 0xB7);
const TICKS: RGBColor = RGBColor(0x52, 0x51, 0x4E);
const SHADE: RGBColor = RGBColor(0xF0, 0xEF, 0xEC);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ink {
    Series(usize),
    /// Failures and limits.
    Bad,
    /// References for comparison.
    Muted,
}

pub(crate) const SERIES: [RGBColor; 8] = [
    RGBColor(0x2A, 0x78, 0xD6),
    RGBColor(0x1B, 0xAF, 0x7A),
    RGBColor(0xED, 0xA1, 0x00),
    RGBColor(0x00, 0x83, 0x00),
    RGBColor(0x4A, 0x3A, 0xA7),
    RGBColor(0xE3, 0x49, 0x48),
    RGBColor(0xE8, 0x7B, 0xA4),
    RGBColor(0xEB, 0x68, 0x34),
];

impl Ink {
    fn color(self) -> RGBColor {
        match self {
            Ink::Series(place) => SERIES[place % SERIES.len()],
            Ink::Bad => RGBColor(0xD0, 0x3B, 0x3B),
            Ink::Muted => RGBColor(0x89, 0x87, 0x81),
        }
    }

    /// CSS class.
    pub(crate) fn class(self) -> String {
        match self {
            Ink::Series(place) => format!("s{}", place % SERIES.len() + 1),
            Ink::Bad => "bad".to_owned(),
            Ink::Muted => "muted".to_owned(),
        }
    }
}

pub(crate) enum Shape {
    Line(Vec<(f64, f64)>),
    /// A line with its points marked.
    Dotted(Vec<(f64, f64)>),
    /// A limit.
    Dashed(Vec<(f64, f64)>),
    /// Between two lines: x, from, to.
    Band(Vec<(f64, f64, f64)>),
}

#[derive(Clone)]
pub(crate) struct Axis {
    pub(crate) from: f64,
    pub(crate) to: f64,
    pub(crate) ticks: usize,
    pub(crate) formatter: fn(&f64) -> String,
}

pub(crate) struct Plot {
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    /// Ranges of x with a grey background.
    pub(crate) shaded: Vec<(f64, f64)>,
    /// A horizontal reference line.
    pub(crate) level: Option<f64>,
    pub(crate) shapes: Vec<(Ink, Shape)>,
}

type Chart<'a, 'b> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<RangedCoordf64, RangedCoordf64>>;

impl Plot {
    pub(crate) fn svg(&self) -> anyhow::Result<String> {
        let mut svg = String::new();
        self.draw(&mut svg).map_err(|error| anyhow::anyhow!("a plot cannot be drawn: {error}"))?;
        // HTML does not need the XML namespace, and without it the page contains no URL.
        let svg = svg.replacen(" xmlns=\"http://www.w3.org/2000/svg\"", "", 1);
        Ok(svg.replace(" opacity=\"1\"", "").replace(" \"/>", "\"/>"))
    }

    fn draw(&self, svg: &mut String) -> Result<(), Box<dyn std::error::Error + '_>> {
        let area = SVGBackend::with_string(svg, (WIDTH * FINE, HEIGHT * FINE)).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin_top(8 * FINE)
            .margin_right(20 * FINE)
            .x_label_area_size(24 * FINE)
            .y_label_area_size(48 * FINE)
            .build_cartesian_2d(self.x.from..self.x.to, self.y.from..self.y.to)?;
        for (from, to) in &self.shaded {
            let corners = [(from.max(self.x.from), self.y.from), (to.min(self.x.to), self.y.to)];
            chart.draw_series([Rectangle::new(corners, SHADE.filled())])?;
        }
        let letters = TextStyle::from(("sans-serif", LETTERS * FINE)).color(&TICKS);
        chart
            .configure_mesh()
            .disable_x_mesh()
            .x_labels(self.x.ticks)
            .y_labels(self.y.ticks)
            .x_label_formatter(&self.x.formatter)
            .y_label_formatter(&self.y.formatter)
            .bold_line_style(GRID.stroke_width(FINE))
            .light_line_style(TRANSPARENT)
            .axis_style(AXIS.stroke_width(FINE))
            .label_style(letters)
            .draw()?;
        self.fill(&mut chart)?;
        drop(chart);
        area.present()?;
        Ok(())
    }

    fn fill(&self, chart: &mut Chart) -> Result<(), Box<dyn std::error::Error + '_>> {
        if let Some(level) = self.level.filter(|level| *level <= self.y.to) {
            let line = vec![(self.x.from, level), (self.x.to, level)];
            chart.draw_series([PathElement::new(line, Ink::Muted.color().stroke_width(FINE))])?;
        }
        for (ink, shape) in &self.shapes {
            let color = ink.color();
            match shape {
                Shape::Line(points) => {
                    chart.draw_series([PathElement::new(points.clone(), color.stroke_width(2 * FINE))])?;
                }
                Shape::Dotted(points) => {
                    chart.draw_series([PathElement::new(points.clone(), color.stroke_width(2 * FINE))])?;
                    chart.draw_series(points.iter().map(|point| Circle::new(*point, 4 * FINE, color.filled())))?;
                }
                Shape::Dashed(points) => {
                    chart.draw_series(dashes(points).map(|dash| PathElement::new(dash, color.stroke_width(FINE))))?;
                    // A limit of a single size is a point.
                    chart.draw_series(points.iter().map(|point| Circle::new(*point, 2 * FINE, color.filled())))?;
                }
                Shape::Band(edges) => {
                    let over = edges.iter().map(|(x, _, to)| (*x, *to));
                    let under = edges.iter().rev().map(|(x, from, _)| (*x, *from));
                    chart.draw_series([Polygon::new(over.chain(under).collect::<Vec<_>>(), color.filled())])?;
                }
            }
        }
        Ok(())
    }
}

fn dashes(points: &[(f64, f64)]) -> impl Iterator<Item = Vec<(f64, f64)>> {
    points.windows(2).flat_map(|ends| {
        let ((x, y), (to_x, to_y)) = (ends[0], ends[1]);
        let at = move |piece: u32| {
            let share = f64::from(piece) / f64::from(2 * DASHES);
            (x + (to_x - x) * share, y + (to_y - y) * share)
        };
        (0..DASHES).map(move |dash| vec![at(2 * dash), at(2 * dash + 1)])
    })
}

/// An axis from 0 to a round number above `max`.
pub(crate) fn up_to(max: f64, formatter: fn(&f64) -> String) -> Axis {
    Axis { from: 0.0, to: round_up(max), ticks: 5, formatter }
}

fn round_up(max: f64) -> f64 {
    if max <= 0.0 || !max.is_finite() {
        return 1.0;
    }
    let grain = 10_f64.powf(max.log10().floor());
    let round = [1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0].into_iter().map(|times| times * grain);
    round.into_iter().find(|round| *round >= max * 0.999).unwrap_or(max)
}

/// A logarithmic axis in ms. Points on it are logarithms.
pub(crate) fn powers(min: f64, max: f64) -> Axis {
    let from = min.max(1.0).log10().floor();
    let to = max.max(1.0).log10().ceil().max(from + 1.0);
    Axis { from, to, ticks: 6, formatter: power }
}

/// The position of a time in ms on a logarithmic axis.
pub(crate) fn power_of(ms: f64) -> f64 {
    ms.max(1.0).log10()
}

fn power(power: &f64) -> String {
    // Only powers of ten have a label.
    if (power - power.round()).abs() > 1e-6 {
        return String::new();
    }
    crate::sim::results::format::span(10_f64.powf(*power))
}

/// An axis from 0 to 100%.
pub(crate) fn shares() -> Axis {
    Axis { from: 0.0, to: 1.0, ticks: 5, formatter: |share| format!("{:.0}%", share * 100.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_axis_ends_at_a_round_number() {
        for (max, end) in [(0.0, 1.0), (7.0, 8.0), (10.0, 10.0), (11.0, 15.0), (0.21, 0.3), (951.0, 1_000.0)] {
            assert!((up_to(max, |_| String::new()).to - end).abs() < 1e-9, "{max}");
        }
    }

    #[test]
    fn a_plot_contains_no_urls() {
        let plot = Plot {
            x: up_to(3.0, f64::to_string),
            y: powers(1.0, 900.0),
            shaded: vec![(1.0, 2.0)],
            level: Some(1.0),
            shapes: vec![(Ink::Bad, Shape::Dotted(vec![(0.0, 0.0), (3.0, 2.0)]))],
        };
        let svg = plot.svg().unwrap();
        assert!(svg.starts_with("<svg") && svg.trim_end().ends_with("</svg>"), "{svg}");
        assert!(!svg.contains("http"), "{svg}");
        assert!(svg.contains("100 ms"), "{svg}");
    }
}
