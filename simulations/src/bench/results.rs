//! The samples of one suite, as they are stored in JSON.

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::Path;

use anyhow::{Context, Result};
use lab::stats::quantile;
use serde::{Deserialize, Serialize};

use super::balancer::{Balancer, output};
use super::{Options, Suite};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) suite: Suite,
    pub(super) date: String,
    pub(super) machine: String,
    pub(super) rounds: usize,
    /// See [`Options::is_partial`].
    pub(super) is_partial: bool,
    /// The percentage of all cores that the machine used during the fault in which it was busiest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) busiest: Option<f64>,
    /// The name and the version of each, prismesh first.
    pub(super) balancers: Vec<(String, String)>,
    /// A sentence for each peer that is missing.
    pub(super) skipped: Vec<String>,
    pub(super) figures: Vec<Figure>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Figure {
    /// The workload or fault.
    pub(super) case: String,
    /// What was measured, with its unit.
    pub(super) name: String,
    /// For each balancer the value of each round.
    pub(super) samples: BTreeMap<String, Vec<f64>>,
}

impl Results {
    pub(super) fn new(
        suite: Suite,
        options: &Options,
        balancers: &[Balancer],
        skipped: &[String],
    ) -> Result<Results> {
        let processors = read_to_string("/proc/cpuinfo")?;
        let model = processors
            .lines()
            .find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1));
        let (cores, model) = (
            std::thread::available_parallelism()?,
            model.unwrap_or(std::env::consts::ARCH),
        );
        let release = read_to_string("/proc/sys/kernel/osrelease")?;
        Ok(Results {
            suite,
            date: output("date".as_ref(), &["-I"])?,
            machine: format!(
                "{cores} cores ({model}), Linux {}",
                release.trim().split('-').next().unwrap_or_default()
            ),
            rounds: options.rounds(),
            is_partial: options.is_partial(),
            busiest: None,
            balancers: balancers
                .iter()
                .map(|balancer| (balancer.name.clone(), balancer.version.clone()))
                .collect(),
            skipped: skipped.to_vec(),
            figures: Vec::new(),
        })
    }

    pub(super) fn load(dir: &Path, suite: Suite) -> Result<Results> {
        let path = dir.join(format!("{}.json", suite.name()));
        let read = || anyhow::Ok(serde_json::from_str(&read_to_string(&path)?)?);
        read().with_context(|| format!("cannot read the results in {}", path.display()))
    }

    /// Adds one round of one balancer. Figures without a value are left out.
    pub(super) fn add<'n>(
        &mut self,
        case: &str,
        balancer: &str,
        figures: impl IntoIterator<Item = (&'n str, Option<f64>)>,
    ) {
        for (name, value) in figures {
            let Some(value) = value else { continue };
            let index = self
                .figures
                .iter()
                .position(|figure| figure.case == case && figure.name == name)
                .unwrap_or_else(|| {
                    let next = self
                        .figures
                        .iter()
                        .rposition(|figure| figure.case == case)
                        .map_or(self.figures.len(), |last| last + 1);
                    self.figures.insert(
                        next,
                        Figure {
                            case: case.to_owned(),
                            name: name.to_owned(),
                            samples: BTreeMap::new(),
                        },
                    );
                    next
                });
            self.figures[index]
                .samples
                .entry(balancer.to_owned())
                .or_default()
                .push((value * 1e4).round() / 1e4);
        }
    }

    /// For each figure, adds one with the difference from the balancer `base` in the same round.
    pub(super) fn add_differences(&mut self, base: &str, prefix: &str) {
        for Figure {
            case,
            name,
            mut samples,
        } in self.figures.clone()
        {
            let (bases, name) = (
                samples.remove(base).unwrap_or_default(),
                format!("{prefix} {name}"),
            );
            for (balancer, values) in samples {
                self.add(
                    &case,
                    &balancer,
                    values
                        .iter()
                        .zip(&bases)
                        .map(|(value, base)| (name.as_str(), Some(value - base))),
                );
            }
        }
    }

    pub(super) fn figure(&self, case: &str, name: &str) -> Option<&Figure> {
        self.figures
            .iter()
            .find(|figure| figure.case == case && figure.name == name)
    }

    /// The workloads or faults that were measured.
    pub(super) fn cases(&self) -> impl Iterator<Item = &[Figure]> {
        self.figures.chunk_by(|one, next| one.case == next.case)
    }

    /// The balancers that were measured.
    pub(super) fn names(&self) -> Vec<&str> {
        let all = self.balancers.iter().map(|(name, _)| name.as_str());
        all.filter(|name| {
            self.figures
                .iter()
                .any(|figure| figure.samples.contains_key(*name))
        })
        .collect()
    }
}

/// How a figure is distributed over the rounds.
pub(super) struct Spread {
    pub(super) min: f64,
    pub(super) p50: f64,
    pub(super) max: f64,
}

impl Figure {
    /// The sum of both figures in each round.
    pub(super) fn plus(mut self, other: &Figure) -> Figure {
        for (values, others) in self.samples.values_mut().zip(other.samples.values()) {
            for (value, other) in values.iter_mut().zip(others) {
                *value += other;
            }
        }
        self
    }

    pub(super) fn spread(&self, balancer: &str) -> Option<Spread> {
        let mut sorted: Vec<f64> = self
            .samples
            .get(balancer)?
            .iter()
            .copied()
            .filter(|value| value.is_finite())
            .collect();
        sorted.sort_by(f64::total_cmp);
        Some(Spread {
            min: *sorted.first()?,
            p50: quantile(&sorted, 0.5)?,
            max: *sorted.last()?,
        })
    }
}

/// A whole number as it is; any other with about three digits.
pub(super) fn number(value: f64) -> String {
    let decimals = if value.fract() == 0.0 {
        0
    } else {
        [100.0, 10.0, 1.0]
            .iter()
            .filter(|limit| value.abs() < **limit)
            .count()
    };
    format!("{value:.decimals$}")
}
