//! The samples of one suite, as they are stored in JSON, and their table.

use std::collections::BTreeMap;
use std::fs::{self, read_to_string};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lab::process::shell;
use lab::procfs::machine_cpu;
use lab::stats::quantile;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::balancer::Balancer;
use super::{Suite, progress};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Results {
    date: String,
    machine: String,
    pub(super) rounds: u8,
    /// The percentage of all cores that the machine used during the fault in which it was busiest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) busiest: Option<f64>,
    /// The name and the version of each balancer, prismesh first.
    balancers: Vec<(String, String)>,
    figures: Vec<Figure>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Figure {
    /// The workload or fault.
    case: String,
    /// What was measured, with its unit.
    name: String,
    /// For each balancer the value of each round.
    samples: BTreeMap<String, Vec<f64>>,
}

impl Results {
    pub(super) fn new(balancers: &[Balancer]) -> Result<Results> {
        let processors = read_to_string("/proc/cpuinfo")?;
        let model = processors
            .lines()
            .find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
        let release = read_to_string("/proc/sys/kernel/osrelease")?;
        Ok(Results {
            date: shell("date -I")?.trim().to_owned(),
            machine: format!(
                "{} cores ({}), Linux {}",
                std::thread::available_parallelism()?,
                model.unwrap_or(std::env::consts::ARCH),
                release.trim().split('-').next().unwrap_or_default()
            ),
            balancers: balancers
                .iter()
                .map(|balancer| (balancer.name.clone(), balancer.version.clone()))
                .collect(),
            ..Results::default()
        })
    }

    /// Notes how busy the machine has been since `began`, when its CPU time was `cpu`.
    pub(super) fn note_busy(&mut self, began: Instant, cpu: Duration) -> Result<()> {
        let cores = std::thread::available_parallelism()?.get() as f64;
        let used = machine_cpu()?.saturating_sub(cpu);
        let busy = (100.0 * used.div_duration_f64(began.elapsed()) / cores).round();
        progress(&format!("    the machine was {busy}% busy"));
        self.busiest = Some(self.busiest.unwrap_or_default().max(busy));
        Ok(())
    }

    /// Adds one round of one balancer.
    pub(super) fn add(
        &mut self,
        case: &str,
        balancer: &Balancer,
        figures: impl IntoIterator<Item = (&'static str, f64)>,
    ) {
        for (name, value) in figures {
            let is_same = |figure: &&mut Figure| figure.case == case && figure.name == name;
            let figure = match self.figures.iter_mut().find(is_same) {
                Some(figure) => figure,
                None => self.figures.push_mut(Figure {
                    case: case.to_owned(),
                    name: name.to_owned(),
                    samples: BTreeMap::new(),
                }),
            };
            let samples = figure.samples.entry(balancer.name.clone()).or_default();
            samples.push((value * 1e4).round() / 1e4);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.figures.is_empty()
    }

    pub(super) fn save(&self, suite: Suite, dir: &Path) -> Result<()> {
        let stem = dir.join(suite.name());
        fs::write(stem.with_extension("md"), self.report(suite))?;
        // One line for each figure.
        let json = serde_json::to_string(self)?.replace("{\"case\"", "\n{\"case\"");
        Ok(fs::write(stem.with_extension("json"), json + "\n")?)
    }

    /// The conditions and all figures, as Markdown.
    pub(super) fn report(&self, suite: Suite) -> String {
        let corner = match suite {
            Suite::Failover | Suite::Burst => {
                "sum of all rounds; for times and cores, median (range)"
            }
            Suite::Overload => "sum of all rounds (range); for times and cores, median (range)",
            _ => "median (range)",
        };
        let sums_counts = matches!(suite, Suite::Failover | Suite::Burst | Suite::Overload);
        let names = || self.balancers.iter().map(|(name, _)| name);
        let mut rows = vec![
            [corner.to_owned()]
                .into_iter()
                .chain(names().cloned())
                .collect(),
        ];
        for figures in self
            .figures
            .chunk_by(|figure, next| figure.case == next.case)
        {
            rows.push(vec![format!("**{}**", figures[0].case)]);
            for figure in figures {
                let is_count = sums_counts
                    && ![", s", ", cores"]
                        .iter()
                        .any(|unit| figure.name.ends_with(unit));
                let cells = names().map(|name| match figure.samples.get(name) {
                    Some(samples) if is_count && suite == Suite::Overload => {
                        with_range(samples.iter().sum(), samples)
                    }
                    Some(samples) if is_count => number(samples.iter().sum()),
                    Some(samples) => spread(samples.clone()),
                    None => String::new(),
                });
                rows.push([figure.name.clone()].into_iter().chain(cells).collect());
            }
        }
        format!("{}\n\n{}", self.conditions(), markdown(rows))
    }

    /// The date, the machine and the versions of the run.
    fn conditions(&self) -> String {
        let versions: Vec<_> = self
            .balancers
            .iter()
            .filter(|(_, version)| !version.is_empty())
            .map(|(name, version)| format!("{name} {version}"))
            .collect();
        let (date, machine, rounds) = (&self.date, &self.machine, self.rounds);
        let mut text = format!(
            "{date}, {machine}. Rounds: {rounds}.\n{}.",
            versions.join(", ")
        );
        if let Some(busy) = self.busiest {
            text += &format!("\nDuring each fault, the machine was at most {busy}% busy.");
        }
        text
    }
}

fn spread(mut samples: Vec<f64>) -> String {
    samples.sort_by(f64::total_cmp);
    with_range(quantile(&samples, 0.5).unwrap_or_default(), &samples)
}

/// Leaves out a range that is only `value`.
fn with_range(value: f64, samples: &[f64]) -> String {
    let ends = [f64::min, f64::max].map(|pick| samples.iter().copied().reduce(pick));
    let [min, max] = ends.map(|end| number(end.unwrap_or_default()));
    let value = number(value);
    if min == value && max == value {
        value
    } else {
        format!("{value} ({min} to {max})")
    }
}

/// A whole number as it is; any other with about three digits.
fn number(value: f64) -> String {
    let limits = [100.0, 10.0, 1.0].iter();
    let decimals = limits.filter(|limit| value.abs() < **limit).count();
    let decimals = if value.fract() == 0.0 { 0 } else { decimals };
    format!("{value:.decimals$}")
}

/// The first row has the titles. Columns are padded, so that the table can be read in a terminal too.
fn markdown(mut rows: Vec<Vec<String>>) -> String {
    let width = |column| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells
            .map(|cell: &String| cell.chars().count())
            .fold(1, usize::max)
    };
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    rows.insert(1, widths.iter().map(|width| "-".repeat(*width)).collect());
    let mut text = String::new();
    for row in &rows {
        for (cell, width) in row.iter().zip(&widths) {
            text += &format!("| {cell:width$} ");
        }
        text += "|\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::ROOT;
    use super::*;

    /// The highest CPU use that a published run may have, in percent of all cores. Above it,
    /// processes wait for the CPU, which distorts the results.
    const MAX_BUSY: f64 = 85.0;

    #[test]
    fn published_runs_are_dated_and_were_not_starved() -> Result<()> {
        let reference = Path::new(ROOT).join("docs/reference");
        let page = read_to_string(reference.join("BENCHMARKS.md"))?;
        for file in fs::read_dir(reference.join("benchmarks"))? {
            let file = file?;
            let results: Results = serde_json::from_str(&read_to_string(file.path())?)?;
            let link = format!("(benchmarks/{})", file.file_name().display());
            let busy = match results.busiest {
                Some(busy) => format!("{busy}%"),
                None => "-".to_owned(),
            };
            let (date, machine, rounds) = (&results.date, &results.machine, results.rounds);
            let cells = format!("| {date} | {machine} | {rounds} | {busy} |");
            let is_its_row = |line: &str| line.contains(&link) && line.ends_with(&cells);
            assert!(page.lines().any(is_its_row), "{link} needs {cells}");
            for (name, version) in &results.balancers {
                assert!(page.contains(version), "the page lacks {name} {version}");
            }
            assert!(results.busiest.unwrap_or(0.0) <= MAX_BUSY, "{link}: {busy}");
        }
        Ok(())
    }

    #[test]
    fn counts_are_summed_and_times_have_a_median_and_a_range() {
        let figure = |name: &str| Figure {
            case: "a fault".to_owned(),
            name: name.to_owned(),
            samples: [("prismesh".to_owned(), vec![4.0, 0.0, 1.5])].into(),
        };
        let results = Results {
            balancers: vec![("prismesh".to_owned(), String::new())],
            figures: vec![figure("leaders lost"), figure("silence, s")],
            ..Results::default()
        };
        for (suite, count) in [
            (Suite::Failover, "5.50"),
            (Suite::Overload, "5.50 (0 to 4)"),
        ] {
            let report = results.report(suite);
            let cells: Vec<_> = report
                .lines()
                .filter_map(|line| line.split('|').nth(2))
                .map(str::trim)
                .collect();
            assert_eq!(cells[3..], [count, "1.50 (0 to 4)"], "{report}");
        }
    }
}
