//! Shared by several subcommands.

pub(crate) mod baselines;
pub(crate) mod jobs;
pub(crate) mod selection;
pub(crate) mod table;

/// The share of failures in many runs.
pub(crate) fn chance(failed: usize, runs: usize) -> String {
    if failed > 0 {
        return format!("{failed} failed");
    }
    let Some(max) = crate::sim::results::failure_bound(runs) else { return "none failed".to_owned() };
    format!("none failed, so at most {max:.1}% of such runs fail, with 95% confidence (3/n)")
}
