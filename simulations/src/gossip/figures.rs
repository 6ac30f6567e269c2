//! The measured figures, their goals, and the report.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::Serialize;

/// What is measured, in the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Figure {
    /// Traffic that an idle worker sends, IPv4 and UDP headers included.
    WorkerSent,
    WorkerPackets,
    WorkerPacketSize,
    /// Traffic that a core member sends, IPv4 and UDP headers included.
    CoreSent,
    CorePackets,
    /// CPU of an idle agent without gossip.
    OffCpu,
    WorkerCpu,
    CoreCpu,
    /// Memory of an agent without gossip, with shared pages counted proportionally.
    OffPss,
    WorkerPss,
    /// Memory of a worker's agent, with shared pages counted in full.
    WorkerRss,
    CorePss,
    CoreRss,
    /// Median time until a new worker whose seed is a core member has the records of all core
    /// members.
    JoinByCore,
    JoinByCoreSlowest,
    /// The same for a new worker whose seed is a worker.
    JoinByWorker,
    JoinByWorkerSlowest,
    /// Time until the last node knows that a core member leaves.
    Leaving,
    /// Time from when the agent of an apiserver's node knows that it drains until the last node
    /// knows it.
    Draining,
    /// Time until the last of the other core members knows that the agent of a core member was
    /// killed.
    CrashCore,
    /// Time until the last node knows it.
    Crash,
    /// Time until all core members have answered all light workers, after these were restarted at
    /// once.
    Restart,
    /// CPU of the busiest core member in that time.
    RestartCpu,
}

impl Figure {
    /// Description and unit.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Figure::WorkerSent => ("worker, idle: sends", "B/s"),
            Figure::WorkerPackets => ("worker, idle: sends", "packets/s"),
            Figure::WorkerPacketSize => ("worker, idle: mean packet", "B"),
            Figure::CoreSent => ("core member: sends", "kB/s"),
            Figure::CorePackets => ("core member: sends", "packets/s"),
            Figure::OffCpu => ("agent without gossip, idle: CPU", "% of a core"),
            Figure::WorkerCpu => ("worker, idle: CPU", "% of a core"),
            Figure::CoreCpu => ("core member: CPU", "% of a core"),
            Figure::OffPss => ("agent without gossip: PSS", "MB"),
            Figure::WorkerPss => ("worker: PSS", "MB"),
            Figure::WorkerRss => ("worker: RSS", "MB"),
            Figure::CorePss => ("core member: PSS", "MB"),
            Figure::CoreRss => ("core member: RSS", "MB"),
            Figure::JoinByCore => ("new worker knows the core, seed in the core: median", "ms"),
            Figure::JoinByCoreSlowest => ("... slowest", "ms"),
            Figure::JoinByWorker => ("new worker knows the core, seed is a worker: median", "ms"),
            Figure::JoinByWorkerSlowest => ("... slowest", "ms"),
            Figure::Leaving => ("core member leaves: last node knows", "ms"),
            Figure::Draining => ("apiserver drains: last node knows, after its own", "ms"),
            Figure::CrashCore => ("core member is killed: last core member knows", "ms"),
            Figure::Crash => ("... last node knows", "ms"),
            Figure::Restart => ("all light workers restart: all are answered", "ms"),
            Figure::RestartCpu => ("... CPU of the busiest core member", "% of a core"),
        }
    }
}

/// The figures for the values of `Idle::usage`.
pub(crate) const CORE_USAGE: [Figure; 3] = [Figure::CoreCpu, Figure::CorePss, Figure::CoreRss];
pub(crate) const WORKER_USAGE: [Figure; 3] =
    [Figure::WorkerCpu, Figure::WorkerPss, Figure::WorkerRss];

pub(crate) type Measurements = BTreeMap<Figure, f64>;

/// How and where the figures were measured.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Conditions {
    /// Number of agents and light workers.
    pub(crate) nodes: u16,
    /// Number of core members among them.
    pub(crate) core: u8,
    /// How long idle agents were measured.
    pub(crate) seconds: f64,
    /// Whether this is an optimised build.
    pub(crate) optimised: bool,
    /// Number of the machine's cores.
    pub(crate) cores: usize,
    /// Load average before the first agent was started.
    pub(crate) load_average: f64,
}

/// Values that show whether the figures can be trusted.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Plausibility {
    /// Cores that all other processes used at the same time, apiservers of the lab included.
    pub(crate) others_cores: f64,
    /// UDP datagrams per second in the whole network, by the kernel's counter.
    pub(crate) kernel_udp_per_second: f64,
    /// The same by the agents' own counters.
    pub(crate) agents_udp_per_second: Option<f64>,
    /// IP bytes per second of all protocols in the whole network, probes included.
    pub(crate) network_bytes_per_second: f64,
}

#[derive(Debug)]
pub(crate) struct Results {
    pub(crate) conditions: Conditions,
    pub(crate) prismesh: Measurements,
    pub(crate) plausibility: Plausibility,
}

#[derive(Debug, Serialize)]
struct Row {
    figure: Figure,
    what: &'static str,
    unit: &'static str,
    /// The highest value that meets the goal.
    goal: Option<f64>,
    prismesh: f64,
}

#[derive(Serialize)]
struct Json<'a> {
    conditions: &'a Conditions,
    prismesh_check: Plausibility,
    figures: Vec<Row>,
}

