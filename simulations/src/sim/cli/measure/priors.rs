//! `priors`: how much the round trips reported by other nodes help a node that has just joined.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;

use crate::sim::cli::support::jobs::{self, Job};
use crate::sim::cli::support::table::Table;
use crate::sim::judge::mutators::WITHOUT_PRIORS;
use crate::sim::measure::growth::Figures;
use crate::sim::measure::priors::{self, plan};
use crate::sim::plan::file;
use crate::sim::results::format::number;
use crate::sim::results::spread::{Spread, more_is_worse, spreads};

#[derive(Debug, Args)]
pub struct Priors {
    /// Number of seeds. Each is run with and without priors.
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// End a run after this time.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    timeout: u64,
}

impl Priors {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        let dir = tempfile::tempdir().context("cannot create a directory for the plan")?;
        let path = dir.path().join("newcomer.yaml");
        std::fs::write(&path, file::to_yaml(&plan())?).context("cannot write the plan")?;
        let tries: Vec<(bool, u64)> = (1..=self.seeds).flat_map(|seed| [(true, seed), (false, seed)]).collect();
        let jobs: Vec<Job> = tries
            .iter()
            .map(|(with_priors, seed)| {
                let words = ["--seed", &seed.to_string(), "--measure", "priors", "--cluster", &path.to_string_lossy()];
                let mut arguments: Vec<String> = words.map(str::to_owned).into();
                if !with_priors {
                    arguments.extend(["--mutator".to_owned(), WITHOUT_PRIORS.name.to_owned()]);
                }
                Job { name: "newcomer".to_owned(), seed: *seed, arguments }
            })
            .collect();
        let (mut with_priors, mut without, mut is_complete) = (Vec::new(), Vec::new(), true);
        jobs::run_all(&jobs, jobs::cores(), Duration::from_secs(self.timeout), |place, played| {
            // Invariants may be violated: half of the runs use a mutator.
            is_complete &= played.outcome.virtual_ms > 0;
            let runs = if tries[place].0 { &mut with_priors } else { &mut without };
            runs.push(played.outcome.figures);
        })?;
        for line in table(&with_priors, &without).lines() {
            say!("{line}");
        }
        if self.seeds < priors::MIN_SEEDS {
            say!("too few seeds to decide; use at least {}", priors::MIN_SEEDS);
        }
        Ok(is_complete)
    }
}

/// Median, minimum and maximum over seeds, one row per figure.
fn table(with_priors: &[Figures], without: &[Figures]) -> Table {
    let mut table = Table::new(&["", "with priors", "without", "effect"]);
    let (with_priors, without) = (spreads(with_priors), spreads(without));
    for (name, with_priors) in &with_priors {
        let Some(without) = without.get(name) else { continue };
        let range = |spread: &Spread| format!("{} ({} to {})", number(spread.p50), number(spread.min), number(spread.max));
        table.row(vec![(*name).to_owned(), range(with_priors), range(without), effect(name, with_priors, without).to_owned()]);
    }
    table
}

/// The effect of priors on one figure. It counts if the medians differ by more than the interquartile ranges.
fn effect(name: &str, with_priors: &Spread, without: &Spread) -> &'static str {
    if (with_priors.runs.min(without.runs) as u64) < priors::MIN_SEEDS {
        return "too few seeds";
    }
    let apart = with_priors.p50 - without.p50;
    if apart.abs() <= with_priors.middle().max(without.middle()).max(1e-9) {
        return "none";
    }
    match (more_is_worse(name), apart < 0.0) {
        (false, _) => "different",
        (true, true) => "better",
        (true, false) => "worse",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priors_have_an_effect_only_beyond_the_spread_of_seeds() {
        let of = |values: &[f64]| Spread::of(values.iter().copied()).unwrap();
        let (fast, slow) = (of(&[1.0, 2.0, 3.0, 2.0, 2.0]), of(&[10.0, 11.0, 12.0, 11.0, 11.0]));
        assert_eq!(effect("near_after_ms", &fast, &slow), "better");
        assert_eq!(effect("near_after_ms", &slow, &fast), "worse");
        assert_eq!(effect("near_after_ms", &of(&[1.0, 5.0, 9.0, 15.0, 20.0]), &slow), "none");
        assert_eq!(effect("share", &fast, &slow), "different");
        assert_eq!(effect("near_after_ms", &of(&[1.0, 2.0]), &slow), "too few seeds");
    }
}
