//! `shrink`: searches for the smallest plan with the same failure.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;

use super::jobs;
use super::jobs::command_line;
use super::selection::{ScenarioArgs, UNKNOWN_FIGURE};
use crate::sim::plan::{Plan, file};
use crate::sim::results::outcome::Outcome;

/// Number of characters in which two errors must agree to be the same failure.
const COMPARED_LENGTH: usize = 60;

#[derive(Debug, Args)]
pub struct ShrinkArgs {
    #[command(flatten)]
    selection: ScenarioArgs,
    /// Number of the invariant that must stay violated [default: the first failure]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(1..))]
    invariant: Option<u8>,
    /// Maximum number of runs.
    #[arg(long, default_value = "200", value_name = "N")]
    tries: NonZeroUsize,
    /// End a run after this time, as failed.
    #[arg(long, default_value_t = 120, value_name = "SECONDS")]
    timeout: u64,
    /// Write the smallest plan to this file [default: a temporary file]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

impl ShrinkArgs {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        let (name, (_, plan)) = (self.selection.name(), self.selection.select()?);
        let dir = tempfile::tempdir().context("cannot create a directory for the plans")?;
        let mut search = Search {
            shrink: self,
            dir: dir.path(),
            tries: 0,
            target: String::new(),
        };
        let mut best = plan.with_names();
        let first = search.play(std::slice::from_ref(&best))?.remove(0);
        let broken = kinds(&first);
        search.target = match self.invariant {
            Some(number) => format!("invariant {number}"),
            None => broken.first().cloned().unwrap_or_default(),
        };
        if !broken.contains(&search.target) {
            let why = match (self.invariant, broken.as_slice()) {
                (_, []) => format!("no failure with seed {}", self.selection.seed),
                (Some(number), others) => format!(
                    "invariant {number} holds; other failures: {}",
                    others.join("; ")
                ),
                (None, others) => others.join("; "),
            };
            anyhow::bail!("{name} cannot be shrunk: {why}");
        }
        let out = self.out(&name)?;
        eprintln!("failure: {}; {}", search.target, size(&best));
        while search.round(&mut best)? && search.left() > 0 {}
        let yaml = file::to_yaml(&best)?;
        std::fs::write(&out, &yaml).with_context(|| format!("cannot write {}", out.display()))?;
        say!("{}", yaml.trim_end());
        eprintln!(
            "{} still fail ({}); written to {} after {} runs",
            size(&best),
            search.target,
            out.display(),
            search.tries
        );
        if search.left() == 0 {
            eprintln!("more runs may find a smaller plan: --tries");
        }
        eprintln!("repeat:  {}", command_line(&self.of(&out).job().arguments));
        Ok(true)
    }

    /// Creates the file for the smallest plan, so that a wrong path fails before the search, which
    /// takes minutes.
    fn out(&self, name: &str) -> anyhow::Result<PathBuf> {
        let usual = || std::env::temp_dir().join(format!("{name}-{}.yaml", self.selection.seed));
        let out = self.out.clone().unwrap_or_else(usual);
        std::fs::write(&out, "").with_context(|| format!("cannot write {}", out.display()))?;
        Ok(out)
    }

    /// The same scenario with its plan in a file.
    fn of(&self, plan: &Path) -> ScenarioArgs {
        ScenarioArgs {
            cluster: Some(plan.to_owned()),
            smallest: false,
            ..self.selection.clone()
        }
    }
}

fn size(plan: &Plan) -> String {
    format!(
        "{} node(s) and {} step(s)",
        plan.cluster.nodes.len(),
        plan.steps.len()
    )
}

