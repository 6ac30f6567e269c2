//! How a figure is distributed over runs, and whether more of it is worse.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::outcome::Outcome;
use crate::sim::judge::queries::quantile;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spread {
    /// Number of runs that have the figure.
    pub(crate) runs: usize,
    pub(crate) min: f64,
    pub(crate) p25: f64,
    pub(crate) p50: f64,
    pub(crate) p75: f64,
    /// The maximum if there are fewer than 100 runs.
    pub(crate) p99: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// [`None`] if there are no values.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let mut sorted: Vec<f64> = values.into_iter().filter(|value| value.is_finite()).collect();
        sorted.sort_by(f64::total_cmp);
        let at = |share| quantile(&sorted, share);
        Some(Spread {
            runs: sorted.len(),
            min: at(0.0)?,
            p25: at(0.25)?,
            p50: at(0.5)?,
            p75: at(0.75)?,
            p99: at(0.99)?,
            max: at(1.0)?,
        })
    }

    /// The interquartile range.
    pub(crate) fn middle(&self) -> f64 {
        self.p75 - self.p25
    }
}

pub(crate) fn figures<'r>(runs: impl IntoIterator<Item = &'r Outcome>) -> BTreeMap<&'r str, Spread> {
    spreads(runs.into_iter().map(|outcome| &outcome.figures))
}

pub(crate) fn spreads<'r>(all: impl IntoIterator<Item = &'r BTreeMap<String, f64>>) -> BTreeMap<&'r str, Spread> {
    let mut values: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    for (name, figure) in all.into_iter().flatten() {
        values.entry(name).or_default().push(*figure);
    }
    values.into_iter().filter_map(|(name, values)| Some((name, Spread::of(values)?))).collect()
}

/// Whether a higher value is worse. It is neither for figures that only count activity, such as `connections`.
pub(crate) fn more_is_worse(figure: &str) -> bool {
    let costs = ["_failed", "_ms", "_kB", "_kB_per_node_s", "_MB_per_node", "_per_s", "_per_endpoint_s", "_s"];
    costs.iter().any(|cost| figure.ends_with(cost))
}

/// Differences up to this size are ignored: for times a few ms of scheduling, for shares and rates the rounding.
pub(crate) fn grain(figure: &str) -> f64 {
    match figure {
        _ if figure.ends_with("_ms") => 5.0,
        _ if figure.contains("_kB_") => 0.1,
        _ if figure.ends_with("_s") || figure.ends_with("_failed") => 1.0,
        _ => 0.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_runs_are_minimum_median_and_maximum() {
        let spread = Spread::of([3.0, 1.0, 2.0]).unwrap();
        assert_eq!((spread.runs, spread.min, spread.p50, spread.p99, spread.max), (3, 1.0, 2.0, 3.0, 3.0));
        assert_eq!(spread.middle(), 2.0);
        assert_eq!(Spread::of([]), None);
    }

    #[test]
    fn a_run_that_lacks_a_figure_does_not_count_for_it() {
        let of = |pairs: &[(&str, f64)]| pairs.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
        let all = [of(&[("a_ms", 1.0), ("b", 2.0)]), of(&[("a_ms", 3.0)])];
        let spreads = spreads(&all);
        assert_eq!((spreads["a_ms"].runs, spreads["b"].runs), (2, 1));
    }

    #[test]
    fn higher_figures_are_worse_except_for_connections() {
        for worse in
            ["first_byte_p99_ms", "connections_failed", "gossip_kB_per_node_s", "engine_steps_per_s", "lease_age_oldest_s"]
        {
            assert!(more_is_worse(worse), "{worse}");
        }
        assert!(!more_is_worse("connections"));
    }
}
