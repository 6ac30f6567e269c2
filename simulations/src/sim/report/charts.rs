//! The plots of the report.

use std::collections::{BTreeMap, BTreeSet};

use super::input::{Chapter, forwarder};
use super::plot::{Axis, Ink, Plot, Shape, power_of, powers, shares, up_to};
use crate::sim::measure::limits::{self, FigureText};
use crate::sim::play::run::Forwarder;
use crate::sim::results::convergence::{Convergence, ServerChange};
use crate::sim::results::format;
use crate::sim::results::outcome::Outcome;
use crate::sim::results::spread::spreads;
use crate::sim::results::timelines::Timelines;
use crate::sim::results::waits::Waits;

pub(crate) struct Figure {
    pub(crate) title: String,
    /// Units, and which runs are shown.
    pub(crate) note: String,
    pub(crate) legend: Vec<(Ink, String)>,
    pub(crate) plot: Plot,
}

/// Number of upstreams with a band of their own in a plot; the others share one.
const BANDS: usize = 7;
/// Space above a limit, as a factor.
const HEADROOM: f64 = 1.05;
/// A node with an older lease is NotReady.
const GRACE_S: f64 = 40.0;

/// The plots of a scenario, without empty ones.
pub(crate) fn of(chapter: &Chapter) -> Vec<Figure> {
    let shown = chapter.worst();
    let lines = &shown.timelines;
    let mut figures = Vec::new();
    if lines.step_ms > 0 {
        figures.extend(upstreams(lines));
        figures.extend(slowest(lines));
        figures.extend(failures(chapter, shown));
        figures.extend(leases(lines));
    }
    figures.extend(convergence(&chapter.runs));
    figures.extend(first_bytes(&chapter.runs));
    figures
}

/// The time axis of a timeline, and the duration of a step on it.
struct Time {
    step: f64,
    axis: Axis,
}

impl Time {
    fn of(lines: &Timelines) -> Time {
        let all_s = lines.step_ms as f64 * lines.faults.len() as f64 / 1e3;
        let (unit, formatter): (f64, fn(&f64) -> String) = match all_s {
            _ if all_s <= 300.0 => (1.0, |at| format!("{} s", format::number(*at))),
            _ if all_s <= 3.0 * 3_600.0 => (60.0, |at| format!("{} min", format::number(*at))),
            _ => (3_600.0, |at| format!("{} h", format::number(*at))),
        };
        Time { step: lines.step_ms as f64 / 1e3 / unit, axis: Axis { from: 0.0, to: all_s / unit, ticks: 6, formatter } }
    }

    fn plot(&self, lines: &Timelines, y: Axis, shapes: Vec<(Ink, Shape)>) -> Plot {
        Plot { x: self.axis.clone(), y, shaded: self.spans(&lines.faults), level: None, shapes }
    }

    /// Where a line is above 0.
    fn spans(&self, line: &[u32]) -> Vec<(f64, f64)> {
        let mut spans: Vec<(f64, f64)> = Vec::new();
        for (place, _) in line.iter().enumerate().filter(|(_, value)| **value > 0) {
            let (from, to) = (place as f64 * self.step, (place + 1) as f64 * self.step);
            match spans.last_mut() {
                Some(last) if last.1 >= from - 1e-9 => last.1 = to,
                _ => spans.push((from, to)),
            }
        }
        spans
    }

    /// A step function.
    fn stairs(&self, line: impl IntoIterator<Item = f64>) -> Vec<(f64, f64)> {
        let mut points: Vec<(f64, f64)> = Vec::new();
        for (place, value) in line.into_iter().enumerate() {
            let (from, to) = (place as f64 * self.step, (place + 1) as f64 * self.step);
            match points.last_mut() {
                Some(last) if last.1 == value => last.0 = to,
                _ => points.extend([(from, value), (to, value)]),
            }
        }
        points
    }
}

