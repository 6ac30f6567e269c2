//! `growth`: costs and convergence times of clusters of several sizes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;

use crate::sim::cli::support::jobs::{self, Job};
use crate::sim::cli::support::table::Table;
use crate::sim::measure::growth::{Figures, GrowthScenario, point};
use crate::sim::measure::limits;
use crate::sim::plan::file;
use crate::sim::results::outcome::{Outcome, PROGRAM};
use crate::sim::results::{Point, Results};

/// Sizes that are measured in minutes.
const SIZES: [usize; 3] = [5, 50, 200];
/// Default of `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2 * 3_600);
/// Size of the smallest cluster that all measurements need.
const MIN_NODES: usize = 5;

#[derive(Debug, Args)]
pub struct Growth {
    /// Cluster sizes [default: 5 50 200].
    #[arg(long, num_args = 1.., value_name = "N")]
    nodes: Vec<usize>,
    /// Seed of all random draws.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write the figures to this results file, which may exist; figures of other sizes stay in it.
    #[arg(long, value_name = "FILE")]
    into: Option<PathBuf>,
    /// End a run after this time.
    #[arg(long, default_value_t = DEFAULT_TIMEOUT.as_secs(), value_name = "SECONDS")]
    timeout: u64,
    /// Number of parallel runs. More than one makes each slower, and speed is one of the figures.
    #[arg(long, default_value_t = 1, value_name = "N")]
    jobs: usize,
}

impl Growth {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        self.into.as_deref().map(Results::to_change).transpose()?;
        let (points, whole) = measure(&self.sizes()?, self.seed, self.jobs, Duration::from_secs(self.timeout))?;
        let kept = print(&points, self.seed);
        if let Some(path) = &self.into {
            Results::change(path, |results| merge(&mut results.growth, points))?;
            say!("written to {}", path.display());
        }
        Ok(whole && kept)
    }

    fn sizes(&self) -> anyhow::Result<Vec<usize>> {
        let mut sizes = if self.nodes.is_empty() { SIZES.into() } else { self.nodes.clone() };
        sizes.sort_unstable();
        sizes.dedup();
        anyhow::ensure!(sizes.iter().all(|size| *size >= MIN_NODES), "a cluster needs at least {MIN_NODES} nodes");
        Ok(sizes)
    }
}

/// Replaces points of the same sizes.
fn merge(points: &mut Vec<Point>, new: Vec<Point>) {
    points.retain(|point| new.iter().all(|other| other.nodes != point.nodes));
    points.extend(new);
    points.sort_by_key(|point| point.nodes);
}

/// The figures of clusters of these sizes, and whether all runs passed.
fn measure(sizes: &[usize], seed: u64, at_once: usize, timeout: Duration) -> anyhow::Result<(Vec<Point>, bool)> {
    let mut dir =
        tempfile::Builder::new().prefix("prismesh-growth-").tempdir().context("cannot create a directory for the plans")?;
    let tries: Vec<(usize, GrowthScenario)> =
        sizes.iter().flat_map(|nodes| GrowthScenario::of(*nodes).iter().map(move |scenario| (*nodes, *scenario))).collect();
    let jobs: Vec<Job> =
        tries.iter().map(|(nodes, scenario)| job(dir.path(), *nodes, *scenario, seed)).collect::<anyhow::Result<_>>()?;
    let (mut figures, mut whole) = (BTreeMap::<usize, Vec<Figures>>::new(), true);
    jobs::run_all(&jobs, at_once, timeout, |place, played| {
        let (nodes, scenario) = tries[place];
        whole &= played.outcome.passed();
        say!("{} at {nodes} nodes took {:.0} s", scenario.name(), played.seconds);
        print_failures(nodes, scenario, &played.outcome);
        figures.entry(nodes).or_default().push(played.outcome.figures);
    })?;
    // The command that repeats a failed run needs its file.
    dir.disable_cleanup(!whole);
    let points = figures.into_iter().map(|(nodes, runs)| Point { nodes, figures: point(&runs) });
    Ok((points.collect(), whole))
}

fn job(dir: &Path, nodes: usize, scenario: GrowthScenario, seed: u64) -> anyhow::Result<Job> {
    let path = dir.join(format!("{}-{nodes}.yaml", scenario.name()));
    std::fs::write(&path, file::to_yaml(&scenario.plan(nodes))?).context("cannot write a plan")?;
    let words = ["--seed", &seed.to_string(), "--measure", "growth", "--cluster", &path.to_string_lossy()];
    Ok(Job { name: scenario.name().to_owned(), seed, arguments: words.map(str::to_owned).into() })
}

