//! Reads plans from YAML or JSON files. Errors name the file and the line.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_saphyr::Spanned;

use super::Plan;
use super::validate::Place;

/// Reads a plan and checks it.
pub(crate) fn plan(path: &Path) -> anyhow::Result<Plan> {
    from_text(path, &read(path)?)
}

fn from_text(path: &Path, text: &str) -> anyhow::Result<Plan> {
    let plan: Plan = parse(path, text)?;
    let Some((place, what)) = plan.problem() else {
        return Ok(plan);
    };
    let lines: Lines = parse(path, text).unwrap_or_default();
    Err(error_at(path, lines.of(place), &what))
}

/// A plan in its file format.
pub(crate) fn to_yaml(plan: &Plan) -> anyhow::Result<String> {
    Ok(serde_saphyr::to_string(plan)?)
}

/// prismesh rejected the configuration of a node, which the simulator had made from a plan.
#[derive(Debug)]
pub(crate) struct ConfigRejected {
    pub(crate) node: String,
    /// The rejected line.
    pub(crate) rejected_line: Option<String>,
    pub(crate) what: String,
}

impl fmt::Display for ConfigRejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "prismesh rejects the configuration of {}, which the plan and its `config` make",
            self.node
        )?;
        if let Some(rejected_line) = &self.rejected_line {
            write!(f, " because of the line `{rejected_line}`")?;
        }
        write!(f, ": {}", self.what)
    }
}

impl std::error::Error for ConfigRejected {}

impl ConfigRejected {
    /// The number of the line in a plan file that contains the rejected line of configuration.
    fn line(&self, text: &str) -> Option<usize> {
        let rejected = self.rejected_line.as_deref()?;
        let whole = text.lines().position(|line| line.trim() == rejected);
        whole
            .or_else(|| text.lines().position(|line| line.contains(rejected)))
            .map(|place| place + 1)
    }
}

/// Adds the line of the plan's file to an error that only an agent could find.
pub(crate) fn placed(error: anyhow::Error, path: Option<&Path>) -> anyhow::Error {
    let placed = path
        .zip(error.downcast_ref::<ConfigRejected>())
        .and_then(|(path, rejected)| {
            let line = rejected.line(&read(path).ok()?)?;
            Some(anyhow!("{}:{line}: {rejected}", path.display()))
        });
    placed.unwrap_or(error)
}

/// Line numbers of the parts of a plan file.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Lines {
    cluster: ClusterLines,
    steps: Vec<Spanned<IgnoredAny>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClusterLines {
    zones: Option<Spanned<IgnoredAny>>,
    jitter: Option<Spanned<IgnoredAny>>,
    balancer: Option<Spanned<IgnoredAny>>,
    nodes: Vec<Spanned<NodeLine>>,
}

#[derive(Deserialize)]
struct NodeLine {
    count: Option<usize>,
}

impl Lines {
    fn of(&self, place: Place) -> Option<u64> {
        let cluster = &self.cluster;
        match place {
            Place::Cluster("zones") => cluster.zones.as_ref().map(line),
            Place::Cluster("jitter") => cluster.jitter.as_ref().map(line),
            Place::Cluster("balancer") => cluster.balancer.as_ref().map(line),
            Place::Cluster(_) => None,
            Place::Node(place) => {
                let lines = cluster
                    .nodes
                    .iter()
                    .flat_map(|node| (0..node.value.count.unwrap_or(1)).map(move |_| node));
                lines.map(line).nth(place)
            }
            Place::Step(place) => self.steps.get(place).map(line),
        }
    }
}

fn line<T>(spanned: &Spanned<T>) -> u64 {
    spanned.referenced.line()
}

fn read(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn parse<T: DeserializeOwned>(path: &Path, text: &str) -> anyhow::Result<T> {
    let options = serde_saphyr::options! { with_snippet: false };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let message = error
            .without_snippet()
            .render_with_formatter(&serde_saphyr::UserMessageFormatter);
        let message = message.split(" at line ").next().unwrap_or_default();
        error_at(
            path,
            error
                .location()
                .map(|location| location.line())
                .filter(|line| *line > 0),
            message,
        )
    })
}

