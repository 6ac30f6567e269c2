//! The tables of a suite as Markdown, and what the documentation keeps of a run.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::balancer::{HAPROXY, KUBEPRISM, NGINX, PRISMESH};
use super::failover::{FAILED, FAILED_LATER, FAILED_WRITES, LEADERS_LOST, SILENCE, WATCHES_CUT};
use super::results::{Figure, Results, number};
use super::{ROOT, Suite, chart, rest};

/// Where published results are kept.
const PUBLISHED: &str = "docs/reference/benchmarks";
const PAGE: &str = "docs/reference/BENCHMARKS.md";
/// On a machine that was busier, in percent of all cores, processes have waited for the CPU.
const MAX_BUSY: f64 = 85.0;
const PEERS: &[&str] = &[KUBEPRISM, HAPROXY, NGINX];

/// The upper limit for the median of prismesh.
enum Goal {
    /// This share of the lowest median of these peers.
    Share(f64, &'static [&'static str]),
    /// The highest round of the peer with the lowest median.
    WithinSpread,
    Absolute(f64),
}

/// The figures that have a goal.
const GOALS: [(&str, &str, Goal); 14] = [
    (
        "download, 1 stream",
        "CPU s per GiB",
        Goal::Share(1.0, &[KUBEPRISM]),
    ),
    (
        "download, 64 streams",
        "CPU s per GiB",
        Goal::Share(1.2, &[KUBEPRISM]),
    ),
    (
        "new connections, 1 at a time",
        "CPU µs each",
        Goal::Share(1.0, &[HAPROXY]),
    ),
    (
        "new connections, 16 at a time",
        "CPU µs each",
        Goal::Share(1.0, &[HAPROXY]),
    ),
    (
        "small requests, 1 connection",
        "CPU µs each",
        Goal::Share(1.1, &[NGINX]),
    ),
    (
        "small requests, 64 connections",
        "CPU µs each",
        Goal::Share(1.1, &[NGINX]),
    ),
    (
        "small requests, 64 connections",
        "p50, µs",
        Goal::WithinSpread,
    ),
    (
        "small requests, 64 connections",
        "p99, µs",
        Goal::WithinSpread,
    ),
    ("idle connections", "kB each", Goal::Share(0.85, &[HAPROXY])),
    ("at rest", "% of a core added by them", Goal::Absolute(0.05)),
    ("start", "MB of anonymous memory", Goal::Absolute(1.5)),
    (rest::CASE, rest::CPU, Goal::Share(1.0, &["tuned HAProxy"])),
    (
        rest::CASE,
        "worker, wake-ups per second",
        Goal::Absolute(6.0),
    ),
    (
        rest::CASE,
        "control-plane node, wake-ups per second",
        Goal::Absolute(25.0),
    ),
];

/// The date, the machine and the versions of a run, and what the run left out.
fn conditions(results: &Results) -> String {
    let Results {
        date,
        machine,
        rounds,
        ..
    } = results;
    let versions = results
        .balancers
        .iter()
        .filter(|(_, version)| !version.is_empty())
        .map(|(name, version)| format!("{name} {version}"));
    let mut lines = vec![
        format!("{date}, {machine}. Rounds: {rounds}."),
        versions.collect::<Vec<_>>().join(", ") + ".",
    ];
    lines.extend(
        results
            .busiest
            .map(|busy| format!("During each fault, the machine was at most {busy}% busy.")),
    );
    lines.extend(results.skipped.iter().cloned());
    lines.extend(
        results
            .is_partial
            .then(|| "This is not a full run.".to_owned()),
    );
    lines.join("\n")
}

/// The conditions, all figures, and the goals.
pub(super) fn tables(results: &Results) -> String {
    // Ratios of small counts say nothing.
    let has_ratios = results.suite != Suite::Failover;
    let (corner, losses) = if has_ratios {
        ("median (range), ratio to prismesh", String::new())
    } else {
        ("median (range)", losses(results))
    };
    let (names, mut rows) = (results.names(), Vec::new());
    for figures in results.cases() {
        rows.push(vec![format!("**{}**", figures[0].case)]);
        rows.extend(
            figures
                .iter()
                .map(|figure| row(&figure.name, &names, |name| cell(figure, name, has_ratios))),
        );
    }
    format!(
        "{}\n\n{losses}{}\n{}",
        conditions(results),
        markdown(corner, &names, rows),
        goals(results)
    )
}

/// What users notice of a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Harm {
    FailedRequests,
    FailedWrites,
    LostLeaders,
    DeadWatch,
    CutWatches,
}

impl Harm {
    fn legend(self) -> &'static str {
        match self {
            Harm::FailedRequests => "failed requests",
            Harm::FailedWrites => "failed renewals of leases",
            Harm::LostLeaders => "leaders that lost their lease",
            Harm::DeadWatch => "seconds for which a watch was dead",
            Harm::CutWatches => "working watches that were cut",
        }
    }

    /// A smaller value or difference means nothing. Without a fault, a watch gets an event every
    /// 0.2 s.
    fn noise(self) -> f64 {
        if self == Harm::DeadWatch { 0.75 } else { 1.0 }
    }
}

