//! The chart of `cost`. It has a column for each balancer, and must be understood without the page
//! around it.

use self::grid::{Bar, Grid, Row};
use super::balancer::{DIRECT, HAPROXY, KUBEPRISM, NGINX, PRISMESH, TUNED};
use super::results::{Results, number};
use super::{Suite, rest};

mod grid;

/// From the palette of Okabe and Ito, which colour-blind readers can tell apart.
const RED: &str = "#d55e00";
const BLUE: &str = "#56b4e9";
const GREY: &str = "#999";

/// The end of the scale of `cost`.
const MAX_RATIO: f64 = 3.0;
/// The rows of the chart of `cost`: a name, the workload, the figure and its unit.
const COSTS: [[&str; 4]; 10] = [
    [
        "CPU per request, 1 connection",
        "small requests, 1 connection",
        "CPU µs each",
        " µs",
    ],
    [
        "CPU per request, 64 connections",
        "small requests, 64 connections",
        "CPU µs each",
        " µs",
    ],
    [
        "CPU per new connection",
        "new connections, 1 at a time",
        "CPU µs each",
        " µs",
    ],
    [
        "CPU per list and watch",
        "200 lists and watches",
        "CPU µs each",
        " µs",
    ],
    [
        "CPU per GiB, 1 download",
        "download, 1 stream",
        "CPU s per GiB",
        " s",
    ],
    [
        "CPU per GiB, 64 downloads",
        "download, 64 streams",
        "CPU s per GiB",
        " s",
    ],
    [
        "CPU of an idle worker, share of a core",
        rest::CASE,
        rest::CPU,
        "%",
    ],
    ["memory of an idle worker", rest::CASE, rest::MEMORY, " MB"],
    [
        "memory per idle connection",
        "idle connections",
        "kB each",
        " kB",
    ],
    [
        "time from start to first answer",
        "start",
        "ms to the first answer",
        " ms",
    ],
];

/// [`None`] if the suite has no chart.
pub(super) fn svg(results: &Results) -> Option<String> {
    match results.suite {
        Suite::Cost => Some(cost(results).svg()),
        Suite::Failover | Suite::Latency => None,
    }
}

/// The costs have different units, so their common scale is the multiple of the cost of prismesh.
fn cost(results: &Results) -> Grid {
    let mut names = results.names();
    names.retain(|name| *name != DIRECT);
    let row = |[title, case, name, unit]: [&str; 4]| {
        let figure = results.figure(case, name)?;
        let own = figure.spread(PRISMESH)?.p50;
        let bar = |name: &&str| {
            // A tuned peer is measured only without traffic.
            let untuned = name.trim_start_matches(TUNED);
            let spread = figure.spread(name).or_else(|| figure.spread(untuned))?;
            let (value, ratio) = (number(spread.p50), spread.p50 / own);
            let colour = match *name {
                PRISMESH => BLUE,
                _ if ratio < 1.0 => RED,
                _ => GREY,
            };
            let (full, mut label) = (MAX_RATIO * own, format!("{value}{unit}"));
            if ratio > MAX_RATIO {
                label = format!("{label} ({ratio:.1}×)");
            }
            Some(Bar {
                spread,
                full,
                colour,
                label,
            })
        };
        let lines = vec![names.iter().map(bar).collect::<Option<_>>()?];
        Some(Row {
            name: title.to_owned(),
            lines,
        })
    };
    Grid {
        title: "What a balancer costs on each node: shorter bars are better",
        notes: vec![
            "The scale is the multiple of what prismesh needs. An arrow marks a bar that is longer than the scale.".to_owned(),
            "Both configurations of HAProxy forward alike, so the rows with traffic show one measurement twice.".to_owned(),
            rounds(results),
        ],
        legend: vec![
            (RED, "needs less than prismesh".to_owned()),
            (GREY, "needs more than prismesh".to_owned()),
        ],
        columns: names.iter().copied().map(heading).collect(),
        ticks: &["0", "1×", "2×", "3×"],
        rows: COSTS.into_iter().filter_map(row).collect(),
    }
}

fn rounds(results: &Results) -> String {
    match results.rounds {
        1 => "One round.".to_owned(),
        rounds => format!(
            "A bar is the median of {rounds} rounds. A thin line below it leads from the best round to the worst."
        ),
    }
}

fn heading(name: &str) -> [String; 2] {
    match (name, name.strip_prefix(TUNED)) {
        (_, Some(peer)) => [peer, "tuned for failover"],
        (PRISMESH, _) => [name, "with its defaults"],
        (KUBEPRISM, _) => [name, "as in Talos"],
        (HAPROXY | NGINX, _) => [name, "as in kubespray"],
        _ => [name, ""],
    }
    .map(str::to_owned)
}
