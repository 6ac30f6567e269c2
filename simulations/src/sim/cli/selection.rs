//! Selects what to run: a scenario with a seed, or a plan from a file.

use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;

use super::jobs::Job;
use crate::scenarios;
use crate::sim::judge::mutators;
use crate::sim::plan::{Plan, file, matches_name};
use crate::sim::play::node::mutation::Mutation;
use crate::sim::results::outcome::Outcome;
use crate::sim::scenario::Scenario;

pub(super) const UNKNOWN_FIGURE: &str = "the run has no such figure";

#[derive(Clone, Debug, Default, Args)]
pub(super) struct ScenarioArgs {
    /// Name of the scenario; `list` shows them all.
    #[arg(required_unless_present = "cluster")]
    pub(super) scenario: Option<String>,
    /// Seed of all random draws.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Use the smallest cluster that the scenario permits.
    #[arg(long)]
    pub(super) smallest: bool,
    /// Use the plan of this YAML file. With a scenario, its expectations are still checked.
    #[arg(long, value_name = "FILE")]
    pub(super) cluster: Option<PathBuf>,
    /// Apply this mutator to all agents; `mutators` shows them all.
    #[arg(long, value_name = "NAME", value_parser = find_mutator)]
    pub(super) mutator: Option<&'static Mutation>,
    /// Fail unless a figure is in this range, such as connections_failed<=0. May be repeated.
    #[arg(long, value_name = "FIGURE<=NUMBER")]
    pub(super) expect: Vec<FigureBound>,
}

impl ScenarioArgs {
    /// Finds the scenario, and draws its plan or reads the file.
    pub(super) fn select(&self) -> anyhow::Result<(Scenario, Plan)> {
        let scenario = match &self.scenario {
            Some(name) => *find(name)?,
            None => Scenario {
                description: "A cluster from a file.",
                ..Scenario::QUICK
            },
        };
        let plan = match &self.cluster {
            Some(path) => file::plan(path)?,
            None => scenario.draw(self.seed, self.smallest),
        };
        Ok((scenario, plan))
    }

    /// The name of the scenario, or else of the file.
    pub(super) fn name(&self) -> String {
        let stem = || {
            Some(
                self.cluster
                    .as_ref()?
                    .file_stem()?
                    .to_string_lossy()
                    .into_owned(),
            )
        };
        self.scenario.clone().or_else(stem).unwrap_or_default()
    }

    /// Adds the position in the file to the error of a run.
    pub(super) fn located(&self, error: anyhow::Error) -> anyhow::Error {
        file::placed(error, self.cluster.as_deref()).context(format!("{} cannot run", self.name()))
    }

    pub(super) fn job(&self) -> Job {
        let mut job = Job {
            scenario: self.name(),
            seed: self.seed,
            arguments: self.scenario.iter().cloned().collect(),
        };
        job = job.with(["--seed", &self.seed.to_string()]);
        if self.smallest {
            job = job.with(["--smallest"]);
        }
        if let Some(path) = &self.cluster {
            job = job.with(["--cluster", &path.to_string_lossy()]);
        }
        if let Some(mutator) = self.mutator {
            job = job.with(["--mutator", mutator.name]);
        }
        self.expect
            .iter()
            .fold(job, |job, bound| job.with(["--expect", &bound.to_string()]))
    }
}

pub(super) fn find_mutator(name: &str) -> Result<&'static Mutation, String> {
    mutators::find(name).ok_or_else(|| "unknown mutator; `mutators` shows them all".to_owned())
}

fn find(name: &str) -> anyhow::Result<&'static Scenario> {
    let found = scenarios::all().find(|scenario| scenario.name == name);
    found.ok_or_else(|| anyhow::anyhow!("unknown scenario {name:?}; `list` shows them all"))
}

/// The scenarios with this name. A `*` at its end matches any rest.
pub(super) fn matching(pattern: &str) -> anyhow::Result<Vec<&'static Scenario>> {
    let found: Vec<_> = scenarios::all()
        .filter(|scenario| matches_name(pattern, scenario.name))
        .collect();
    anyhow::ensure!(
        !found.is_empty(),
        "no scenario matches {pattern:?}; `list` shows them all"
    );
    Ok(found)
}

/// A value of `--expect`.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FigureBound {
    figure: String,
    at_most: bool,
    bound: f64,
}

impl FromStr for FigureBound {
    type Err = String;

    fn from_str(text: &str) -> Result<FigureBound, String> {
        let wrong =
            || format!("{text:?} does not have the form connections_failed<=0 or connections>=100");
        let split = text.split_once("<=").map(|halves| (halves, true));
        let ((figure, bound), at_most) = split
            .or_else(|| Some((text.split_once(">=")?, false)))
            .ok_or_else(wrong)?;
        let bound = bound.trim().parse().map_err(|_| wrong())?;
        Ok(FigureBound {
            figure: figure.trim().to_owned(),
            at_most,
            bound,
        })
    }
}

impl std::fmt::Display for FigureBound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}{}{}",
            self.figure,
            if self.at_most { "<=" } else { ">=" },
            self.bound
        )
    }
}

impl FigureBound {
    pub(super) fn violation(&self, outcome: &Outcome) -> Option<String> {
        let Some(figure) = outcome.figures.get(&self.figure) else {
            return Some(format!("expected {self}, but {UNKNOWN_FIGURE}"));
        };
        let is_met = if self.at_most {
            *figure <= self.bound
        } else {
            *figure >= self.bound
        };
        (!is_met).then(|| format!("expected {self}, but it is {figure}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::cli::jobs::command_line;

    #[test]
    fn a_bound_is_printed_as_it_was_given() {
        for text in ["connections_failed<=0", "connections>=100.5"] {
            assert_eq!(text.parse::<FigureBound>().unwrap().to_string(), text);
        }
        assert!("connections".parse::<FigureBound>().is_err());
        assert!("connections<=few".parse::<FigureBound>().is_err());
    }

    #[test]
    fn words_are_quoted_for_a_shell() {
        let words = ["--expect", "connections_failed<=0", "my cluster's.yaml"].map(str::to_owned);
        assert!(
            command_line(&words)
                .ends_with(r" run --expect 'connections_failed<=0' 'my cluster'\''s.yaml'")
        );
    }
}
