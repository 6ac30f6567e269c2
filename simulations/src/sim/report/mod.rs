//! The result of a plan with and without prismesh, as text.

use std::fmt;

use crate::sim::judge::{Figures, PROMISES, Verdict};

pub(crate) mod page;

/// The combined results of all runs of one plan.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) with: Figures,
    pub(crate) without: Figures,
    pub(crate) verdict: Verdict,
    /// The numbers of the promises that this plan is known to break.
    pub(crate) known_failures: Vec<usize>,
}

impl Report {
    /// The broken promises that `known_failures` does not list, each with an example.
    pub(crate) fn new_failures(&self) -> impl Iterator<Item = (usize, &str)> {
        let broken = self.verdict.broken();
        broken.filter(|(promise, _)| !self.known_failures.contains(promise))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:26}  {:>16}  {:>16}",
            "", "with prismesh", "without prismesh"
        )?;
        let mut row = |name: &str, cell: fn(&Figures) -> String| {
            writeln!(
                f,
                "{name:26}  {:>16}  {:>16}",
                cell(&self.with),
                cell(&self.without)
            )
        };
        row("failed connections", |run| {
            format!("{} of {}", run.failed, run.connections)
        })?;
        row("lost leases", |run| run.lost_leases.to_string())?;
        row("cut watches", |run| run.cut_watches.to_string())?;
        row("  most of one client", |run| {
            run.most_cuts_of_a_client.to_string()
        })?;
        row("  most in one second", |run| {
            run.most_cuts_in_a_second.to_string()
        })?;
        row("open watches by apiserver", |run| {
            Vec::from_iter(run.open_watches.iter().map(usize::to_string)).join(", ")
        })?;
        row("longest silence of a watch", |run| {
            format!("{:.1} s", run.longest_silence as f64 / 1e3)
        })?;
        writeln!(f)?;
        for (number, promise) in (1..).zip(PROMISES) {
            let finding = self.verdict.0.get(&number).cloned().unwrap_or_default();
            let state = match finding.violations {
                _ if finding.checks == 0 => "untested",
                0 => "kept",
                _ if self.known_failures.contains(&number) => "known bug",
                _ => "BROKEN",
            };
            writeln!(f, "{state:9} {number}. {promise}")?;
            if let Some(example) = finding.example {
                writeln!(
                    f,
                    "{:13}in {} of {} cases; {example}",
                    "", finding.violations, finding.checks
                )?;
            }
        }
        self.write_notes(f)
    }
}

impl Report {
    /// Writes notes on client-visible failures that no broken promise accounts for.
    fn write_notes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_broken = |number| self.verdict.broken().any(|(promise, _)| promise == number);
        let (with, without) = (&self.with, &self.without);
        if with.lost_leases > 0 && !is_broken(2) {
            writeln!(
                f,
                "note: leases were lost in a situation to which promise 2 does not apply"
            )?;
        }
        if !self.verdict.0.contains_key(&4) {
            writeln!(
                f,
                "note: the run without prismesh got a load balancer that no fault names"
            )?;
        } else if !is_broken(4)
            && (with.failed > without.failed || with.lost_leases > without.lost_leases)
        {
            writeln!(
                f,
                "note: prismesh did worse, but that may be chance; use more --seeds"
            )?;
        }
        Ok(())
    }
}