fn print_failures(nodes: usize, scenario: GrowthScenario, outcome: &Outcome) {
    if !outcome.passed() {
        say!("FAILED: {} at {nodes} nodes, seed {}", scenario.name(), outcome.seed);
        for failure in outcome.failures() {
            say!("  {failure}");
        }
        say!("  repeat: {}", outcome.command());
    }
}

/// Prints the figures and those that exceed their limit. Returns whether all binding limits are met.
fn print(points: &[Point], seed: u64) -> bool {
    for line in table(points).lines() {
        say!("{line}");
    }
    let mut kept = true;
    for point in points {
        for (figure, value, limit) in limits::exceeded(point) {
            let (sign, what) = if limit.is_binding() { (">", "LIMIT EXCEEDED") } else { ("<", "slow on this machine") };
            say!("{what}: {} at {} nodes: {value:.2} {sign} {:.2}", words(figure), point.nodes, limit.bound);
            kept &= !limit.is_binding();
        }
    }
    if !kept {
        let sizes: Vec<String> = points.iter().map(|point| point.nodes.to_string()).collect();
        say!("  repeat: {PROGRAM} growth --seed {seed} --nodes {}", sizes.join(" "));
    }
    kept
}

fn words(figure: &str) -> String {
    limits::words(figure).map_or_else(|| figure.to_owned(), |named| format!("{}, {}", named.words, named.unit))
}

/// One row per figure and one column per size, with limits.
fn table(points: &[Point]) -> Table {
    let sizes: Vec<String> = points.iter().map(|point| format!("{} nodes", point.nodes)).collect();
    let head: Vec<&str> = std::iter::once("").chain(sizes.iter().map(String::as_str)).collect();
    let mut table = Table::new(&head);
    for name in limits::ordered(points) {
        let cell = |point: &Point| {
            let value = point.figures.get(name)?;
            let limit = limits::limit(name, point.nodes);
            let beside = limit.map(|limit| format!(" (at {} {:.2})", if limit.at_least { "least" } else { "most" }, limit.bound));
            Some(format!("{value:.2}{}", beside.unwrap_or_default()))
        };
        let cells = points.iter().map(|point| cell(point).unwrap_or_else(|| "-".to_owned()));
        table.row(std::iter::once(words(name)).chain(cells).collect());
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_sorted_and_unique_and_not_too_small() {
        let growth = |nodes: &[usize]| Growth { nodes: nodes.into(), seed: 1, into: None, timeout: 1, jobs: 1 };
        assert_eq!(growth(&[50, 5, 50]).sizes().unwrap(), [5, 50]);
        assert_eq!(growth(&[]).sizes().unwrap(), SIZES);
        assert!(growth(&[4]).sizes().is_err());
    }

    #[test]
    fn figures_of_other_sizes_stay() {
        let point = |nodes, value| Point { nodes, figures: [("a_s".to_owned(), value)].into() };
        let mut points = vec![point(50, 1.0), point(500, 1.0)];
        merge(&mut points, vec![point(500, 2.0), point(5, 2.0)]);
        let all: Vec<(usize, f64)> = points.iter().map(|point| (point.nodes, point.figures["a_s"])).collect();
        assert_eq!(all, [(5, 2.0), (50, 1.0), (500, 2.0)]);
    }

    #[test]
    fn a_missing_figure_is_a_dash() {
        let one = Point { nodes: 5, figures: [("a_s".to_owned(), 1.0)].into() };
        let two = Point { nodes: 50, figures: [("b_s".to_owned(), 2.0)].into() };
        assert_eq!(table(&[one, two]).lines(), ["     5 nodes  50 nodes", "a_s     1.00         -", "b_s        -      2.00"]);
    }

    #[test]
    fn an_exceeded_limit_fails_and_a_slow_machine_does_not() {
        let point = |name: &str, value| [Point { nodes: 50, figures: [(name.to_owned(), value)].into() }];
        assert!(print(&point("draining_known_last_s", 1.5), 1));
        assert!(!print(&point("draining_known_last_s", 1.6), 1));
        assert!(print(&point("speed_times", 0.1), 1));
    }
}
