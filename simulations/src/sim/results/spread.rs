//! How a figure is distributed over runs, and whether more of it is worse.

use lab::stats::quantile;
use serde::{Deserialize, Serialize};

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
}
