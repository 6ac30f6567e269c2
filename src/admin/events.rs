//! The JSON of `/events.json`, which `prismesh events` shows. A later version may add fields, and
//! values of `kind`.

use std::time::SystemTime;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::nodes::Nodes;
use crate::gossip::Entry;
pub(crate) use crate::gossip::RETENTION;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterEvent {
    /// When it began, by the clock of the asked node, in the format of RFC 3339.
    pub time: String,
    pub ago_s: f64,
    /// The seconds since the last of its actions began.
    pub latest_ago_s: f64,
    pub kind: String,
    /// The name of the apiserver's node, or else the endpoint's address.
    pub apiserver: Option<String>,
    /// That endpoint is a load balancer.
    pub load_balancer: bool,
    /// That of an eviction.
    pub reason: Option<String>,
    pub text: String,
    /// Those that have seen or done it.
    pub nodes: Nodes,
    pub connections: u64,
    pub in_pods: u64,
}

impl ClusterEvent {
    /// `wall` is the time of day.
    pub(crate) fn of(entry: &Entry, wall: SystemTime) -> ClusterEvent {
        let (age, totals) = (Instant::now() - entry.began, entry.totals());
        let began = wall
            .checked_sub(age)
            .and_then(|at| Timestamp::try_from(at).ok());
        let mut nodes = Nodes {
            count: totals.nodes,
            names: entry.nodes().map(str::to_owned).collect(),
            reported: totals.reported,
        };
        nodes.names.sort_unstable();
        ClusterEvent {
            time: format!("{:.0}", began.unwrap_or_default()),
            ago_s: age.as_secs_f64(),
            latest_ago_s: entry.latest.elapsed().as_secs_f64(),
            kind: entry.kind().to_owned(),
            apiserver: (!entry.server.is_empty()).then(|| entry.server.clone()),
            load_balancer: entry.is_load_balancer,
            reason: entry.reason().map(str::to_owned),
            text: entry.to_string(),
            nodes,
            connections: totals.connections,
            in_pods: totals.in_pods,
        }
    }

    /// The text, with a mark if it rests on unsigned reports.
    pub(crate) fn marked_text(&self) -> String {
        let mark = if self.nodes.reported {
            " (reported)"
        } else {
            ""
        };
        format!("{}{mark}", self.text)
    }
}
