//! `prismesh peers`: the other nodes.

use clap::Args;

use crate::admin::{PeerStatus, Status};
use crate::engine::event::{ApiserverState, Role};
use crate::protection::verdict::Level;
use crate::report::admin::StatusOptions;
use crate::report::output::{Failure, Span, Text, Tone, print_json};
use crate::report::table::{NONE, duration, optional, table};

#[derive(Debug, Args)]
pub(crate) struct Peers {
    #[command(flatten)]
    options: StatusOptions,
}

impl Peers {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let answer = self.options.status()?;
        if self.options.json {
            return print_json(&answer.peers);
        }
        text(&answer).print()
    }
}

fn text(status: &Status) -> Text {
    let is_mixed = status
        .peers
        .iter()
        .any(|peer| peer.version != status.version);
    let rows: Vec<_> = status
        .peers
        .iter()
        .map(|peer| row(peer, is_mixed))
        .collect();
    let heading = [
        "NAME", "ROLE", "ADDRESS", "STATE", "VERDICT", "VERSION", "KEYS", "CONNS",
    ];
    let mut text = match (&rows[..], status.gossip) {
        ([], Some(_)) => "No other node has answered.".into(),
        ([], None) => "Gossip is off.".into(),
        _ => table(heading, &rows),
    };
    let size = status.cluster_size;
    if !status.is_control_plane() && size as usize > 1 + rows.len() {
        text.paragraph(&format!(
            "The cluster has about {size} nodes. Run this on a control-plane node to see all."
        ));
    }
    text
}

/// The version is shown only if the cluster `is_mixed`, so that a row fits into one line.
fn row(peer: &PeerStatus, is_mixed: bool) -> [Span; 8] {
    let keys = if peer.keys.is_empty() {
        NONE.to_owned()
    } else {
        peer.keys.join(",")
    };
    // Flag a worker that has the signing keyring: only control-plane nodes should have it.
    let signing = if peer.signing_keyring && peer.role == Role::Worker {
        " signing"
    } else {
        ""
    };
    let tone = match (peer.alive, peer.apiserver) {
        (false, _) | (_, Some(ApiserverState::Down)) => Tone::Bad,
        (_, None | Some(ApiserverState::Ready)) => Tone::Good,
        _ => Tone::Warning,
    };
    [
        (&peer.name).into(),
        peer.role.as_str().into(),
        peer.address.into(),
        tone.paint(state(peer)),
        match peer.verdict {
            Some(level @ Level::Degraded) => Tone::Warning.paint(level.as_str()),
            Some(level @ Level::Unprotected) => Tone::Bad.paint(level.as_str()),
            level => optional(level.map(Level::as_str)).into(),
        },
        optional(is_mixed.then_some(&peer.version)).into(),
        (keys + signing).into(),
        optional(peer.connections).into(),
    ]
}

/// The state of a live node, or for how long it has been away.
fn state(peer: &PeerStatus) -> String {
    if let Some(seconds) = peer.away_s {
        return format!("away {}", duration(seconds));
    }
    match peer.apiserver {
        Some(ApiserverState::Ready) => "ready".to_owned(),
        Some(ApiserverState::NotReady) => "not ready".to_owned(),
        Some(ApiserverState::WithoutEtcd) => "without etcd".to_owned(),
        Some(ApiserverState::NoAnswer) => "no answer".to_owned(),
        Some(ApiserverState::Down) => "down".to_owned(),
        Some(ApiserverState::ReadinessUnknown) => "readiness-unknown".to_owned(),
        None => "live".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::admin::testing;

    #[test]
    fn a_node_that_is_gone_is_away_with_the_time_since() {
        let control_plane = || testing::peer("cp", Role::ControlPlane);
        let away = PeerStatus {
            alive: false,
            away_s: Some(300.0),
            ..control_plane()
        };
        assert_eq!(state(&away), "away 5 min");
        let ready = PeerStatus {
            apiserver: Some(ApiserverState::Ready),
            ..control_plane()
        };
        assert_eq!(state(&ready), "ready");
        assert_eq!(state(&testing::peer("w", Role::Worker)), "live");
    }

    #[test]
    fn a_live_node_shows_its_verdict() {
        let worker = PeerStatus {
            verdict: Some(Level::Unprotected),
            ..testing::peer("w", Role::Worker)
        };
        let text = text(&testing::status(vec![worker])).to_string();
        assert!(text.contains("live   unprotected"), "{text}");
    }

    #[test]
    fn the_table_has_the_documented_columns() {
        let worker = PeerStatus {
            keys: vec!["0a1b2c3d".to_owned()],
            signing_keyring: true,
            connections: Some(4),
            version: "0.2.0".to_owned(),
            ..testing::peer("w", Role::Worker)
        };
        let control_plane = PeerStatus {
            apiserver: Some(ApiserverState::Ready),
            ..testing::peer("cp", Role::ControlPlane)
        };
        assert_eq!(
            text(&testing::status(vec![control_plane, worker])).to_string(),
            "NAME  ROLE           ADDRESS        STATE  VERSION  KEYS              CONNS\n\
             cp    control-plane  10.0.0.1:7447  ready  0.1.0    -                 -\n\
             w     worker         10.0.0.1:7447  live   0.2.0    0a1b2c3d signing  4\n"
        );
    }
}
