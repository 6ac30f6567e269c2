//! Checks the eight promises against the modelled world and its clients.
//!
//! The judge imports nothing from prismesh, so it cannot copy the policy. Its times are those of
//! the promises and of client-go. If a promise does not apply, because no agent could have known
//! better, only the comparison with the run without prismesh counts (promise 4).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) use figures::{Figures, Histogram};
pub(crate) use record::Record;

mod figures;
mod promises;
mod record;

/// The promises, in the order of their numbers.
pub(crate) const PROMISES: [&str; 8] = [
    "a new connection succeeds if an apiserver is usable",
    "a leader leaves a failed apiserver within 8 s, and keeps its lease",
    "a short fault, a shutdown and a stall of all etcds cut nothing",
    "clients do no worse than without prismesh",
    "no byte is lost, and none goes to a server outside the cluster",
    "connections go to near apiservers, and return there after a fault",
    "a node learns the control plane from one seed, and remembers it",
    "a node's cost for an apiserver has a flat ceiling",
];

/// The results by the number of their promise. A promise that was not exercised is missing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Verdict(pub(crate) BTreeMap<usize, PromiseResult>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PromiseResult {
    pub(crate) checks: usize,
    pub(crate) violations: usize,
    /// Describes one violation.
    pub(crate) example: Option<String>,
}

impl Verdict {
    /// Checks all promises except number 4, which needs a run without prismesh for comparison.
    pub(crate) fn of(record: &Record<'_>) -> Verdict {
        let mut verdict = Verdict::default();
        for connection in &record.log.connections {
            promises::connects(record, connection, &mut verdict);
            promises::leader_fails_over(record, connection, &mut verdict);
            promises::is_not_cut(record, connection, &mut verdict);
            promises::keeps_bytes(record, connection, &mut verdict);
            promises::goes_near(record, connection, &mut verdict);
            promises::returns(record, connection, &mut verdict);
        }
        promises::cost_is_flat(record, &mut verdict);
        verdict
    }

    /// Checks promise 4: clients fare no worse with prismesh than without, summed over several
    /// runs.
    pub(crate) fn compare(&mut self, with: &Figures, without: &Figures) {
        for (harm, with, without) in [
            (
                "failed connections",
                with.failed_outside_minority(),
                without.failed_outside_minority(),
            ),
            ("lost leases", with.lost_leases, without.lost_leases),
        ] {
            // Tolerate random noise: two standard deviations of the difference of two Poisson
            // counts.
            let noise = 2.0 * ((with + without) as f64).sqrt();
            self.check(4, with as f64 <= without as f64 + noise, || {
                format!("{with} {harm}, and {without} without prismesh")
            });
        }
    }

    fn check(&mut self, promise: usize, is_kept: bool, describe: impl FnOnce() -> String) {
        let finding = self.0.entry(promise).or_default();
        finding.checks += 1;
        if !is_kept {
            finding.violations += 1;
            finding.example.get_or_insert_with(describe);
        }
    }

    /// Adds the findings of the run with this seed.
    pub(crate) fn add(&mut self, seed: u64, other: Verdict) {
        for (promise, more) in other.0 {
            let finding = self.0.entry(promise).or_default();
            finding.checks += more.checks;
            finding.violations += more.violations;
            if finding.example.is_none() {
                finding.example = more.example.map(|text| format!("seed {seed}: {text}"));
            }
        }
    }

    /// The numbers of the broken promises, each with an example.
    pub(crate) fn broken(&self) -> impl Iterator<Item = (usize, &str)> {
        let all = self.0.iter();
        all.filter_map(|(promise, finding)| Some((*promise, finding.example.as_deref()?)))
    }
}