fn error_at(path: &Path, line: Option<u64>, message: &str) -> anyhow::Error {
    match line {
        Some(line) => anyhow!("{}:{line}: {message}", path.display()),
        None => anyhow!("{}: {message}", path.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_of(text: &str) -> Result<Plan, String> {
        from_text(Path::new("some.yaml"), text).map_err(|error| format!("{error:#}"))
    }

    const GOOD: &str = "\
cluster:
  zones: [[2, 10], [10, 2]]
  stagger: 1s
  nodes:
    - {control-plane: true}
    - {count: 3, zone: 1}
steps:
  - at: 10s
    lasts: 5s
    apiserver: {of: cp-1, mode: refusing}
  - at: 20s
    new-ca:
  - at: 21s
    give-ca: {of: [cp-1, worker-*]}
  - at: 22s
    apiserver: {of: [cp-1], mode: {slow: 20}}
lasts: 60s
";

    #[test]
    fn a_plan_survives_a_round_trip_through_yaml() {
        let plan = plan_of(GOOD).unwrap();
        assert_eq!(plan.names(), ["cp-1", "worker-1", "worker-2", "worker-3"]);
        assert_eq!(
            (plan.steps[0].at, plan.steps[0].lasts, plan.lasts),
            (10_000, Some(5_000), 60_000)
        );
        let again = plan_of(&to_yaml(&plan).unwrap()).unwrap();
        assert_eq!(again.steps, plan.steps);
        assert_eq!(again.names(), plan.names());
    }

    #[test]
    fn errors_name_the_line() {
        let errors = [
            ("at: 20s", "at: soon", "some.yaml:11: ", "no span of time"),
            (
                "apiserver: {of: cp-1,",
                "apisever: {of: cp-1,",
                "some.yaml:10: ",
                "apisever",
            ),
            ("    lasts: 5s", "    last: 5s", "some.yaml:9: ", "last"),
            ("mode: refusing", "mode: lazy", "some.yaml:10: ", "lazy"),
            ("of: cp-1,", "of: cp-9,", "some.yaml:8: ", "cp-9"),
            (
                "control-plane: true",
                "control-plan: true",
                "some.yaml:5: ",
                "control-plan",
            ),
            (
                "lasts: 60s",
                "lasts: 20s",
                "some.yaml:13: ",
                "after the end",
            ),
            ("zone: 1", "zone: 7", "some.yaml:6: ", "zone"),
            (
                "[[2, 10], [10, 2]]",
                "[[2, 5], [5, 2]]",
                "some.yaml:2: ",
                "whole ms",
            ),
            (
                "[[2, 10], [10, 2]]",
                "[[2, 10], [4, 2]]",
                "some.yaml:2: ",
                "in the other direction",
            ),
            (
                "[[2, 10], [10, 2]]",
                "[[2, 0.5], [0.5, 2]]",
                "some.yaml:2: ",
                "whole milliseconds",
            ),
            ("[[2, 10], [10, 2]]", "[[2]]", "some.yaml:6: ", "zone"),
            (
                "{control-plane: true}",
                "{zone: 0}",
                "some.yaml: ",
                "know no endpoint",
            ),
            ("worker-*", "zzz*", "some.yaml:13: ", "begins with \"zzz\""),
            (
                "give-ca: {of: [cp-1, worker-*]}",
                "join: {of: worker-1}",
                "some.yaml:13: ",
                "already runs",
            ),
            (
                "new-ca:",
                "balancer: {mode: hung}",
                "some.yaml:11: ",
                "no load balancer",
            ),
            (
                "new-ca:",
                "flap: {of: cp-1, period: 0}",
                "some.yaml:11: ",
                "period",
            ),
            (
                "new-ca:",
                "flap: {of: cp-1, period: 2s}",
                "some.yaml:11: ",
                "`lasts` is missing",
            ),
            (
                "new-ca:",
                "state-restored: {of: cp-1, from: 30s}",
                "some.yaml:11: ",
                "cannot be restored",
            ),
            (
                "new-ca:",
                "keyring: {of: cp-1, step: turn}",
                "some.yaml:11: ",
                "add, promote, remove",
            ),
            ("  stagger: 1s", " stagger: 1s", "some.yaml:3: ", ""),
        ];
        for (right, wrong, place, what) in errors {
            let error = plan_of(&GOOD.replace(right, wrong)).unwrap_err();
            assert!(
                error.starts_with(place) && error.contains(what),
                "{wrong}: {error}"
            );
        }
    }
}