/// The failures, without numbers, so that the same failure of another plan is recognised.
fn kinds(outcome: &Outcome) -> Vec<String> {
    let error = |text: &String| {
        let what = text
            .split_once(" ms: ")
            .filter(|(at, _)| at.starts_with("at "))
            .map_or(text.as_str(), |(_, what)| what);
        let plain: String = what
            .chars()
            .filter(|sign| !sign.is_ascii_digit())
            .take(COMPARED_LENGTH)
            .collect();
        format!("error {}", plain.trim())
    };
    // A cluster that is too small to have a figure is not the same failure.
    let failed = outcome
        .failed_expectations
        .iter()
        .any(|failure| !failure.ends_with(UNKNOWN_FIGURE));
    let others = outcome
        .broken_kinds()
        .into_iter()
        .filter(|kind| kind != "error" && (failed || kind != "expectation"));
    others.chain(outcome.errors.iter().map(error)).collect()
}

struct Search<'a> {
    shrink: &'a ShrinkArgs,
    dir: &'a Path,
    tries: usize,
    target: String,
}

impl Search<'_> {
    fn left(&self) -> usize {
        self.shrink.tries.get().saturating_sub(self.tries)
    }

    /// Runs these plans, several at a time.
    fn play(&mut self, plans: &[Plan]) -> anyhow::Result<Vec<Outcome>> {
        let mut jobs = Vec::new();
        for plan in plans {
            self.tries += 1;
            let path = self.dir.join(format!("{}.yaml", self.tries));
            std::fs::write(&path, file::to_yaml(plan)?).context("cannot write a plan")?;
            jobs.push(self.shrink.of(&path).job());
        }
        jobs::run_all(&jobs, jobs::cores(), self.shrink.timeout)
    }

    /// The first of these plans that still fails, with its index. Invalid plans are skipped.
    fn first_broken(&mut self, plans: Vec<Plan>) -> anyhow::Result<Option<(usize, Plan)>> {
        let plans = plans
            .into_iter()
            .enumerate()
            .filter(|(_, plan)| plan.problem().is_none());
        let plans: Vec<(usize, Plan)> = plans.take(self.left()).collect();
        for some in plans.chunks(jobs::cores()) {
            let played = self.play(
                &some
                    .iter()
                    .map(|(_, plan)| plan.clone())
                    .collect::<Vec<_>>(),
            )?;
            let still = some
                .iter()
                .zip(played)
                .find(|(_, outcome)| kinds(outcome).contains(&self.target));
            if let Some(((place, plan), _)) = still {
                eprintln!("after {} runs: {}", self.tries, size(plan));
                return Ok(Some((*place, plan.clone())));
            }
        }
        Ok(None)
    }

    /// Tries every simplification once. Returns whether the plan became smaller.
    fn round(&mut self, best: &mut Plan) -> anyhow::Result<bool> {
        let steps = self.remove(best, |plan| plan.steps.len(), Plan::without_steps)?;
        let nodes = self.remove(best, |plan| plan.cluster.nodes.len(), Plan::without_nodes)?;
        let names = self.remove(best, Plan::spare_names, |plan, which| {
            plan.without_spare_names(&which)
        })?;
        let mut simpler = false;
        while let Some((_, plan)) = self.first_broken(best.simpler())? {
            *best = plan;
            simpler = true;
        }
        Ok(steps || nodes || names || simpler)
    }

    /// Removes items that are not needed: first halves, then quarters, down to single items.
    fn remove(
        &mut self,
        best: &mut Plan,
        count: impl Fn(&Plan) -> usize,
        without: impl Fn(&Plan, Range<usize>) -> Plan,
    ) -> anyhow::Result<bool> {
        let mut smaller = false;
        let mut size = count(best).div_ceil(2);
        while size > 0 {
            let mut from = 0;
            while from < count(best) {
                let starts: Vec<usize> = (from..count(best)).step_by(size).collect();
                let plans = starts
                    .iter()
                    .map(|start| without(best, *start..start + size))
                    .collect();
                let Some((place, plan)) = self.first_broken(plans)? else {
                    break;
                };
                *best = plan;
                smaller = true;
                from = starts[place];
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
        Ok(smaller)
    }
}
