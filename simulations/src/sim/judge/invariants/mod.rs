//! Properties that must hold in each run.
//!
//! Invariants read the history of the world and what was observed from outside. Of an agent they
//! read only what its engine publishes: routings, health changes and its probe interval.

use serde::{Deserialize, Serialize};

use crate::sim::model::state::Ms;
use crate::sim::play::run::RunResult;

mod agreement;
mod balance;
mod budgets;
mod conditions;
mod connections;
mod delivery;
mod direct;
mod gossip;
mod leases;
mod locality;
mod moves;
mod ranking;
mod resets;
mod stability;
mod trust;

/// Number of violations that are described.
const MAX_DETAILS: usize = 20;

pub(crate) fn judge(result: &RunResult) -> Vec<InvariantTally> {
    let mut all = Vec::with_capacity(22);
    all.extend(connections::judge(result));
    all.push(trust::judge(result));
    all.extend(resets::judge(result));
    all.push(agreement::judge(result));
    all.push(locality::judge(result));
    all.extend(stability::judge(result));
    all.extend(balance::judge(result));
    all.push(budgets::judge(result));
    all.push(leases::judge(result));
    all.push(direct::judge(result));
    all.extend(gossip::judge(result));
    all.push(delivery::judge(result));
    all.extend(ranking::judge(result));
    all.extend(moves::judge(result));
    all
}

/// What the checks of one invariant found in a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct InvariantTally {
    pub(crate) number: u8,
    pub(crate) name: String,
    /// Number of checks in which the invariant could have been violated. 0 means "not exercised".
    pub(crate) evaluated: u64,
    /// Number of violations.
    pub(crate) broken: u64,
    /// The first [`MAX_DETAILS`] violations.
    pub(crate) first: Vec<Violation>,
}

impl InvariantTally {
    fn new(number: u8, name: &str) -> InvariantTally {
        InvariantTally {
            number,
            name: name.to_owned(),
            evaluated: 0,
            broken: 0,
            first: Vec::new(),
        }
    }

    /// Counts a check in which the invariant could have been violated.
    fn check(&mut self) {
        self.evaluated += 1;
    }

    fn violation(&mut self, at: Ms, what: impl FnOnce() -> String) {
        self.broken += 1;
        if self.first.len() < MAX_DETAILS {
            self.first.push(Violation { at, what: what() });
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Violation {
    pub(crate) at: Ms,
    pub(crate) what: String,
}
