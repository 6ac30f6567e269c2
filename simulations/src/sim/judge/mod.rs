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
mod pauses;
mod promises;
mod record;

/// The promises, in the order of their numbers.
pub(crate) const PROMISES: [&str; 8] = [
    "a new connection succeeds if an apiserver is usable",
    "a leader leaves a failed apiserver within 8 s, and keeps its lease",
    "a short fault, a stall of all etcds and the first 10 s of a shutdown cut nothing",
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
            promises::stale_watch_ends(record, connection, &mut verdict);
            promises::is_not_cut(record, connection, &mut verdict);
            promises::keeps_bytes(record, connection, &mut verdict);
            promises::goes_near(record, connection, &mut verdict);
            promises::returns(record, connection, &mut verdict);
        }
        promises::cost_is_flat(record, &mut verdict);
        verdict
    }

    /// Checks promise 4: clients fare no worse with prismesh than without, summed over several
    /// runs. They lose no more new connections, and spend no more time without their leases.
    ///
    /// That includes faults of prismesh itself. It holds on average over which apiserver fails,
    /// because the failure of the nearest one hits more of a node's clients. docs/reference/LIMITS.md
    /// has the exceptions.
    pub(crate) fn compare(&mut self, with: &Figures, without: &Figures) {
        let (failed, control) = (
            with.failed_outside_minority(),
            without.failed_outside_minority(),
        );
        self.check(4, !is_more(failed, control), || {
            format!("{failed} failed connections, and {control} without prismesh")
        });

        // The variance of a sum of independent losses is about the sum of their squares.
        let times = with.times_without_lease.iter();
        let times = times.chain(&without.times_without_lease);
        let variance: f64 = times.map(|ms| (*ms as f64 / 1e3).powi(2)).sum();
        let (seconds, control) = (
            with.seconds_without_lease(),
            without.seconds_without_lease(),
        );
        self.check(4, seconds <= control + tolerance(variance), || {
            format!("{seconds:.0} s without a lease, and {control:.0} s without prismesh")
        });

        // A client that recovers can lose its lease again, so more losses are no harm if they take
        // less time.
        let is_shorter = seconds < control;
        let (lost, control) = (with.lost_leases, without.lost_leases);
        self.check(4, is_shorter || !is_more(lost, control), || {
            format!("{lost} lost leases, and {control} without prismesh")
        });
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

/// Whether a count of random events exceeds another by more than chance. The variance of such a
/// Poisson count equals its mean.
fn is_more(count: usize, control: usize) -> bool {
    count as f64 > control as f64 + tolerance((count + control) as f64)
}

/// How far two results may differ by chance: two standard deviations.
fn tolerance(variance: f64) -> f64 {
    2.0 * variance.sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promise_4_counts_a_lease_that_stays_lost_by_its_time() {
        let losses = |(count, ms)| Figures {
            lost_leases: count,
            times_without_lease: vec![ms; count],
            ..Figures::default()
        };
        for (with, without, is_kept) in [
            ((146, 10_000), (48, 500_000), true),
            ((48, 500_000), (48, 10_000), false),
            ((146, 4_000), (48, 12_000), false),
            ((2, 100_000), (0, 0), true),
        ] {
            let mut verdict = Verdict::default();
            verdict.compare(&losses(with), &losses(without));
            assert_eq!(verdict.broken().count() == 0, is_kept, "{with:?}");
        }
    }
}
