//! Results of runs, as `sweep` writes them and `compare` and `report` read them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::sim::play::run::Forwarder;
use outcome::Outcome;

pub(crate) mod baseline;
pub(crate) mod compare;
pub(crate) mod convergence;
pub(crate) mod figures;
pub(crate) mod format;
pub(crate) mod outcome;
pub(crate) mod spread;
pub(crate) mod timelines;
pub(crate) mod waits;

/// The results of a sweep, or of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Results {
    /// Hashes can be compared only between equal builds.
    pub(crate) build: Build,
    /// In the order of scenarios and then of seeds.
    pub(crate) outcomes: Vec<Outcome>,
    /// Real duration of each run in seconds, by [`Results::key`]. Never compared.
    pub(crate) wall_s: BTreeMap<String, f64>,
    /// The same scenarios and seeds without prismesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) baselines: Vec<Outcome>,
    /// Costs and convergence times by cluster size.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) growth: Vec<Point>,
    /// Which invariants detected which mutator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) matrix: Vec<MutationResult>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) calibration: Vec<CalibrationRow>,
}

/// Figures of a cluster of one size.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) nodes: usize,
    /// The end of a name is the unit.
    pub(crate) figures: BTreeMap<String, f64>,
}

/// What detected one mutator in one scenario.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MutationResult {
    pub(crate) scenario: String,
    pub(crate) mutator: String,
    /// The invariant that must detect it.
    pub(crate) invariant: u8,
    /// The violated invariants.
    pub(crate) caught_by: BTreeSet<u8>,
    /// An expectation failed, an agent logged an error, or something was left over.
    pub(crate) otherwise: bool,
}

/// One fault, on real sockets and in the model.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CalibrationRow {
    pub(crate) row: String,
    /// Figures on real sockets. The end of a name is the unit.
    pub(crate) real: BTreeMap<String, f64>,
    pub(crate) model: BTreeMap<String, f64>,
}

/// Smaller figures are shown as 0 and have no ratio.
const NOTHING: f64 = 0.005;

impl CalibrationRow {
    /// The model's figure divided by the real one.
    pub(crate) fn ratio(&self, figure: &str) -> Option<f64> {
        let (real, model) = (self.real.get(figure)?, self.model.get(figure)?);
        (*real >= NOTHING && *model >= NOTHING).then(|| model / real)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Build {
    pub(crate) version: String,
    /// `release` or `dev`.
    pub(crate) profile: String,
    /// Architecture and operating system.
    pub(crate) machine: String,
}

impl Build {
    pub(crate) fn this() -> Build {
        Build {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            profile: if cfg!(debug_assertions) { "dev" } else { "release" }.to_owned(),
            machine: format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS),
        }
    }
}

impl Results {
    /// Results of this build with these runs. Those without prismesh become baselines.
    pub(crate) fn of(runs: Vec<Outcome>, wall_s: BTreeMap<String, f64>) -> Results {
        let (outcomes, baselines) = runs.into_iter().partition(|run: &Outcome| run.by == Forwarder::Prismesh);
        Results {
            build: Build::this(),
            outcomes,
            wall_s,
            baselines,
            growth: Vec::new(),
            matrix: Vec::new(),
            calibration: Vec::new(),
        }
    }

    /// The only run of a file of `run --json`.
    pub(crate) fn only(self) -> Option<Outcome> {
        self.outcomes.into_iter().chain(self.baselines).next()
    }

    pub(crate) fn key(outcome: &Outcome) -> String {
        format!("{}/{}", outcome.scenario, outcome.seed)
    }

    /// Changes a results file, or creates it.
    ///
    /// # Errors
    /// The file contains no results, contains results of another build, or cannot be written.
    pub(crate) fn change(path: &Path, change: impl FnOnce(&mut Results)) -> anyhow::Result<()> {
        let mut results = Results::to_change(path)?;
        change(&mut results);
        write_json(path, &results)
    }

    /// The results that [`Results::change`] would change. Check this before long measurements.
    ///
    /// # Errors
    /// The file contains no results, contains results of another build, or its directory is missing.
    pub(crate) fn to_change(path: &Path) -> anyhow::Result<Results> {
        if !path.exists() {
            let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
            anyhow::ensure!(dir.is_dir(), "{}: the directory {} does not exist", path.display(), dir.display());
            return Ok(Results::of(Vec::new(), BTreeMap::new()));
        }
        let results = Results::read(path)?;
        let (there, here) = (&results.build, Build::this());
        anyhow::ensure!(*there == here, "{}: contains results of {there:?}; this build is {here:?}", path.display());
        Ok(results)
    }

    pub(crate) fn read(path: &Path) -> anyhow::Result<Results> {
        read_json(path)
    }
}

/// If none of so many runs failed, at most this percentage of all such runs fails, with 95% confidence (rule of three). [`None`] if
/// the runs are too few to show anything.
pub(crate) fn failure_bound(runs: usize) -> Option<f64> {
    (runs > 3).then(|| 300.0 / runs as f64)
}

/// Reads a JSON file. Errors contain the line.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&bytes).map_err(|error| anyhow::anyhow!("{}:{}: {error}", path.display(), error.line()))
}

/// Writes a JSON file atomically. Devices and pipes are written to, not replaced.
pub(crate) fn write_json<T: Serialize>(path: &Path, value: &T) -> anyhow::Result<()> {
    let what = || format!("cannot write {}", path.display());
    let mut bytes = serde_json::to_vec(value)?;
    bytes.push(b'\n');
    if path.metadata().is_ok_and(|there| !there.is_file()) {
        return std::fs::write(path, bytes).with_context(what);
    }
    let aside = path.with_extension("part");
    std::fs::write(&aside, bytes).with_context(what)?;
    std::fs::rename(&aside, path).with_context(what)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn a_pipe_is_written_to_and_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let fifo = directory.path().join("fifo");
        mknodat(CWD, &fifo, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        let reader = std::thread::spawn({
            let fifo = fifo.clone();
            move || std::fs::read_to_string(fifo).unwrap()
        });
        write_json(&fifo, &7).unwrap();
        assert_eq!(reader.join().unwrap(), "7\n");
        assert!(!fifo.metadata().unwrap().is_file());
    }
}