/// The harms among the figures of one fault.
fn harms(fault: &[Figure]) -> impl Iterator<Item = (Harm, Figure)> {
    let find = |name| fault.iter().find(|figure| figure.name == name);
    let figure = |name| find(name).cloned();
    let failed = figure(FAILED).zip(find(FAILED_LATER));
    [
        (
            Harm::FailedRequests,
            failed.map(|(before, after)| before.plus(after)),
        ),
        (Harm::FailedWrites, figure(FAILED_WRITES)),
        (Harm::LostLeaders, figure(LEADERS_LOST)),
        (Harm::DeadWatch, figure(SILENCE)),
        (Harm::CutWatches, figure(WATCHES_CUT)),
    ]
    .into_iter()
    .filter_map(|(harm, figure)| Some((harm, figure?)))
}

/// A table of the harms in which others did better than prismesh.
fn losses(results: &Results) -> String {
    let loss = |(harm, figure): (Harm, Figure)| {
        let own = figure.spread(PRISMESH)?;
        let better = results.names().into_iter().filter_map(|name| {
            let is_better = figure.spread(name)?.p50 + harm.noise() <= own.p50;
            is_better.then_some(format!("{name}: {}", cell(&figure, name, false)?))
        });
        Some(vec![
            format!("{}: {}", figure.case, harm.legend()),
            cell(&figure, PRISMESH, false)?,
            better.reduce(|first, next| format!("{first}; {next}"))?,
        ])
    };
    let rows = results.cases().flat_map(harms).filter_map(loss);
    markdown(
        "where prismesh loses",
        &[PRISMESH, "better"],
        rows.collect(),
    ) + "\n"
}

fn cell(figure: &Figure, balancer: &str, has_ratio: bool) -> Option<String> {
    let spread = figure.spread(balancer)?;
    let [median, min, max] = [spread.p50, spread.min, spread.max].map(number);
    let range = if min == max {
        String::new()
    } else {
        format!(" ({min} to {max})")
    };
    let own = figure
        .spread(PRISMESH)
        .filter(|own| has_ratio && own.p50 > 0.0 && spread.p50 > 0.0 && own.p50 != spread.p50);
    Some(
        median
            + &range
            + &own
                .map(|own| format!(" {:.2}×", spread.p50 / own.p50))
                .unwrap_or_default(),
    )
}

fn goals(results: &Results) -> String {
    let judge = |title: String, goal: String, limit: f64, own: f64| {
        vec![
            title,
            goal,
            number(limit),
            number(own),
            if own <= limit { "met" } else { "**missed**" }.to_owned(),
        ]
    };
    let compare = |(case, name, goal): &(&str, &str, Goal)| {
        let figure = results.figure(case, name)?;
        let best = |peers: &[&'static str]| {
            peers
                .iter()
                .filter_map(|peer| Some((*peer, figure.spread(peer)?)))
                .min_by(|one, other| one.1.p50.total_cmp(&other.1.p50))
        };
        let (goal, limit) = match goal {
            Goal::Share(share, peers) => best(peers)
                .map(|(peer, spread)| (format!("{share} × {peer}"), share * spread.p50))?,
            Goal::WithinSpread => {
                best(PEERS).map(|(peer, spread)| (format!("the range of {peer}"), spread.max))?
            }
            Goal::Absolute(limit) => ("fixed".to_owned(), *limit),
        };
        Some(judge(
            format!("{case}: {name}"),
            goal,
            limit,
            figure.spread(PRISMESH)?.p50,
        ))
    };
    let mut rows: Vec<_> = GOALS.iter().filter_map(compare).collect();
    if results.suite == Suite::Failover {
        let failed = results
            .figures
            .iter()
            .filter(|figure| figure.name == FAILED)
            .filter_map(|figure| figure.samples.get(PRISMESH));
        rows.push(judge(
            format!("all faults and rounds: {FAILED}"),
            "fixed".to_owned(),
            0.0,
            failed.flatten().sum(),
        ));
    }
    markdown("goal", &["basis", "at most", PRISMESH, "result"], rows)
}

fn row(title: &str, balancers: &[&str], cell: impl Fn(&str) -> Option<String>) -> Vec<String> {
    [title.to_owned()]
        .into_iter()
        .chain(balancers.iter().map(|name| cell(name).unwrap_or_default()))
        .collect()
}

/// Columns are padded, so that the table can be read in a terminal too.
fn markdown(corner: &str, columns: &[&str], mut rows: Vec<Vec<String>>) -> String {
    rows.insert(0, row(corner, columns, |name| Some(name.to_owned())));
    let width = |column| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell: &String| cell.chars().count())
            .fold(1, usize::max)
    };
    let widths: Vec<usize> = (0..=columns.len()).map(width).collect();
    rows.insert(1, widths.iter().map(|width| "-".repeat(*width)).collect());
    let line = |row: &Vec<String>| {
        row.iter()
            .zip(&widths)
            .map(|(cell, width)| format!("| {cell:width$} "))
            .collect::<String>()
            + "|\n"
    };
    rows.iter().map(line).collect()
}

