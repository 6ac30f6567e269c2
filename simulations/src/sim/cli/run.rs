//! `run`: one run of one scenario.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum as _};
use tokio::time::Instant;

use super::support::baselines;
use super::support::jobs::{self, Job};
use super::support::selection::{ScenarioArgs, SelectedScenario, quoted};
use crate::sim::measure::{calibration, growth, priors};
use crate::sim::play::error_capture;
use crate::sim::play::run::{self, Forwarder, Options};
use crate::sim::results::outcome::{Outcome, Peaks};
use crate::sim::results::{self, Results, format};
use lab::process;

/// Maximum duration of a baseline.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Number of violations that are shown per invariant.
const MAX_VIOLATIONS: usize = 5;

#[derive(Debug, Args)]
pub struct Run {
    #[command(flatten)]
    selection: ScenarioArgs,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Show the agents' logs that match this `tracing` filter.
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Write each node's event log to this directory, for `replay`.
    #[arg(long, value_name = "DIR")]
    record: Option<PathBuf>,
    /// Add figures of a measurement.
    #[arg(long, value_enum, value_name = "WHAT")]
    measure: Option<Measure>,
    /// What forwards the clients' traffic. With anything but prismesh, violations do not fail the run.
    #[arg(long = "forwarder", value_name = "FORWARDER", value_enum, default_value_t = Forwarder::Prismesh)]
    by: Forwarder,
    /// Repeat the run with the load balancer alone, and with a model of KubePrism's published rules, in place of prismesh.
    #[arg(long)]
    baselines: bool,
    /// End the run after this time, as failed.
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// End when standard input closes, because the parent process has ended.
    #[arg(long, hide = true)]
    child: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Measure {
    /// Convergence times, costs, memory and speed.
    Growth,
    /// How fast a new node finds near endpoints.
    Priors,
    /// Figures that can be compared with real sockets.
    Calibration,
}

impl Run {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        if self.child {
            process::exit_with_stdin();
        }
        let selected = self.selection.select()?;
        if let Some(dir) = &self.record {
            std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        if let Some(seconds) = self.timeout {
            self.end_after(Duration::from_secs(seconds), selected.scenario.name);
        }
        let begun = Instant::now();
        let outcome = Outcome { again: self.command(), by: self.by, ..self.play(&selected)? };
        let took = begun.elapsed().as_secs_f64();
        print(&outcome, took);
        let passed = outcome.passed() || self.by != Forwarder::Prismesh;
        if !passed {
            print_failure(&outcome);
        }
        let mut results = Results::of(vec![outcome.clone()], [(Results::key(&outcome), took)].into());
        if self.baselines {
            let job = Job { name: outcome.scenario.clone(), seed: self.selection.seed, arguments: self.selection.arguments() };
            results.baselines.extend(baselines::play(&[job], jobs::cores(), TIMEOUT)?);
            baselines::print(&[outcome], &results.baselines);
        }
        if let Some(path) = &self.json {
            results::write_json(path, &results)?;
        }
        Ok(passed)
    }

    fn play(&self, selected: &SelectedScenario) -> anyhow::Result<Outcome> {
        let (begun, memory) = (Instant::now(), memory("VmRSS"));
        let options = Options {
            log: self.log.clone(),
            record: self.record.clone(),
            mutation: self.selection.mutator,
            by: self.by,
            ..Options::default()
        };
        let result = run::run(&selected.plan, self.selection.seed, &options);
        let took = begun.elapsed().as_secs_f64();
        let result = match result {
            Ok(result) => result,
            Err(error) => {
                let heard = error_capture::captured();
                // Without a panic or an error, the plan is invalid.
                anyhow::ensure!(!heard.is_empty(), self.selection.located(error, selected.scenario.name));
                return Ok(Outcome::without_result(selected.scenario.name, self.selection.seed, heard));
            }
        };
        let max = self::memory("VmHWM");
        let mut outcome = selected.judge(&result);
        match self.measure {
            Some(Measure::Growth) => {
                outcome.figures.extend(growth::figures(&result));
                let speed = result.ended as f64 / 1e3 / took;
                let each = (max - memory) / result.names.len().max(1) as f64;
                let costs = [("memory_kB_per_node", each), ("memory_MB", max / 1e3), ("wall_s", took), ("speed_times", speed)];
                outcome.figures.extend(costs.map(|(name, value)| (name.to_owned(), value)));
            }
            Some(Measure::Priors) => outcome.figures = priors::figures(&result),
            Some(Measure::Calibration) => outcome.figures = calibration::figures(&result),
            None => {}
        }
        Ok(outcome)
    }

