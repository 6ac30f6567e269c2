//! `run --html`: one page about one run, without scripts or external files.
//!
//! Each row has two charts, with and without prismesh, on the same scale. A chart is an SVG of
//! [`COLUMNS`] columns, which the browser stretches to the width of its cell.

use std::fmt::Write as _;

use lab::span::Span;

use super::Report;
use super::timeline::{COLUMNS, Series, Timeline};
use crate::sim::judge::PROMISES;
use crate::sim::model::state::Ms;
use crate::sim::plan::Plan;

/// The least height of a bar, as a share of its chart. One event among thousands stays visible.
const MIN_BAR_HEIGHT: f64 = 0.04;
/// The least width of a fault, in columns.
const MIN_FAULT_WIDTH: f64 = 0.5;

pub(crate) fn render(title: &str, plan: &Plan, report: &Report) -> String {
    let runs = &report.timelines;
    let mut table = String::new();
    for [name, with, without] in report.table() {
        let _ = writeln!(table, "<tr><th>{name}<td>{with}<td>{without}");
    }
    let mut promises = String::new();
    let _ = report.write_promises(&mut promises);
    format!(
        include_str!("page.html"),
        style = include_str!("page.css"),
        title = escape(title),
        verdict = verdict(report),
        axis = axis(plan.lasts),
        faults = faults(plan, &runs[0]),
        connections = connections(runs),
        harm = harm(runs),
        latency = latency(
            "a request on a new connection",
            runs.each_ref().map(|run| &run.request_latency)
        ) + &latency(
            "a renewal of a lease",
            runs.each_ref().map(|run| &run.renewal_latency)
        ),
        gossip = gossip(plan, &runs[0]),
        table = table,
        promises = escape(&promises),
    )
}

fn verdict(report: &Report) -> String {
    let (mut class, mut text) = ("verdict", String::new());
    for (number, example) in report.verdict.broken() {
        class = "verdict broken";
        let (promise, example) = (PROMISES[number - 1], escape(example));
        let _ = writeln!(
            text,
            "<p><strong>Promise {number} is BROKEN: {promise}.</strong> For example, {example}."
        );
    }
    if text.is_empty() {
        text += "<p><strong>No promise is broken.</strong>";
    }
    let (with, without) = (&report.with, &report.without);
    format!(
        "<div class='{class}'>{text}<p>Lost leases: {} with prismesh, and {} without. \
         Failed connections: {} and {}. <a href=#promises>All promises</a></div>",
        with.lost_leases, without.lost_leases, with.failed, without.failed
    )
}

fn axis(lasts: Ms) -> String {
    let intervals = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_800, 3_600];
    let interval = intervals
        .into_iter()
        .map(|seconds| seconds * 1_000)
        .find(|interval| lasts / interval < 7)
        .unwrap_or(lasts / 4);
    let mut ticks = String::new();
    for at in (0..lasts / interval).map(|tick| tick * interval) {
        let left = 100.0 * at as f64 / lasts as f64;
        let label = match interval {
            ..60_000 => format!("{}s", at / 1_000),
            _ => format!("{}m", at / 60_000),
        };
        let _ = write!(ticks, "<span style='left:{left:.2}%'>{label}</span>");
    }
    ticks
}

fn faults(plan: &Plan, run: &Timeline) -> String {
    let period = |class: &str, from: Ms, lasts: Ms| {
        let columns = |time: Ms| COLUMNS as f64 * time as f64 / plan.lasts as f64;
        let (left, width) = (columns(from), columns(lasts).max(MIN_FAULT_WIDTH));
        let path = format!("<path class={class} d='M{left:.2} .75h{width:.2}V.25h-{width:.2}z'/>");
        [chart(&path, ""), chart(&path, "")]
    };
    let mut rows = String::new();
    for step in &plan.steps {
        let charts = period("fault", step.at, step.lasts.unwrap_or(plan.lasts));
        rows += &row(&step.fault.to_string(), &step.time_in_words(), &charts);
    }
    for minority in &run.minorities {
        let lasts = minority.to - minority.from;
        let time = format!(
            "as a result: at {}, for {}",
            Span(minority.from),
            Span(lasts)
        );
        rows += &row(
            &minority.to_string(),
            &time,
            &period("result", minority.from, lasts),
        );
    }
    if rows.is_empty() {
        rows += "<p>None.</p>";
    }
    rows
}

