//! The result of a plan with and without prismesh, as text.

use std::fmt;

use lab::span::Span;

use self::timeline::Timeline;
use crate::sim::judge::{Figures, Histogram, PROMISES, Verdict};

pub(crate) mod page;
pub(crate) mod timeline;

/// The combined results of all runs of one plan.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) with: Figures,
    pub(crate) without: Figures,
    pub(crate) verdict: Verdict,
    /// The runs of the last seed, with and without prismesh.
    pub(crate) timelines: [Timeline; 2],
    /// The numbers of the promises that this plan is known to break.
    pub(crate) known_failures: Vec<usize>,
}

impl Report {
    /// The broken promises that `known_failures` does not list, each with an example.
    pub(crate) fn new_failures(&self) -> impl Iterator<Item = (usize, &str)> {
        let broken = self.verdict.broken();
        broken.filter(|(promise, _)| !self.known_failures.contains(promise))
    }

    /// Each row has a name, the figure with prismesh, and that without.
    fn table(&self) -> Vec<[String; 3]> {
        let mut rows = Vec::new();
        let mut row = |name: &str, cell: fn(&Figures) -> String| {
            rows.push([name.to_owned(), cell(&self.with), cell(&self.without)]);
        };
        row("failed connections", |run| {
            format!("{} of {}", run.failed, run.connections)
        });
        if self.with.failed_in_minority + self.without.failed_in_minority > 0 {
            row("  in a minority of etcd", |run| {
                run.failed_in_minority.to_string()
            });
        }
        row("lost leases", |run| run.lost_leases.to_string());
        row("  of kubelets (NotReady)", |run| {
            run.lost_node_leases.to_string()
        });
        row("seconds without a lease", |run| {
            format!("{:.0}", run.seconds_without_lease())
        });
        row("cut watches", |run| run.cut_watches.to_string());
        row("  most of one client", |run| {
            run.most_cuts_of_a_client.to_string()
        });
        row("  most in one second", |run| {
            run.most_cuts_in_a_second.to_string()
        });
        row("open watches by apiserver", |run| {
            let counts: Vec<String> = run.open_watches.iter().map(usize::to_string).collect();
            counts.join(", ")
        });
        row("longest silence of a watch", |run| {
            format!("{:.1} s", run.longest_silence as f64 / 1e3)
        });
        row("new request: median, p99", |run| {
            percentiles(&run.request_latency)
        });
        row("lease renewal: median, p99", |run| {
            percentiles(&run.renewal_latency)
        });
        rows
    }
}

fn percentiles(latency: &Histogram) -> String {
    match (latency.percentile(50), latency.percentile(99)) {
        (Some(median), Some(p99)) => format!("{median} ms, {p99} ms"),
        _ => "-".to_owned(),
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let titles = ["", "with prismesh", "without prismesh"].map(str::to_owned);
        for [name, with, without] in [titles].into_iter().chain(self.table()) {
            writeln!(f, "{name:26}  {with:>16}  {without:>16}")?;
        }
        writeln!(f)?;
        self.write_promises(f)
    }
}

impl Report {
    fn write_promises(&self, f: &mut dyn fmt::Write) -> fmt::Result {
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

    /// Writes notes on client-visible failures that no broken promise accounts for.
    fn write_notes(&self, f: &mut dyn fmt::Write) -> fmt::Result {
        let is_broken = |number| self.verdict.broken().any(|(promise, _)| promise == number);
        let (with, without) = (&self.with, &self.without);
        for minority in &self.timelines[0].minorities {
            let (from, to) = (Span(minority.from), Span(minority.to));
            writeln!(f, "note: from {from} to {to}, {minority}")?;
        }
        if with.failed_in_minority > 0 {
            writeln!(
                f,
                "note: promise 4 does not count the connections that failed in a minority of etcd"
            )?;
        }
        if with.lost_leases > 0 && !is_broken(2) {
            writeln!(
                f,
                "note: leases were lost in a situation to which promise 2 does not apply"
            )?;
        }
        if !self.verdict.0.contains_key(&4) {
            writeln!(
                f,
                "note: the cluster has no `balancer`, so the run without prismesh got one that never fails"
            )?;
        } else if !is_broken(4)
            && (with.failed_outside_minority() > without.failed_outside_minority()
                || with.seconds_without_lease() > without.seconds_without_lease())
        {
            writeln!(
                f,
                "note: prismesh did worse, but that may be chance; use more --seeds"
            )?;
        }
        Ok(())
    }
}
