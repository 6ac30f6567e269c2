//! `mutators`: checks that the invariants detect deliberate defects of agents.

use clap::Args;

use super::selection::{ScenarioArgs, find_mutator};
use super::{jobs, table};
use crate::sim::judge::mutators;
use crate::sim::play::node::mutation::Mutation;
use crate::sim::results::outcome::Outcome;

/// Seeds with which `--play` tries a mutator before it counts as undetected. Not every seed reveals
/// a defect, and any change of the agent can change which seeds do.
const MAX_SEEDS: u64 = 10;

#[derive(Debug, Args)]
pub struct MutatorsArgs {
    /// Run each mutator in the scenario that is known to reveal it, and fail if its invariant does
    /// not detect it.
    #[arg(long)]
    play: bool,
    /// Use only these mutators.
    #[arg(long, num_args = 1.., value_name = "NAME", value_parser = find_mutator)]
    only: Vec<&'static Mutation>,
    /// End a run after this time.
    #[arg(long, default_value_t = jobs::DEFAULT_TIMEOUT, value_name = "SECONDS")]
    timeout: u64,
}

impl MutatorsArgs {
    pub(super) fn execute(&self) -> anyhow::Result<bool> {
        let mut undetected = if self.only.is_empty() {
            mutators::ALL.iter().collect()
        } else {
            self.only.clone()
        };
        if !self.play {
            let row = |mutator: &Mutation| {
                [
                    mutator.name.to_owned(),
                    mutator.invariant.to_string(),
                    mutator.what.to_owned(),
                ]
            };
            table::print(
                ["mutator", "invariant", "defect"],
                undetected.into_iter().map(row),
            );
            return Ok(true);
        }
        for round in 0..MAX_SEEDS {
            let job = |mutator: &&'static Mutation| {
                let (scenario, seed) = (
                    Some(mutator.revealed_by.0.to_owned()),
                    mutator.revealed_by.1 + round,
                );
                ScenarioArgs {
                    scenario,
                    seed,
                    mutator: Some(*mutator),
                    ..ScenarioArgs::default()
                }
                .job()
            };
            let jobs: Vec<_> = undetected.iter().map(job).collect();
            let outcomes = jobs::run_all(&jobs, jobs::cores(), self.timeout)?;
            for (mutator, outcome) in std::mem::take(&mut undetected).into_iter().zip(outcomes) {
                if is_detected(mutator, &outcome) {
                    say!(
                        "{}: detected in {}, seed {}",
                        mutator.name,
                        outcome.scenario,
                        outcome.seed
                    );
                } else {
                    undetected.push(mutator);
                }
            }
        }
        for Mutation {
            name,
            invariant,
            revealed_by: (scenario, _),
            ..
        } in &undetected
        {
            say!(
                "{name}: NOT DETECTED by invariant {invariant} in {scenario}, with {MAX_SEEDS} seeds"
            );
        }
        Ok(undetected.is_empty())
    }
}

/// Whether the check that the mutator is meant for has failed. Failures of other checks do not
/// count.
fn is_detected(mutator: &Mutation, outcome: &Outcome) -> bool {
    match mutator.invariant {
        0 => outcome.other_failures().next().is_some(),
        number => outcome
            .violated()
            .any(|invariant| invariant.number == number),
    }
}
