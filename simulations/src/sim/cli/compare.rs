//! `compare`: results of two revisions or configurations with the same scenarios and seeds.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;

use super::support::table::Table;
use crate::sim::results::Results;
use crate::sim::results::compare::{Difference, Direction, compare};
use crate::sim::results::format::count;

#[derive(Debug, Args)]
pub struct Compare {
    /// Results before the change: results.json of `sweep --out`, or a file of `run --json`.
    #[arg(value_name = "RESULTS_A")]
    before: PathBuf,
    /// Results after the change.
    #[arg(value_name = "RESULTS_B")]
    after: PathBuf,
    /// Show only what got worse.
    #[arg(long)]
    worse: bool,
}

impl Compare {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        let (before, after) = (Results::read(&self.before)?, Results::read(&self.after)?);
        for (path, results) in [(&self.before, &before), (&self.after, &after)] {
            let build = &results.build;
            say!("{}: prismesh {}, {}, {}", path.display(), build.version, build.profile, build.machine);
        }
        let compared =
            compare(&before, &after).with_context(|| format!("{} and {}", self.before.display(), self.after.display()))?;
        for missing in &compared.missing {
            say!("{missing}");
        }
        let shown: Vec<&Difference> =
            compared.differences.iter().filter(|difference| !self.worse || difference.direction == Direction::Worse).collect();
        if !shown.is_empty() {
            let mut table = Table::new(&["scenario", "what", "was", "is", ""]);
            for difference in shown {
                let (from, to) = difference.from_to.clone();
                table.row(vec![
                    difference.scenario.clone(),
                    difference.what.clone(),
                    from,
                    to,
                    difference.direction.word().to_owned(),
                ]);
            }
            for line in table.lines() {
                say!("{line}");
            }
        }
        let of = |direction| compared.differences.iter().filter(|difference| difference.direction == direction).count();
        say!(
            "{} on both sides; differences beyond the spread over seeds: {} worse, {} better, {} neutral",
            count(compared.runs, "run"),
            of(Direction::Worse),
            of(Direction::Better),
            of(Direction::Neither)
        );
        Ok(!compared.worse())
    }
}
