//! One run over time, in [`COLUMNS`] columns. A column sums over all nodes, so a timeline does not
//! grow with the cluster.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::sim::judge::{Histogram, Record};
use crate::sim::model::log::{Connection, Latency};
use crate::sim::model::state::{MachineId, Ms, ProcessState};

pub(super) const COLUMNS: usize = 120;

/// The magnified start of a run lasts this long for each thousand nodes, in ms.
const START_TIME_PER_THOUSAND: Ms = 1_500;

/// A value for each column.
pub(super) type Series = Vec<u64>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Timeline {
    /// The clients' connections with watches to each apiserver, by the name and zone of its node.
    pub(super) open_connections: Vec<(String, Series)>,
    /// Those of them that pass the load balancer.
    pub(super) relayed_connections: Series,
    pub(super) failed_connections: Series,
    pub(super) lost_leases: Series,
    pub(super) lost_leases_by_zone: BTreeMap<u8, usize>,
    pub(super) cut_watches: Series,
    /// The median and the 99th percentile in ms, of the requests that began in each column.
    pub(super) request_latency: [Series; 2],
    pub(super) renewal_latency: [Series; 2],
    /// The nodes whose agent knows all apiservers that have run so far.
    pub(super) informed_nodes: Series,
    /// The same for only the first `start_time` ms, in which gossip spreads for the first time.
    pub(super) informed_at_start: Series,
    pub(super) start_time: Ms,
    pub(super) minorities: Vec<Minority>,
}

/// A time in which an apiserver has no etcd, because its member is in a minority.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Minority {
    node: String,
    pub(super) from: Ms,
    pub(super) to: Ms,
}

impl fmt::Display for Minority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has no etcd: its member is in a minority", self.node)
    }
}

impl Timeline {
    pub(crate) fn of(record: &Record<'_>) -> Timeline {
        let columns = Columns(record.plan.lasts);
        let mut open_connections = Vec::new();
        for &apiserver in &record.apiservers {
            let node = &record.nodes[apiserver];
            let own = record.watches().filter(|watch| {
                watch
                    .answer
                    .is_some_and(|answer| answer.apiserver == apiserver)
            });
            let label = format!("{} in zone {}", node.name, node.zone);
            open_connections.push((label, columns.open(own)));
        }
        let relayed = record
            .watches()
            .filter(|watch| watch.answer.is_some_and(|answer| answer.is_relayed));
        let lost_leases = record.lost_leases();
        let mut lost_leases_by_zone = BTreeMap::new();
        for lost in &lost_leases {
            *lost_leases_by_zone
                .entry(record.nodes[lost.node].zone)
                .or_default() += 1;
        }
        let thousands = record.nodes.len().div_ceil(1_000) as Ms;
        let start_time = record.plan.lasts.min(thousands * START_TIME_PER_THOUSAND);
        let informed = |columns: Columns| {
            columns
                .middles()
                .map(|at| informed_nodes(record, at))
                .collect()
        };
        Timeline {
            open_connections,
            relayed_connections: columns.open(relayed),
            failed_connections: columns
                .count(record.failed_connections().map(|request| request.began)),
            lost_leases: columns.count(lost_leases.iter().map(|lost| lost.at)),
            lost_leases_by_zone,
            cut_watches: columns.count(record.cut_watches()),
            request_latency: columns.percentiles(record.request_latencies()),
            renewal_latency: columns.percentiles(record.renewal_latencies()),
            informed_nodes: informed(columns),
            informed_at_start: informed(Columns(start_time)),
            start_time,
            minorities: minorities(record),
        }
    }
}

/// Divides a run of this duration.
#[derive(Clone, Copy)]
struct Columns(Ms);

impl Columns {
    fn index(self, at: Ms) -> usize {
        let index = usize::try_from(at * COLUMNS as Ms / self.0).unwrap_or(COLUMNS);
        index.min(COLUMNS - 1)
    }

    fn middles(self) -> impl Iterator<Item = Ms> {
        (0..COLUMNS as Ms).map(move |column| (2 * column + 1) * self.0 / (2 * COLUMNS as Ms))
    }

    fn count(self, times: impl IntoIterator<Item = Ms>) -> Series {
        let mut counts = vec![0; COLUMNS];
        for at in times {
            counts[self.index(at)] += 1;
        }
        counts
    }

    /// Counts the connections that their clients take for open in the middle of each column.
    fn open<'c>(self, connections: impl Iterator<Item = &'c Connection>) -> Series {
        let mut counts = vec![0; COLUMNS];
        for connection in connections {
            let from = connection.answer.map_or(Ms::MAX, |answer| answer.at);
            let to = connection.ended.map_or(Ms::MAX, |(at, _)| at);
            for (count, at) in counts.iter_mut().zip(self.middles()) {
                *count += u64::from((from..to).contains(&at));
            }
        }
        counts
    }

    fn percentiles(self, latencies: impl Iterator<Item = Latency>) -> [Series; 2] {
        let mut columns = vec![Histogram::default(); COLUMNS];
        for latency in latencies {
            columns[self.index(latency.began)].add(latency.took, 1);
        }
        [50, 99].map(|percent| {
            let values = columns.iter().map(|column| column.percentile(percent));
            values.map(Option::unwrap_or_default).collect()
        })
    }
}

fn informed_nodes(record: &Record<'_>, at: Ms) -> u64 {
    let mut apiservers: Vec<MachineId> = record.apiservers.iter().copied().collect();
    apiservers.retain(|machine| {
        !record
            .history
            .throughout(0, at, |state| !state.machines[*machine].up)
    });
    let machines = &record.history.at(at).machines;
    let informed = (0..record.nodes.len()).filter(|node| {
        machines[*node].agent != ProcessState::Off
            && apiservers
                .iter()
                .all(|apiserver| record.log.has_dialled(*node, *apiserver, at))
    });
    informed.count() as u64
}

fn minorities(record: &Record<'_>) -> Vec<Minority> {
    let mut found: Vec<Minority> = Vec::new();
    for &apiserver in &record.apiservers {
        let node = record.name(apiserver);
        for (from, to, state) in record.history.spans(0, record.plan.lasts) {
            if !state.server(apiserver).is_in_minority {
                continue;
            }
            match found.last_mut() {
                Some(last) if last.node == node && last.to == from => last.to = to,
                _ => found.push(Minority {
                    node: node.to_owned(),
                    from,
                    to,
                }),
            }
        }
    }
    found
}