/// New connections by upstream, as stacked bands.
fn upstreams(lines: &Timelines) -> Option<Figure> {
    let mut busiest: Vec<(u64, &str)> =
        lines.answered_by.iter().map(|(name, counts)| (counts.iter().copied().map(u64::from).sum(), name.as_str())).collect();
    busiest.sort_unstable_by(|one, other| other.cmp(one));
    let rest: Vec<&str> = busiest.iter().skip(BANDS).map(|(_, name)| *name).collect();
    let per_s = 1e3 / lines.step_ms as f64;
    let rates = |counts: &[u32]| counts.iter().map(|count| f64::from(*count) * per_s).collect::<Vec<f64>>();
    let own = lines.answered_by.iter().filter(|(name, _)| !rest.contains(&name.as_str()));
    let mut by: Vec<(&str, Vec<f64>)> = own.map(|(name, counts)| (name.as_str(), rates(counts))).collect();
    if !rest.is_empty() {
        let mut sum = vec![0.0; lines.faults.len()];
        for name in rest {
            sum.iter_mut().zip(rates(&lines.answered_by[name])).for_each(|(sum, rate)| *sum += rate);
        }
        by.push(("others", sum));
    }
    let time = Time::of(lines);
    let mut under = vec![0.0; lines.faults.len()];
    let (mut shapes, mut legend) = (Vec::new(), Vec::new());
    let inks = inks(&by.iter().map(|(name, _)| *name).collect::<Vec<_>>());
    for ((name, counts), ink) in by.iter().zip(inks) {
        let over: Vec<f64> = under.iter().zip(counts).map(|(under, count)| under + count).collect();
        let steps = under.iter().zip(&over).enumerate();
        let edges = steps.flat_map(|(step, (under, over))| {
            [(step as f64 * time.step, *under, *over), ((step + 1) as f64 * time.step, *under, *over)]
        });
        shapes.push((ink, Shape::Band(edges.collect())));
        legend.push((ink, (*name).to_owned()));
        under = over;
    }
    let max = under.iter().copied().fold(0.0, f64::max);
    (!by.is_empty()).then(|| Figure {
        title: "New connections by upstream".to_owned(),
        note: "answered connections per second".to_owned(),
        legend,
        plot: time.plot(lines, up_to(max, tick), shapes),
    })
}

/// The colour of an upstream follows from its number, so that it is the same in all plots. If it is taken, the next free one is
/// used. The load balancer is grey.
fn inks(names: &[&str]) -> Vec<Ink> {
    let mut taken: BTreeSet<usize> = BTreeSet::new();
    let number = |name: &str| name.rsplit('-').next().and_then(|end| end.parse::<usize>().ok()).filter(|number| *number > 0);
    let mut ink = |name: &str| match name {
        "balancer" => Ink::Muted,
        "others" => Ink::Series(BANDS),
        _ => {
            let first = number(name).unwrap_or(1) - 1;
            let place = (first..first + BANDS).map(|place| place % BANDS).find(|place| !taken.contains(place));
            let place = place.unwrap_or(first % BANDS);
            taken.insert(place);
            Ink::Series(place)
        }
    };
    names.iter().map(|name| ink(name)).collect()
}

/// The slowest first byte of each step.
fn slowest(lines: &Timelines) -> Option<Figure> {
    let max = lines.slowest_ms.iter().copied().max().filter(|max| *max > 0)?;
    let time = Time::of(lines);
    // The line is interrupted where no connection was answered.
    let mut pieces: Vec<Vec<(f64, f64)>> = vec![Vec::new()];
    for (place, ms) in lines.slowest_ms.iter().enumerate() {
        let (from, to) = (place as f64 * time.step, (place + 1) as f64 * time.step);
        match pieces.last_mut() {
            Some(piece) if *ms > 0 => piece.extend([(from, power_of(f64::from(*ms))), (to, power_of(f64::from(*ms)))]),
            Some(piece) if !piece.is_empty() => pieces.push(Vec::new()),
            _ => {}
        }
    }
    let pieces = pieces.into_iter().filter(|piece| !piece.is_empty());
    let shapes = pieces.map(|piece| (Ink::Series(0), Shape::Line(piece))).collect();
    Some(Figure {
        title: "Slowest first byte".to_owned(),
        note: "of the connections opened in each step".to_owned(),
        legend: Vec::new(),
        plot: time.plot(lines, powers(1.0, f64::from(max)), shapes),
    })
}

/// Connections without an answer, also without prismesh.
fn failures(chapter: &Chapter, shown: &Outcome) -> Option<Figure> {
    let others = chapter.others.iter().filter(|other| other.seed == shown.seed && other.timelines.step_ms > 0);
    let all: Vec<&Outcome> = std::iter::once(shown).chain(others.copied()).collect();
    let rate = |outcome: &Outcome| -> Vec<f64> {
        let per_s = 1e3 / outcome.timelines.step_ms as f64;
        outcome.timelines.failed.iter().map(|count| f64::from(*count) * per_s).collect()
    };
    let max = all.iter().flat_map(|outcome| rate(outcome)).fold(0.0, f64::max);
    if max <= 0.0 {
        return None;
    }
    let ink = |by| match by {
        Forwarder::Prismesh => Ink::Bad,
        Forwarder::Balancer => Ink::Muted,
        Forwarder::KubeprismModel => Ink::Series(2),
    };
    let mut shapes = Vec::new();
    // prismesh is drawn last, above the others.
    for outcome in all.iter().rev() {
        let time = Time::of(&outcome.timelines);
        shapes.push((ink(outcome.by), Shape::Line(time.stairs(rate(outcome)))));
    }
    let legend = all.iter().map(|outcome| (ink(outcome.by), forwarder(outcome.by).to_owned()));
    Some(Figure {
        title: "Connections without an answer".to_owned(),
        note: "per second; invariant 1 checks whether an answer was possible".to_owned(),
        legend: if all.len() > 1 { legend.collect() } else { Vec::new() },
        plot: Time::of(&shown.timelines).plot(&shown.timelines, up_to(max, tick), shapes),
    })
}

