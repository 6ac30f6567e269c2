//! The tables of a suite as Markdown, and their copies in the documentation.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::balancer::{DIRECT, HAPROXY, KUBEPRISM, NGINX, PRISMESH};
use super::failover::{FAILED, FAILED_LATER, SLOW, SLOWEST, STILL_SILENT};
use super::results::{Figure, Results, number};
use super::{ROOT, Suite, plot, rest};

/// Where published results are kept.
const PUBLISHED: &str = "docs/benchmarks";
const PEERS: &[&str] = &[KUBEPRISM, HAPROXY, NGINX];

/// The upper limit for the median of prismesh.
enum Goal {
    /// This share of the lowest median of these peers.
    Share(f64, &'static [&'static str]),
    /// The highest round of the peer with the lowest median.
    WithinSpread,
    Absolute(f64),
}

/// The figures that have a goal. The README shows those of `cost`.
const GOALS: [(&str, &str, Goal); 11] = [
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
];

/// Goals that the README does not show, because no peer has these figures.
const OWN_GOALS: [(&str, &str, Goal); 2] = [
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

/// The conditions, all figures, and the goals.
pub(super) fn tables(results: &Results) -> String {
    let Results {
        date,
        machine,
        rounds,
        ..
    } = results;
    let versions = results
        .balancers
        .iter()
        .filter(|(name, _)| name != DIRECT)
        .map(|(name, version)| format!("{name} {version}"));
    let mut lines = vec![
        format!("{date}, {machine}. Rounds: {rounds}."),
        versions.collect::<Vec<_>>().join(", ") + ".",
    ];
    lines.extend(results.skipped.iter().cloned());
    lines.extend(
        results
            .is_partial
            .then(|| "This is not a full run.".to_owned()),
    );
    let (names, mut rows) = (results.names(), Vec::new());
    for figures in results.figures.chunk_by(|one, next| one.case == next.case) {
        rows.push(vec![format!("**{}**", figures[0].case)]);
        rows.extend(
            figures
                .iter()
                .map(|figure| row(&figure.name, &names, |name| cell(figure, name))),
        );
    }
    format!(
        "{}\n\n{}\n{}",
        lines.join("\n"),
        markdown("median (range), ratio to prismesh", &names, rows),
        goals(results)
    )
}

fn cell(figure: &Figure, balancer: &str) -> Option<String> {
    let spread = figure.spread(balancer)?;
    let [median, min, max] = [spread.p50, spread.min, spread.max].map(number);
    let range = if min == max {
        String::new()
    } else {
        format!(" ({min} to {max})")
    };
    let own = figure
        .spread(PRISMESH)
        .filter(|own| own.p50 > 0.0 && spread.p50 > 0.0 && own.p50 != spread.p50);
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
    let mut rows: Vec<_> = GOALS.iter().chain(&OWN_GOALS).filter_map(compare).collect();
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

/// The medians that the README shows.
fn summary(results: &Results) -> Option<String> {
    let median = |case: &str, name: &str, balancer: &str| {
        Some(results.figure(case, name)?.spread(balancer)?.p50)
    };
    let mut names = results.names();
    let rows = match results.suite {
        Suite::Latency => return None,
        Suite::Cost => {
            names.retain(|name| *name != DIRECT);
            // The whole cost at rest tells more than the part that has a goal.
            let shown = GOALS.iter().map(|(case, name, _)| {
                (
                    *case,
                    if *case == "at rest" {
                        "% of a core"
                    } else {
                        *name
                    },
                )
            });
            let shown = shown.filter(|(case, name)| results.figure(case, name).is_some());
            shown
                .map(|(case, name)| {
                    row(&format!("{case}: {name}"), &names, |balancer| {
                        median(case, name, balancer).map(number)
                    })
                })
                .collect()
        }
        Suite::Failover => {
            let cell = |case: &str, balancer: &str| {
                let [before, after, slowest, silent] =
                    [FAILED, FAILED_LATER, SLOWEST, STILL_SILENT]
                        .map(|name| median(case, name, balancer));
                let after = if after? > 0.0 {
                    format!(" + {}", after?)
                } else {
                    String::new()
                };
                let slowest = if slowest? >= SLOW.as_secs_f64() {
                    format!(", slowest {:.1} s", slowest?)
                } else {
                    String::new()
                };
                let silent = if silent? > 0.0 {
                    format!(", {} dead", silent?)
                } else {
                    String::new()
                };
                Some(format!("{}{after} failed{slowest}{silent}", before?))
            };
            let faults = results
                .figures
                .iter()
                .filter(|figure| figure.name == FAILED);
            faults
                .map(|fault| row(&fault.case, &names, |balancer| cell(&fault.case, balancer)))
                .collect()
        }
    };
    Some(markdown("", &names, rows))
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

/// Writes the JSON and the plot.
pub(super) fn save(results: &Results, dir: &Path) -> Result<()> {
    let is_plotted = |figure: &&Figure| match results.suite {
        Suite::Cost => figure.name != "number",
        Suite::Latency => figure.samples.contains_key(DIRECT),
        Suite::Failover => [FAILED, SLOWEST, STILL_SILENT].contains(&figure.name.as_str()),
    };
    let (figures, stem) = (
        results
            .figures
            .iter()
            .filter(is_plotted)
            .collect::<Vec<_>>(),
        dir.join(results.suite.name()),
    );
    fs::write(
        stem.with_extension("svg"),
        plot::svg(&figures, &results.names()),
    )?;
    // One line for each figure.
    Ok(fs::write(
        stem.with_extension("json"),
        serde_json::to_string(results)?.replace("{\"case\"", "\n{\"case\"") + "\n",
    )?)
}

/// Copies results to the documentation.
pub(super) fn publish(results: &Results) -> Result<()> {
    ensure!(
        !results.is_partial,
        "the results of {} are not those of a full run with --release",
        results.suite.name()
    );
    save(results, &Path::new(ROOT).join(PUBLISHED))?;
    for (page, text) in sections(results) {
        fs::write(
            Path::new(ROOT).join(page),
            with_section(page, results.suite, &text)?,
        )?;
    }
    Ok(())
}

/// Each page that shows the results, and its text.
fn sections(results: &Results) -> impl Iterator<Item = (&str, String)> {
    [("docs/BENCHMARKS.md", tables(results))]
        .into_iter()
        .chain(summary(results).map(|text| ("README.md", text)))
}

/// A page with this text between the two comments of a suite.
fn with_section(page: &str, suite: Suite, text: &str) -> Result<String> {
    let (begin, end) = (
        format!("<!-- simulations bench {} --publish -->", suite.name()),
        "<!-- end -->",
    );
    let old = fs::read_to_string(Path::new(ROOT).join(page))?;
    let parts = old
        .split_once(&begin)
        .and_then(|(before, rest)| Some((before, rest.split_once(end)?.1)));
    let (before, after) = parts.with_context(|| format!("{page} lacks {begin} or {end}"))?;
    Ok(format!("{before}{begin}\n\n{text}\n{end}{after}"))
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
        for results in &all {
            for (page, text) in sections(results) {
                let is_current = with_section(page, results.suite, &text).unwrap()
                    == fs::read_to_string(Path::new(ROOT).join(page)).unwrap();
                assert!(
                    is_current,
                    "{page} differs: run `simulations bench --publish --out {PUBLISHED}`"
                );
            }
        }
        assert!(GOALS.iter().all(|(case, name, _)| {
            all.iter()
                .any(|results| results.figure(case, name).is_some())
        }));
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