/// Writes the JSON and the chart.
pub(super) fn save(results: &Results, dir: &Path) -> Result<()> {
    let stem = dir.join(results.suite.name());
    if let Some(chart) = chart::svg(results) {
        fs::write(stem.with_extension("svg"), chart)?;
    }
    // One line for each figure.
    Ok(fs::write(
        stem.with_extension("json"),
        serde_json::to_string(results)?.replace("{\"case\"", "\n{\"case\"") + "\n",
    )?)
}

/// Copies results to the documentation.
pub(super) fn publish(results: &Results) -> Result<()> {
    check_publishable(results)?;
    save(results, &Path::new(ROOT).join(PUBLISHED))?;
    Ok(fs::write(Path::new(ROOT).join(PAGE), page_with(results)?)?)
}

fn check_publishable(results: &Results) -> Result<()> {
    ensure!(
        !results.is_partial,
        "the results of {} are not those of a full run with --release",
        results.suite.name()
    );
    ensure!(
        results.busiest.is_none_or(|busy| busy <= MAX_BUSY),
        "the machine was more than {MAX_BUSY}% busy: repeat the run while nothing else runs"
    );
    Ok(())
}

/// The page with the conditions of these results between the two comments of their suite.
fn page_with(results: &Results) -> Result<String> {
    let (begin, end) = (
        format!(
            "<!-- simulations bench {} --publish -->",
            results.suite.name()
        ),
        "<!-- end -->",
    );
    let old = fs::read_to_string(Path::new(ROOT).join(PAGE))?;
    let parts = old
        .split_once(&begin)
        .and_then(|(before, rest)| Some((before, rest.split_once(end)?.1)));
    let (before, after) = parts.with_context(|| format!("{PAGE} lacks {begin} or {end}"))?;
    let conditions = conditions(results);
    Ok(format!("{before}{begin}\n\n{conditions}\n\n{end}{after}"))
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    fn published(suite: Suite) -> Results {
        Results::load(&Path::new(ROOT).join(PUBLISHED), suite).unwrap()
    }

    #[test]
    fn the_documentation_shows_the_published_results_and_all_goals() {
        let all: Vec<Results> = Suite::value_variants()
            .iter()
            .copied()
            .map(published)
            .collect();
        let read = |path: &str| fs::read_to_string(Path::new(ROOT).join(path)).ok();
        for results in &all {
            let chart = format!("{PUBLISHED}/{}.svg", results.suite.name());
            assert!(
                page_with(results).ok() == read(PAGE) && chart::svg(results) == read(&chart),
                "{PAGE} or {chart} differs: run `simulations bench --publish --out {PUBLISHED}`"
            );
        }
        let mut goals = GOALS.iter().filter(|(case, ..)| *case != rest::CASE);
        assert!(goals.all(|(case, name, _)| {
            all.iter()
                .any(|results| results.figure(case, name).is_some())
        }));
    }

    #[test]
    fn a_fault_in_which_a_peer_does_better_is_listed_as_a_loss() {
        let mut results = Results {
            figures: Vec::new(),
            ..published(Suite::Failover)
        };
        for (fault, own, peer) in [("lost", 5.5, 1.5), ("level", 5.5, 5.2), ("won", 1.5, 5.5)] {
            for (balancer, value) in [(PRISMESH, own), (NGINX, peer)] {
                results.add(fault, balancer, [(SILENCE, Some(value))]);
            }
        }
        let table = losses(&results);
        let rows: Vec<&str> = table.trim().lines().skip(2).collect();
        assert!(
            matches!(rows[..], [row] if row.starts_with("| lost:") && row.contains("nginx: 1.50")),
            "{table}"
        );
    }

    #[test]
    fn a_run_on_a_starved_machine_is_not_published() {
        let results = Results {
            busiest: Some(99.0),
            ..published(Suite::Failover)
        };
        assert!(check_publishable(&results).is_err());
        assert!(check_publishable(&published(Suite::Failover)).is_ok());
    }

    #[test]
    fn a_missing_peer_is_named_and_no_goal_is_judged_without_it() {
        let mut results = Results {
            figures: Vec::new(),
            skipped: vec!["KubePrism is skipped.".to_owned()],
            ..published(Suite::Cost)
        };
        for (balancer, value) in [
            (PRISMESH, 4.0),
            (PRISMESH, 1.0),
            (PRISMESH, 2.0),
            (NGINX, 3.0),
        ] {
            results.add(
                "download, 1 stream",
                balancer,
                [("CPU s per GiB", Some(value))],
            );
        }
        let text = tables(&results);
        assert!(
            text.contains("KubePrism is skipped.") && text.contains("| 2 (1 to 4) | 3 1.50× |"),
            "{text}"
        );
        assert!(!text.contains("1 stream: CPU"), "{text}");
    }
}