impl Results {
    pub(crate) fn json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec_pretty(&Json {
            conditions: &self.conditions,
            prismesh_check: self.plausibility,
            figures: self.rows(),
        })
    }

    pub(crate) fn table(&self) -> String {
        let rows = self.rows();
        let width = rows
            .iter()
            .map(|row| row.what.chars().count())
            .max()
            .unwrap_or_default();
        let mut text = String::new();
        let _ = writeln!(
            text,
            "{:width$} {:11} {:>6} {:>8}",
            "figure", "unit", "goal", "prismesh"
        );
        let _ = writeln!(text, "{}", "-".repeat(width + 28));
        for row in &rows {
            let Row { what, unit, .. } = row;
            let missed = if row.goal.is_some_and(|goal| row.prismesh > goal) {
                " missed"
            } else {
                ""
            };
            let (goal, prismesh) = (number(row.goal), number(Some(row.prismesh)));
            let _ = writeln!(
                text,
                "{what:width$} {unit:11} {goal:>6} {prismesh:>8}{missed}"
            );
        }
        let _ = writeln!(text, "\n{}", self.conditions.describe());
        let _ = writeln!(text, "{}", self.plausibility.describe());
        text
    }

    fn rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for (&figure, &prismesh) in &self.prismesh {
            let (what, unit) = figure.describe();
            rows.push(Row {
                figure,
                what,
                unit,
                goal: self.goal(figure),
                prismesh,
            });
        }
        rows
    }

    /// The goal for a cluster of this size; [`None`] if the figure has none.
    fn goal(&self, figure: Figure) -> Option<f64> {
        let Conditions { nodes, core, .. } = self.conditions;
        match figure {
            Figure::WorkerSent => (core <= 5).then_some(140.0),
            Figure::CoreSent => core_traffic_goal(nodes, core),
            // Gossip may add 0.03% of a core.
            Figure::WorkerCpu => self.prismesh.get(&Figure::OffCpu).map(|off| off + 0.03),
            Figure::CoreCpu => (nodes <= 5_000).then_some(3.0),
            Figure::JoinByCore | Figure::JoinByCoreSlowest => Some(100.0),
            Figure::JoinByWorker | Figure::JoinByWorkerSlowest => Some(200.0),
            // The goal allows one network delay in addition. Loopback has none.
            Figure::Leaving | Figure::Draining => Some(100.0),
            Figure::Crash => (core >= 3).then_some(2_000.0),
            Figure::Restart => (nodes <= 5_000).then_some(3_000.0),
            Figure::RestartCpu => Some(20.0),
            _ => None,
        }
    }
}

/// Traffic that a core member may send, in kB/s. Between 50 and 1,000 nodes the goal grows with
/// the number of Reports that a core member answers; below 50 nodes it stays the same.
fn core_traffic_goal(nodes: u16, core: u8) -> Option<f64> {
    let (at_50, at_1000, at_10000) = match core {
        ..=3 => (8.0, 36.0, 100.0),
        4..=5 => (13.0, 45.0, 110.0),
        _ => return None,
    };
    match nodes {
        ..=1_000 => {}
        1_001..=5_000 => return Some(60.0),
        _ => return (nodes <= 10_000).then_some(at_10000),
    }
    // The report interval of `src/gossip/exchange/reporter.rs`.
    let reports = |nodes: f64| nodes / (nodes / 125.0).max(f64::from(core) * 4.0 / 3.0).max(4.0);
    let (now, min, max) = (reports(f64::from(nodes)), reports(50.0), reports(1_000.0));
    Some(at_50 + (at_1000 - at_50) * (now - min).max(0.0) / (max - min))
}

impl Conditions {
    fn describe(&self) -> String {
        let Conditions {
            nodes,
            core,
            seconds,
            optimised,
            cores,
            load_average,
        } = self;
        let build = if *optimised {
            "optimised build"
        } else {
            "build without optimisation: times and CPU are not meaningful"
        };
        format!(
            "{nodes} nodes, {core} of them core members; idle for {seconds:.0} s; {build}; {cores} cores, load average \
             {load_average:.1} before the start"
        )
    }
}

impl Plausibility {
    fn describe(&self) -> String {
        let agents = self
            .agents_udp_per_second
            .map(|agents| format!(", {agents:.1} by the agents' counters"));
        format!(
            "other processes used {:.2} cores; UDP datagrams per second: {:.1} by the kernel's counter{}; IP bytes per second, \
             probes included: {:.0}",
            self.others_cores,
            self.kernel_udp_per_second,
            agents.unwrap_or_default(),
            self.network_bytes_per_second
        )
    }
}

/// A value with three significant digits.
fn number(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value < 1.0 => format!("{value:.3}"),
        Some(value) if value < 10.0 => format!("{value:.2}"),
        Some(value) if value < 100.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_traffic_goal_grows_with_the_cluster_and_its_core() {
        assert_eq!(core_traffic_goal(5, 3), Some(8.0));
        assert_eq!(core_traffic_goal(50, 5), Some(13.0));
        assert_eq!(core_traffic_goal(150, 3), Some(8.0 + 28.0 * 25.0 / 112.5));
        assert_eq!(core_traffic_goal(50, 6), None);
    }
}
