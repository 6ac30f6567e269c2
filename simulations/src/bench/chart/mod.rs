//! The chart of `failover` and the chart of `cost`. Each has a column for each balancer, and must be
//! understood without the page around it.

use self::grid::{Bar, Grid, Row};
use super::balancer::{BEHIND_LOAD_BALANCER, DIRECT, HAPROXY, KUBEPRISM, NGINX, PRISMESH, TUNED};
use super::failover::{
    FAILED, FAILED_LATER, LEADERS, LEADERS_LOST, REQUESTS, SILENCE, STILL_SILENT, WATCHES,
    WATCHES_CUT,
};
use super::results::{Figure, Results, number};
use super::{Suite, rest};

mod grid;

/// From the palette of Okabe and Ito, which colour-blind readers can tell apart.
const RED: &str = "#d55e00";
const PURPLE: &str = "#cc79a7";
const BLUE: &str = "#56b4e9";
const YELLOW: &str = "#f0c020";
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

/// What users notice of a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Harm {
    FailedRequests,
    LostLeaders,
    DeadWatch,
    CutWatches,
}

impl Harm {
    pub(super) fn legend(self) -> &'static str {
        match self {
            Harm::FailedRequests => "failed requests",
            Harm::LostLeaders => "leaders that lost their lease",
            Harm::DeadWatch => "seconds for which a watch was dead",
            Harm::CutWatches => "working watches that were cut",
        }
    }

    /// A smaller value or difference means nothing. Without a fault, a watch gets an event every
    /// 0.2 s.
    pub(super) fn noise(self) -> f64 {
        if self == Harm::DeadWatch { 0.75 } else { 1.0 }
    }

    fn colour(self) -> &'static str {
        match self {
            Harm::FailedRequests => RED,
            Harm::LostLeaders => PURPLE,
            Harm::DeadWatch => BLUE,
            Harm::CutWatches => YELLOW,
        }
    }

    fn label(self, value: f64) -> String {
        match self {
            Harm::DeadWatch if value < self.noise() => "0".to_owned(),
            _ if value == 0.0 => "0".to_owned(),
            Harm::FailedRequests => format!("{value} failed"),
            Harm::LostLeaders if value == 1.0 => "1 leader lost".to_owned(),
            Harm::LostLeaders => format!("{value} leaders lost"),
            Harm::DeadWatch => format!("watch dead {value:.1} s"),
            Harm::CutWatches if value == 1.0 => "1 watch cut".to_owned(),
            Harm::CutWatches => format!("{value} watches cut"),
        }
    }
}

/// The harms among the figures of one fault.
pub(super) fn harms(fault: &[Figure]) -> impl Iterator<Item = (Harm, Figure)> {
    let figure = |name| find(fault, name).cloned();
    let failed = figure(FAILED).zip(find(fault, FAILED_LATER));
    [
        (
            Harm::FailedRequests,
            failed.map(|(before, after)| before.plus(after)),
        ),
        (Harm::LostLeaders, figure(LEADERS_LOST)),
        (Harm::DeadWatch, figure(SILENCE)),
        (Harm::CutWatches, figure(WATCHES_CUT)),
    ]
    .into_iter()
    .filter_map(|(harm, figure)| Some((harm, figure?)))
}

/// [`None`] if the suite has no chart.
pub(super) fn svg(results: &Results) -> Option<String> {
    match results.suite {
        Suite::Failover => Some(failover(results).svg()),
        Suite::Cost => Some(cost(results).svg()),
        Suite::Latency => None,
    }
}

/// Shows each peer in its best configuration. A harm that no balancer has suffered in a fault is
/// left out of that row.
fn failover(results: &Results) -> Grid {
    let all = results.names();
    let mut names = all.clone();
    names.retain(|name| !all.contains(&format!("{TUNED}{name}").as_str()));
    let most = |figures: &[Figure], name| {
        let figures = figures.iter().filter(|figure| figure.name == name);
        let values = figures.flat_map(|figure| figure.samples.values().flatten());
        values.copied().fold(1.0, f64::max).round()
    };
    let seconds = most(&results.figures, SILENCE);
    let full = |harm, figures| match harm {
        Harm::FailedRequests => most(figures, REQUESTS),
        Harm::LostLeaders => LEADERS as f64,
        Harm::DeadWatch => seconds,
        Harm::CutWatches => WATCHES as f64,
    };
    let mut rows = Vec::new();
    for fault in results.cases() {
        let line = |(harm, figure): (Harm, Figure)| {
            let bar = |name: &&str| {
                let spread = figure.spread(name)?;
                let stays_dead = find(fault, STILL_SILENT)?.spread(name)?.p50 > 0.0;
                let label = if harm == Harm::DeadWatch && stays_dead {
                    // The observation has ended first, so the time is only a lower bound.
                    format!("watch dead > {} s", spread.p50.floor())
                } else {
                    harm.label(spread.p50)
                };
                let (full, colour) = (full(harm, fault), harm.colour());
                Some(Bar {
                    spread,
                    full,
                    colour,
                    label,
                })
            };
            let bars: Vec<Bar> = names.iter().map(bar).collect::<Option<_>>()?;
            let is_suffered = bars.iter().any(|bar| bar.spread.max >= harm.noise());
            (is_suffered || harm == Harm::FailedRequests).then_some(bars)
        };
        let (name, lines) = (
            fault[0].case.clone(),
            harms(fault).filter_map(line).collect(),
        );
        rows.push(Row { name, lines });
    }
    let legend = [
        Harm::FailedRequests,
        Harm::LostLeaders,
        Harm::DeadWatch,
        Harm::CutWatches,
    ]
    .map(|harm| {
        let full = full(harm, &results.figures);
        (harm.colour(), format!("{} (100% = {full})", harm.legend()))
    });
    Grid {
        title: "What clients notice when something breaks: shorter bars are better",
        notes: vec![
            "Three real apiservers and five nodes. The same fault hits all columns at the same moment.".to_owned(),
            rounds(results),
        ],
        legend: legend.into(),
        columns: names.into_iter().map(heading).collect(),
        ticks: &["0", "50%", "100%"],
        rows,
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

fn find<'f>(figures: &'f [Figure], name: &str) -> Option<&'f Figure> {
    figures.iter().find(|figure| figure.name == name)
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
        (BEHIND_LOAD_BALANCER, _) => ["behind the", "load balancer"],
        _ => [name, ""],
    }
    .map(str::to_owned)
}
