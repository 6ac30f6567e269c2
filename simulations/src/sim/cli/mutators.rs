//! `mutators`: checks that the invariants detect deliberate defects of agents.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;

use super::support::jobs::{self, Job};
use super::support::table::Table;
use crate::scenarios;
use crate::sim::judge::mutators;
use crate::sim::play::node::mutation::Mutation;
use crate::sim::results::outcome::Outcome;
use crate::sim::results::{self, MutationResult};
use crate::sim::scenario::Class;

/// Seeds with which `--play` tries a mutator before it counts as undetected.
const MAX_SEEDS: u64 = 10;

#[derive(Debug, Args)]
pub struct Mutators {
    /// Run each in the scenario that is known to reveal it, and fail if its invariant does not detect it.
    #[arg(long)]
    play: bool,
    /// Run each in all quick scenarios with the smallest clusters.
    #[arg(long)]
    all: bool,
    /// Use only these mutators.
    #[arg(long, num_args = 1.., value_name = "NAME")]
    only: Vec<String>,
    /// Write the results to this file as JSON, for `report`.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// End a run after this time.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u64,
}

impl Mutators {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        let wanted = self.wanted()?;
        if !self.play && !self.all {
            for it in wanted {
                say!("{:<20} {:>2}  {}", it.name, it.invariant, it.what);
            }
            return Ok(true);
        }
        let tries: Vec<(&Mutation, String, u64)> = wanted.iter().flat_map(|it| self.tries(it)).collect();
        let mut caught = self.run_all(&tries)?;
        if !self.all {
            self.try_further_seeds(&tries, &mut caught)?;
        }
        if let Some(path) = &self.json {
            results::write_json(path, &caught)?;
        }
        Ok(print(&wanted, &caught))
    }

    fn wanted(&self) -> anyhow::Result<Vec<&'static Mutation>> {
        if self.only.is_empty() {
            return Ok(mutators::ALL.iter().collect());
        }
        let known =
            |name: &String| mutators::find(name).with_context(|| format!("unknown mutator {name:?}; `mutators` lists them"));
        self.only.iter().map(known).collect()
    }

    fn tries<'s>(&self, it: &'s Mutation) -> Vec<(&'s Mutation, String, u64)> {
        if self.all {
            let quick = scenarios::ALL.iter().filter(|scenario| scenario.class == Class::Quick);
            return quick.map(|scenario| (it, scenario.name.to_owned(), 1)).collect();
        }
        vec![(it, it.revealed_by.0.to_owned(), it.revealed_by.1)]
    }

    /// Not every seed reveals a defect, and any change of the agent can change which ones do.
    fn try_further_seeds(&self, tries: &[(&Mutation, String, u64)], caught: &mut [MutationResult]) -> anyhow::Result<()> {
        for ((mutator, scenario, first), result) in tries.iter().zip(caught) {
            for seed in first + 1..first + MAX_SEEDS {
                if is_detected(result) {
                    break;
                }
                *result = self.run_all(&[(mutator, scenario.clone(), seed)])?.pop().context("a run has no result")?;
            }
        }
        Ok(())
    }

    fn run_all(&self, tries: &[(&Mutation, String, u64)]) -> anyhow::Result<Vec<MutationResult>> {
        let job = |(it, scenario, seed): &(&Mutation, String, u64)| {
            let mut words = vec![scenario.clone(), "--seed".into(), seed.to_string(), "--mutator".into(), it.name.into()];
            if self.all {
                words.push("--smallest".into());
            }
            Job { name: scenario.clone(), seed: *seed, arguments: words }
        };
        let jobs: Vec<Job> = tries.iter().map(job).collect();
        let mut caught = BTreeMap::new();
        jobs::run_all(&jobs, jobs::cores(), Duration::from_secs(self.timeout), |place, played| {
            caught.insert(place, found(tries[place].0, &played.outcome));
        })?;
        Ok(caught.into_values().collect())
    }
}

fn found(it: &Mutation, outcome: &Outcome) -> MutationResult {
    let broken = outcome.invariants.iter().filter(|report| report.broken > 0);
    MutationResult {
        scenario: outcome.scenario.clone(),
        mutator: it.name.to_owned(),
        invariant: it.invariant,
        caught_by: broken.map(|report| report.number).collect(),
        otherwise: !(outcome.failed_expectations.is_empty() && outcome.errors.is_empty() && outcome.leftovers.is_empty()),
    }
}

/// Whether the mutator's own invariant has detected it.
fn is_detected(result: &MutationResult) -> bool {
    match result.invariant {
        0 => result.otherwise,
        invariant => result.caught_by.contains(&invariant),
    }
}

/// Prints which invariants detected what. Returns whether each mutator was detected by its own invariant.
fn print(wanted: &[&Mutation], caught: &[MutationResult]) -> bool {
    let mut table = Table::new(&["mutator", "invariant", "detected by it", "by others only", "undetected"]);
    let mut all = true;
    for it in wanted {
        let of = || caught.iter().filter(|caught| caught.mutator == it.name);
        let aimed = of().filter(|caught| is_detected(caught)).count();
        let nothing = of().filter(|caught| caught.caught_by.is_empty() && !caught.otherwise).count();
        let others = of().count() - aimed - nothing;
        all &= aimed > 0;
        table.row(vec![it.name.into(), it.invariant.to_string(), aimed.to_string(), others.to_string(), nothing.to_string()]);
    }
    for line in table.lines() {
        say!("{line}");
    }
    all
}
