//! The verdict on one run. A child process passes it to its parent as JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::figures;
use crate::sim::judge::expectations::Expectations;
use crate::sim::judge::invariants::{self, InvariantTally};
use crate::sim::model::state::Ms;
use crate::sim::play::run::RunResult;
use crate::sim::scenario::Scenario;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) scenario: String,
    pub(crate) seed: u64,
    /// The shell command that repeats the run.
    pub(crate) command: String,
    pub(crate) invariants: Vec<InvariantTally>,
    pub(crate) failed_expectations: Vec<String>,
    /// Logged errors and panics that the scenario does not expect.
    pub(crate) errors: Vec<String>,
    /// What was still open after all programs had stopped.
    pub(crate) leftovers: Vec<String>,
    /// A name ends in the figure's unit.
    pub(crate) figures: BTreeMap<String, f64>,
    /// Median and 99th percentile of the wait for the first byte. A failed connection counts as
    /// `Ms::MAX`, so that fast failures do not improve them.
    pub(crate) wait_quantiles: [Option<Ms>; 2],
}

impl Outcome {
    /// Judges a run. The caller fills in the fields that name the run.
    pub(crate) fn of(scenario: &Scenario, result: &RunResult) -> Outcome {
        let is_unexpected =
            |logged: &&String| !scenario.errors.iter().any(|error| logged.contains(error));
        let expectations = Expectations::of(result);
        (scenario.expect)(&expectations);
        Outcome {
            invariants: invariants::judge(result),
            failed_expectations: expectations.failures.take(),
            errors: result
                .errors
                .iter()
                .filter(is_unexpected)
                .cloned()
                .collect(),
            leftovers: result.leftovers.clone(),
            figures: figures::of(result)
                .chain(expectations.figures.take())
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            wait_quantiles: figures::wait_quantiles(result),
            ..Outcome::default()
        }
    }

    pub(crate) fn passed(&self) -> bool {
        self.broken_kinds().is_empty()
    }

    pub(crate) fn violated(&self) -> impl Iterator<Item = &InvariantTally> {
        self.invariants.iter().filter(|tally| tally.broken > 0)
    }

    /// Failures other than violated invariants, by kind. No list is empty.
    pub(crate) fn other_failures(&self) -> impl Iterator<Item = (&str, &Vec<String>)> {
        let all = [
            ("expectation", &self.failed_expectations),
            ("error", &self.errors),
            ("left over", &self.leftovers),
        ];
        all.into_iter().filter(|(_, list)| !list.is_empty())
    }

    /// The kinds of failures, such as `invariant 4`.
    pub(crate) fn broken_kinds(&self) -> Vec<String> {
        let invariants = self
            .violated()
            .map(|tally| format!("invariant {}", tally.number));
        invariants
            .chain(self.other_failures().map(|(kind, _)| kind.to_owned()))
            .collect()
    }

    /// The first failure of each kind, in words.
    pub(crate) fn failures(&self) -> Vec<String> {
        let invariants = self.violated().map(
            |InvariantTally {
                 number,
                 name,
                 broken,
                 first,
                 ..
             }| {
                format!(
                    "at {} ms: invariant {number}, {name}: {} ({broken} in all)",
                    first[0].at, first[0].what
                )
            },
        );
        let others = self
            .other_failures()
            .map(|(kind, list)| format!("{kind}: {} ({} in all)", list[0], list.len()));
        invariants.chain(others).collect()
    }
}