fn leases(lines: &Timelines) -> Vec<Figure> {
    let time = Time::of(lines);
    let mut figures = Vec::new();
    let oldest = lines.lease_age_s.iter().copied().max().unwrap_or(0);
    if oldest > 0 {
        let line = time.stairs(lines.lease_age_s.iter().map(|age| f64::from(*age)));
        let y = up_to(f64::from(oldest).max(GRACE_S * 1.1), |age| format!("{} s", tick(age)));
        let mut plot = time.plot(lines, y, vec![(Ink::Series(0), Shape::Line(line))]);
        plot.level = Some(GRACE_S);
        figures.push(Figure {
            title: "Oldest node lease".to_owned(),
            note: "renewed every 10 s; above 40 s (line) a node is NotReady".to_owned(),
            legend: Vec::new(),
            plot,
        });
    }
    let max = lines.not_ready.iter().copied().max().unwrap_or(0);
    if max > 0 {
        let line = time.stairs(lines.not_ready.iter().map(|nodes| f64::from(*nodes)));
        figures.push(Figure {
            title: "Nodes NotReady".to_owned(),
            note: "running nodes with a lease older than 40 s".to_owned(),
            legend: Vec::new(),
            plot: time.plot(lines, up_to(f64::from(max), tick), vec![(Ink::Bad, Shape::Line(line))]),
        });
    }
    figures
}

/// How fast nodes notice that an apiserver came or went, over all seeds.
fn convergence(runs: &[&Outcome]) -> Option<Figure> {
    let of = |what| runs.iter().flat_map(|outcome| &outcome.convergence).filter(move |convergence| convergence.what == what);
    let (mut shapes, mut legend, mut max) = (Vec::new(), Vec::new(), 1.0_f64);
    for (place, (what, words)) in
        [(ServerChange::Went, "stop using a failed one"), (ServerChange::Came, "use a new one")].into_iter().enumerate()
    {
        let turns: Vec<&Convergence> = of(what).collect();
        let all: usize = turns.iter().map(|turn| turn.nodes).sum();
        let mut after: Vec<f64> = turns.iter().flat_map(|turn| &turn.after_ms).map(|ms| *ms as f64).collect();
        if all == 0 {
            continue;
        }
        after.sort_by(f64::total_cmp);
        max = max.max(after.last().copied().unwrap_or(1.0));
        shapes.push((Ink::Series(place), Shape::Line(cumulative(after.iter().map(|ms| (*ms, 1.0)), all as f64))));
        legend.push((Ink::Series(place), format!("{words}: {} of {all}", after.len())));
    }
    let x = powers(10.0, max);
    close(&mut shapes, x.to);
    (!shapes.is_empty()).then(|| Figure {
        title: "Convergence".to_owned(),
        note: "share of running nodes by time since an apiserver failed or started; all seeds".to_owned(),
        legend,
        plot: Plot { x, y: shares(), shaded: Vec::new(), level: None, shapes },
    })
}

fn first_bytes(runs: &[&Outcome]) -> Option<Figure> {
    let waits = Waits::of(runs.iter().copied());
    let all = waits.count();
    let (mut shapes, mut legend) = (Vec::new(), Vec::new());
    if all > 0 {
        let steps = waits.answered.iter().map(|(ms, count)| (*ms as f64, *count as f64));
        shapes.push((Ink::Series(0), Shape::Line(cumulative(steps, all as f64))));
        legend.push((Ink::Series(0), "all connections".to_owned()));
    }
    let mut max = waits.answered.keys().last().map_or(1.0, |ms| *ms as f64);
    if runs.len() > 1 {
        for (ink, name, words) in [
            (Ink::Series(1), "first_byte_p99_ms", "p99 of each run"),
            (Ink::Series(2), "first_byte_slowest_after_10_s_ms", "slowest of each run, without the first 10 s"),
        ] {
            let mut each: Vec<f64> = runs.iter().filter_map(|outcome| outcome.figures.get(name).copied()).collect();
            each.sort_by(f64::total_cmp);
            let Some(last) = each.last() else { continue };
            max = max.max(*last);
            shapes.push((ink, Shape::Line(cumulative(each.iter().map(|ms| (*ms, 1.0)), each.len() as f64))));
            legend.push((ink, words.to_owned()));
        }
    }
    let x = powers(1.0, max);
    close(&mut shapes, x.to);
    (!shapes.is_empty()).then(|| Figure {
        title: "Time to the first byte".to_owned(),
        note: format!("cumulative share; {}", format::count(runs.len(), "seed")),
        legend,
        plot: Plot { x, y: shares(), shaded: Vec::new(), level: None, shapes },
    })
}