fn connections(runs: &[Timeline; 2]) -> String {
    let all = runs.iter().flat_map(|run| &run.open_connections);
    let top = highest(all.map(|(_, series)| series));
    let open = |top: u64, series: &Series| {
        let note = format!("{} at the end", series[COLUMNS - 1]);
        chart(&bars("open", series, top), &note)
    };
    let mut rows = String::new();
    for (index, (apiserver, _)) in runs[0].open_connections.iter().enumerate() {
        let charts = runs
            .each_ref()
            .map(|run| open(top, &run.open_connections[index].1));
        rows += &row(apiserver, &format!("0 to {top}"), &charts);
    }
    let relayed = runs.each_ref().map(|run| &run.relayed_connections);
    let top = highest(relayed);
    let charts = relayed.map(|series| open(top, series));
    rows + &row(
        "of these, through the load balancer",
        &format!("0 to {top}"),
        &charts,
    )
}

fn harm(runs: &[Timeline; 2]) -> String {
    let events = |label: &str, class: &str, series: [&Series; 2], details: [String; 2]| {
        let top = highest(series);
        let charts = [0, 1].map(|run| {
            let total: u64 = series[run].iter().sum();
            chart(
                &bars(class, series[run], top),
                &format!("{total} in all{}", details[run]),
            )
        });
        row(label, &format!("0 to {top} in a column"), &charts)
    };
    let by_zone = runs.each_ref().map(|run| {
        let mut text = String::new();
        for (zone, count) in &run.lost_leases_by_zone {
            let _ = write!(text, "; zone {zone}: {count}");
        }
        text
    });
    let [with, without] = runs;
    let failed = [&with.failed_connections, &without.failed_connections];
    let lost = [&with.lost_leases, &without.lost_leases];
    let cut = [&with.cut_watches, &without.cut_watches];
    events("failed connections", "failed", failed, Default::default())
        + &events("lost leases", "failed", lost, by_zone)
        + &events("cut watches", "cut", cut, Default::default())
}

/// A fault multiplies latency by a thousand, so the scale is logarithmic.
fn latency(label: &str, runs: [&[Series; 2]; 2]) -> String {
    let top = highest(runs.map(|[_, p99]| p99));
    let height = |ms: u64| (ms as f64).ln_1p() / (top as f64).ln_1p();
    let charts = runs.map(|[median, p99]| {
        let paths = path("p99", p99, height) + &path("median", median, height);
        chart(&paths, "")
    });
    row(label, &format!("0 to {top} ms, logarithmic"), &charts)
}

fn gossip(plan: &Plan, run: &Timeline) -> String {
    let nodes = plan.cluster.expand().len() as u64;
    let first_complete = |series: &Series, lasts: Ms| {
        let column = series.iter().position(|count| *count == nodes)?;
        Some((column as f64 + 0.5) / COLUMNS as f64 * lasts as f64 / 1e3)
    };
    let complete = first_complete(&run.informed_at_start, run.start_time)
        .or_else(|| first_complete(&run.informed_nodes, plan.lasts));
    let note = match complete {
        Some(seconds) => format!("all within {seconds:.1} s"),
        None => format!("at most {}", highest([&run.informed_nodes])),
    };
    let informed = |label: &str, series: &Series| {
        let charts = [
            chart(&bars("gossip", series, nodes), &note),
            chart("", "no agent runs"),
        ];
        row(label, &format!("0 to {nodes}"), &charts)
    };
    let start = format!(
        "the first {:.1} s of that, magnified",
        run.start_time as f64 / 1e3
    );
    informed("nodes that know all apiservers", &run.informed_nodes)
        + &informed(&start, &run.informed_at_start)
}

fn highest<'s>(series: impl IntoIterator<Item = &'s Series>) -> u64 {
    series.into_iter().flatten().copied().max().unwrap_or(0)
}

fn bars(class: &str, series: &Series, top: u64) -> String {
    path(class, series, |value| value as f64 / top as f64)
}

/// `height` maps a value above 0 to a share of the chart's height.
fn path(class: &str, series: &Series, height: impl Fn(u64) -> f64) -> String {
    let mut outline = String::new();
    for (column, value) in series.iter().enumerate() {
        if *value > 0 {
            let height = height(*value).max(MIN_BAR_HEIGHT);
            let _ = write!(outline, "M{column} 1h1v-{height:.2}h-1z");
        }
    }
    format!("<path class={class} d='{outline}'/>")
}

fn chart(paths: &str, note: &str) -> String {
    format!(
        "<div><svg viewBox='0 0 {COLUMNS} 1' preserveAspectRatio=none>{paths}</svg><small>{note}</small></div>"
    )
}

fn row(label: &str, note: &str, [with, without]: &[String; 2]) -> String {
    let label = escape(label);
    format!("<div class=row><div>{label}<small>{note}</small></div>{with}{without}</div>\n")
}

/// Escapes the content of an element. No name is ever put into an attribute.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
