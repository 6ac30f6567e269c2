//! What is kept of a run: its figures and failures, the baseline of many runs, and the HTML page.

use std::path::Path;

use anyhow::Context as _;
use serde::de::DeserializeOwned;

pub(crate) mod baseline;
mod convergence;
mod figures;
pub(crate) mod outcome;
pub(crate) mod page;

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&bytes).with_context(|| path.display().to_string())
}