/// A cumulative distribution on a logarithmic axis, from ascending times in ms and their counts.
fn cumulative(steps: impl IntoIterator<Item = (f64, f64)>, all: f64) -> Vec<(f64, f64)> {
    let mut points: Vec<(f64, f64)> = Vec::new();
    let mut sum = 0.0;
    for (ms, count) in steps {
        points.push((power_of(ms), sum / all));
        sum += count;
        points.push((power_of(ms), sum / all));
    }
    points
}

/// Extends cumulative lines to the end of the axis.
fn close(shapes: &mut [(Ink, Shape)], end: f64) {
    for (_, shape) in shapes {
        if let Shape::Line(points) = shape {
            points.push((end, points.last().map_or(0.0, |last| last.1)));
        }
    }
}

/// Waits with and without prismesh, over all scenarios that were run with both.
pub(crate) fn by_forwarder(by: &[(Forwarder, Vec<&Outcome>)]) -> Option<Figure> {
    let (mut shapes, mut legend, mut max) = (Vec::new(), Vec::new(), 1.0_f64);
    for (place, (carried_by, runs)) in by.iter().enumerate() {
        let waits = Waits::of(runs.iter().copied());
        max = waits.answered.keys().last().map_or(max, |ms| max.max(*ms as f64));
        let steps = waits.answered.iter().map(|(ms, count)| (*ms as f64, *count as f64));
        shapes.push((Ink::Series(place), Shape::Line(cumulative(steps, waits.count().max(1) as f64))));
        legend.push((Ink::Series(place), forwarder(*carried_by).to_owned()));
    }
    let x = powers(1.0, max);
    close(&mut shapes, x.to);
    (!shapes.is_empty()).then(|| Figure {
        title: "Time to the first byte".to_owned(),
        note: "cumulative share of all connections; the rest to 100% had no answer".to_owned(),
        legend,
        plot: Plot { x, y: shares(), shaded: Vec::new(), level: None, shapes },
    })
}

/// A figure by cluster size, with its limit.
pub(crate) fn growth(named: &FigureText, points: &[(usize, f64)]) -> Figure {
    let x = |nodes: usize| (nodes as f64).log10();
    let bounds = points.iter().filter_map(|(nodes, _)| Some((x(*nodes), limits::limit(named.figure, *nodes)?.bound)));
    let bounds: Vec<(f64, f64)> = bounds.collect();
    let values = points.iter().map(|(_, value)| *value).chain(bounds.iter().map(|(_, bound)| *bound * HEADROOM));
    let max = values.fold(0.0, f64::max);
    let ends = (points.first().map_or(0.0, |first| x(first.0)), points.last().map_or(1.0, |last| x(last.0)));
    let axis = Axis {
        from: ends.0.floor(),
        to: ends.1.ceil().max(ends.0.floor() + 1.0),
        ticks: 5,
        formatter: |power| if (power - power.round()).abs() < 1e-6 { format::number(10_f64.powf(*power)) } else { String::new() },
    };
    let line = points.iter().map(|(nodes, value)| (x(*nodes), *value)).collect();
    let mut shapes = vec![(Ink::Series(0), Shape::Dotted(line))];
    if !bounds.is_empty() {
        shapes.push((Ink::Bad, Shape::Dashed(bounds)));
    }
    Figure {
        title: named.words.to_owned(),
        note: format!("{}, by number of nodes", named.unit),
        legend: Vec::new(),
        plot: Plot { x: axis, y: up_to(max, tick), shaded: Vec::new(), level: None, shapes },
    }
}

/// All figures by cluster size.
pub(crate) fn grown(all: &[crate::sim::results::Point]) -> BTreeMap<&str, Vec<(usize, f64)>> {
    let names = spreads(all.iter().map(|point| &point.figures));
    let points = |name: &str| {
        let mut by_size: BTreeMap<usize, Vec<f64>> = BTreeMap::new();
        for point in all {
            if let Some(value) = point.figures.get(name) {
                by_size.entry(point.nodes).or_default().push(*value);
            }
        }
        let middle = |values: Vec<f64>| crate::sim::results::spread::Spread::of(values).map_or(0.0, |spread| spread.p50);
        by_size.into_iter().map(|(nodes, values)| (nodes, middle(values))).collect()
    };
    names.into_keys().map(|name| (name, points(name))).collect()
}

/// A label of an axis.
fn tick(value: &f64) -> String {
    let (unit, suffix) = [(1e6, "M"), (1e3, "k")].into_iter().find(|(unit, _)| value.abs() >= *unit).unwrap_or((1.0, ""));
    format!("{}{suffix}", format::number(value / unit))
}
