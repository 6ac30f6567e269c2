//! `prismesh peers`: the other nodes.

use anyhow::anyhow;
use clap::Args;

use super::admin::StatusOptions;
use super::output::{Failure, print};
use super::table::{NONE, duration, milliseconds, optional, table};
use crate::admin::{PeerStatus, Status};
use crate::engine::event::{AgentState, ApiserverState, Role};

#[derive(Debug, Args)]
pub(super) struct Peers {
    /// Fail on a worker, which knows only the control-plane nodes
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    options: StatusOptions,
}

impl Peers {
    pub(super) fn execute(self) -> Result<(), Failure> {
        let answer = self.options.status()?;
        let (json, status) = (&answer.json["peers"], &answer.parsed);
        if self.all && status.gossip.is_some() && !status.core {
            return Err(anyhow!(
                "a worker does not know all nodes; run this on a control-plane node"
            )
            .into());
        }
        print(&if self.options.json {
            format!("{json:#}\n")
        } else {
            text(status) + &more_nodes(status)
        })
    }
}

/// A hint that the agent of a worker does not know all nodes.
fn more_nodes(status: &Status) -> String {
    let known = 1 + status.peers.len() as u64;
    if status.core || u64::from(status.cluster_size) <= known {
        return String::new();
    }
    format!(
        "The cluster has about {} nodes. Run this on a control-plane node to see all.\n",
        status.cluster_size
    )
}

fn text(status: &Status) -> String {
    if status.peers.is_empty() {
        let text = if status.gossip.is_some() {
            "No other node has answered.\n"
        } else {
            "Gossip is off.\n"
        };
        return text.to_owned();
    }
    let rows: Vec<_> = status.peers.iter().map(row).collect();
    table(
        [
            "NAME",
            "ROLE",
            "ADDRESS",
            "STATE",
            "VERSION",
            "KEYS",
            "RTT",
            "HEARD",
            "CONNECTIONS",
        ],
        &rows,
    )
    .to_string()
}

fn row(peer: &PeerStatus) -> [String; 9] {
    let keys = if peer.keys.is_empty() {
        NONE.to_owned()
    } else {
        peer.keys.join(",")
    };
    [
        peer.name.clone(),
        if peer.core && peer.role == Role::Worker {
            "core"
        } else {
            peer.role.as_str()
        }
        .to_owned(),
        peer.address.to_string(),
        state(peer),
        optional(peer.version.as_ref()),
        keys + if peer.full_keyring == Some(true) {
            " full"
        } else {
            ""
        },
        milliseconds(peer.rtt_ms),
        optional(
            peer.last_heard_s
                .map(|seconds| format!("{} ago", duration(seconds))),
        ),
        optional(peer.connections),
    ]
}

/// The state of a live node, or for how long it has been away.
fn state(peer: &PeerStatus) -> String {
    let is_leaving = peer.agent == AgentState::Leaving;
    match peer.apiserver {
        _ if !peer.alive => {
            let gone = if is_leaving { "left" } else { "away" };
            peer.away_s.map_or_else(
                || gone.to_owned(),
                |seconds| format!("{gone} {}", duration(seconds)),
            )
        }
        _ if is_leaving => "leaving".to_owned(),
        Some(ApiserverState::Ready) => "ready".to_owned(),
        Some(ApiserverState::Draining) => "draining".to_owned(),
        Some(ApiserverState::WithoutEtcd) => "without etcd".to_owned(),
        Some(ApiserverState::Down) => "down".to_owned(),
        Some(ApiserverState::ReadinessUnknown) => "readiness-unknown".to_owned(),
        None => "live".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::admin::testing;
    use super::*;

    #[test]
    fn a_node_that_is_gone_is_away_or_left_with_the_time_since() {
        let core = || testing::peer("cp", Role::ControlPlane);
        let away = PeerStatus {
            alive: false,
            away_s: Some(300.0),
            ..core()
        };
        assert_eq!(state(&away), "away 5 min");
        let left = PeerStatus {
            agent: AgentState::Leaving,
            away_s: Some(5_000_000.0),
            ..away
        };
        assert_eq!(state(&left), "left 58 d");
        assert_eq!(
            state(&PeerStatus {
                away_s: None,
                ..left
            }),
            "left"
        );
        let ready = PeerStatus {
            apiserver: Some(ApiserverState::Ready),
            ..core()
        };
        assert_eq!(state(&ready), "ready");
        assert_eq!(
            state(&PeerStatus {
                agent: AgentState::Leaving,
                ..ready
            }),
            "leaving"
        );
        assert_eq!(state(&testing::peer("w", Role::Worker)), "live");
    }

    #[test]
    fn the_table_has_the_documented_columns() {
        let worker = PeerStatus {
            version: Some("0.1.0".to_owned()),
            keys: vec!["0a1b2c3d".to_owned(), "4e5f6a7b".to_owned()],
            full_keyring: Some(true),
            connections: Some(4),
            last_heard_s: Some(3.2),
            ..testing::peer("w", Role::Worker)
        };
        let core = PeerStatus {
            rtt_ms: Some(0.5),
            apiserver: Some(ApiserverState::Ready),
            ..testing::peer("cp", Role::ControlPlane)
        };
        assert_eq!(
            text(&testing::status(vec![core, worker])),
            "NAME  ROLE           ADDRESS        STATE  VERSION  KEYS                    RTT      HEARD    CONNECTIONS\n\
             cp    control-plane  10.0.0.1:7447  ready  -        -                       0.50 ms  -        -\n\
             w     worker         10.0.0.1:7447  live   0.1.0    0a1b2c3d,4e5f6a7b full  -        3 s ago  4\n"
        );
    }
}
