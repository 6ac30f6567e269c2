//! `calibrate`: the same faults in the model and on real sockets.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;

use crate::sim::cli::support::jobs::{self, Job};
use crate::sim::cli::support::table::Table;
use crate::sim::measure::calibration::{NOT_COMPARED, Row, real};
use crate::sim::plan::file;
use crate::sim::results::{CalibrationRow, Results};

/// Maximum duration of one row in the model.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
pub struct Calibrate {
    /// Add the figures to this results file, which may exist.
    #[arg(long, value_name = "FILE")]
    into: Option<PathBuf>,
}

impl Calibrate {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        self.into.as_deref().map(Results::to_change).transpose()?;
        let rows = calibrate()?;
        if let Some(path) = &self.into {
            Results::change(path, |results| results.calibration = rows)?;
        }
        Ok(true)
    }
}

/// Runs the fault table on real sockets and in the model, and prints both results.
fn calibrate() -> anyhow::Result<Vec<CalibrationRow>> {
    let dir = tempfile::tempdir().context("cannot create a directory for the plans")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut rows = Vec::new();
    for (number, row) in Row::ALL.into_iter().enumerate() {
        let path = dir.path().join(format!("{number}.yaml"));
        std::fs::write(&path, file::to_yaml(&row.plan())?).context("cannot write a plan")?;
        let words = ["--measure", "calibration", "--cluster", &path.to_string_lossy()].map(str::to_owned);
        let job = Job { name: row.name().to_owned(), seed: 1, arguments: words.into() };
        let model = jobs::play(&job, TIMEOUT)?.outcome.figures;
        let real = runtime.block_on(real(row)).with_context(|| format!("{}, on real sockets", row.name()))?;
        rows.push(CalibrationRow { row: row.name().to_owned(), real, model });
    }
    for line in table(&rows).lines() {
        say!("{line}");
    }
    say!("{NOT_COMPARED}");
    Ok(rows)
}

fn table(rows: &[CalibrationRow]) -> Table {
    let mut table = Table::new(&["", "real", "model", "model / real"]);
    for row in rows {
        table.row(vec![row.row.clone(), String::new(), String::new(), String::new()]);
        let names: BTreeMap<&String, ()> = row.real.keys().chain(row.model.keys()).map(|name| (name, ())).collect();
        for name in names.into_keys() {
            let (real, model) = (row.real.get(name), row.model.get(name));
            let text = |value: Option<&f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.2}"));
            let ratio = row.ratio(name);
            table.row(vec![format!("  {name}"), text(real), text(model), text(ratio.as_ref())]);
        }
    }
    table
}