    /// The arguments that repeat this run.
    fn command(&self) -> String {
        let mut words = self.selection.arguments();
        let named = |value: Option<clap::builder::PossibleValue>| value.map(|it| it.get_name().to_owned());
        if self.by != Forwarder::Prismesh {
            words.extend(named(self.by.to_possible_value()).into_iter().flat_map(|by| ["--forwarder".to_owned(), by]));
        }
        if let Some(what) = self.measure {
            words.extend(named(what.to_possible_value()).into_iter().flat_map(|what| ["--measure".to_owned(), what]));
        }
        format!("run {}", quoted(&words))
    }

    /// Ends this process after this time, in a thread of its own, because an agent in an endless loop blocks the simulation.
    fn end_after(&self, timeout: Duration, name: &str) {
        let without_result = Outcome::without_result(name, self.selection.seed, vec![jobs::timed_out(timeout)]);
        let (outcome, json) = (Outcome { again: self.command(), by: self.by, ..without_result }, self.json.clone());
        std::thread::spawn(move || {
            std::thread::sleep(timeout);
            print_failure(&outcome);
            if let Some(path) = json {
                let _ = results::write_json(&path, &Results::of(vec![outcome], BTreeMap::new()));
            }
            std::process::exit(1);
        });
    }
}

/// A value of `/proc/self/status`, in kB; 0 if it is missing.
fn memory(line: &str) -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let value = status.lines().find_map(|text| text.strip_prefix(line)?.strip_prefix(':'));
    value.and_then(|value| value.trim().trim_end_matches("kB").trim().parse().ok()).unwrap_or(0.0)
}

fn print(outcome: &Outcome, took: f64) {
    let times = outcome.virtual_ms as f64 / 1e3 / took;
    say!(
        "{}, seed {}: {} nodes, {} virtual s in {took:.2} s ({} times as fast), hash {}",
        outcome.scenario,
        outcome.seed,
        outcome.nodes,
        outcome.virtual_ms / 1000,
        format::number(times),
        outcome.hash
    );
    for (name, figure) in &outcome.figures {
        say!("  {name} {figure:.1}");
    }
    for zone in outcome.failed_connections() {
        say!("  connections failed in {zone}");
    }
    let Peaks { queued_events, connections, datagrams } = outcome.peaks;
    say!("  peaks: {queued_events} queued events, {connections} open connections, {datagrams} datagrams in one socket");
    for report in &outcome.invariants {
        let how = match (report.evaluated, report.broken) {
            (0, 0) => "not exercised".to_owned(),
            (evaluated, 0) => format!("{evaluated} checks without violation"),
            (evaluated, broken) => format!("VIOLATED {broken} of {evaluated} times"),
        };
        say!("  {:>2} {:<25} {how}", report.number, report.name);
        for broken in report.first.iter().take(MAX_VIOLATIONS) {
            say!("       at {} ms: {}", broken.at, broken.what);
        }
    }
    for (what, list) in
        [("expectation", &outcome.failed_expectations), ("error", &outcome.errors), ("left over", &outcome.leftovers)]
    {
        for item in list.iter().take(2 * MAX_VIOLATIONS) {
            say!("  {what}: {item}");
        }
    }
}

fn print_failure(outcome: &Outcome) {
    say!("FAILED: {}, seed {}", outcome.scenario, outcome.seed);
    for failure in outcome.failures() {
        say!("  {failure}");
    }
    say!("repeat:  {}", outcome.command());
}
