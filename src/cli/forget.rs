//! `prismesh forget`: removes a control-plane node that is gone for good.
//!
//! The removal is signed here with the full keyring and handed to the local agent, which
//! distributes the removal.

use anyhow::{Context as _, bail};
use clap::Args;

use super::admin::runtime;
use super::output::{Failure, print, printable};
use super::signing::SigningOptions;
use crate::admin::{PeerStatus, Status};
use crate::engine::NodeId;
use crate::gossip::wire::{Item, Removal};

#[derive(Debug, Args)]
pub(super) struct Forget {
    /// The name or ID of the control-plane node
    node: String,

    /// Remove it although it is live or one of its endpoints answers
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    signing: SigningOptions,
}

impl Forget {
    pub(super) fn execute(self) -> Result<(), Failure> {
        runtime()?.block_on(async {
            let (signer, client) = (self.signing.signer().await?, self.signing.agent.client());
            let status = client.status().await?.parsed;
            let removal = removal(&status, &self.node, signer.cluster.as_deref(), self.force)?;
            let name = removal.name.clone();
            let signed = Item::Removal(removal)
                .sign(&signer.keyring, &status.cluster)
                .context("cannot sign the removal")?;
            client.post("forget", &signed.bytes).await?;
            print(&format!(
                "{name} is removed. Every other node drops its endpoints within seconds, unless\n\
                 another control-plane node announces them too. A node that is away does so when\n\
                 it returns. If prismesh is started again on {name}, it joins again.\n",
                name = printable(&name)
            ))
        })
    }
}

/// The removal of a control-plane node that the agent knows; fails if the node must not be removed,
/// or needs `force`.
fn removal(
    status: &Status,
    node: &str,
    cluster: Option<&str>,
    force: bool,
) -> anyhow::Result<Removal> {
    if let Some(cluster) = cluster.filter(|cluster| *cluster != status.cluster) {
        bail!(
            "the agent belongs to the cluster {}, but {cluster} is configured",
            printable(&status.cluster)
        );
    }
    if node == status.node || node == NodeId::of(&status.node).as_str() {
        bail!(
            "{node} is the node of the agent that was asked: stop that agent, then run this on another control-plane node"
        );
    }
    let is_named = |peer: &&PeerStatus| peer.name == node || peer.node == node;
    let control_plane: Vec<&PeerStatus> = status.peers.iter().filter(|peer| peer.core).collect();
    let Some(peer) = control_plane.iter().copied().find(is_named) else {
        let names: Vec<&str> = control_plane
            .iter()
            .map(|peer| peer.name.as_str())
            .collect();
        let names = if names.is_empty() {
            "none".to_owned()
        } else {
            printable(&names.join(", "))
        };
        if status.peers.iter().any(|peer| is_named(&peer)) {
            bail!(
                "{node} is a worker, which other nodes forget by themselves. Other control-plane nodes: {names}"
            );
        }
        bail!("the agent knows no control-plane node {node}. Other control-plane nodes: {names}");
    };
    let name = printable(&peer.name);
    if !force && status.isolated {
        bail!(
            "this node is isolated, so it does not know whether {name} is live. Ask another node, or use --force"
        );
    }
    if !force && peer.alive {
        bail!(
            "{name} is live: stop its agent first, or use --force. It then leaves, and joins again when its agent is restarted"
        );
    }
    if let Some(endpoint) = status.answering_endpoint(peer).filter(|_| !force) {
        bail!(
            "{name}'s endpoint {endpoint} answers, so it may be in use. Stop its apiserver first, or use --force"
        );
    }
    Ok(Removal {
        name: peer.name.clone(),
        generation: peer.generation,
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::super::admin::testing;
    use super::*;
    use crate::engine::event::{HealthState, Role};

    fn status(state: HealthState) -> Status {
        let endpoint = SocketAddr::from(([10, 0, 0, 2], 6443)).into();
        let gone = PeerStatus {
            alive: false,
            endpoints: vec![endpoint],
            ..testing::peer("cp-2", Role::ControlPlane)
        };
        let worker = PeerStatus {
            alive: false,
            ..testing::peer("w", Role::Worker)
        };
        Status {
            upstreams: vec![testing::upstream(endpoint, state)],
            ..testing::status(vec![
                testing::peer("cp-1", Role::ControlPlane),
                gone,
                worker,
            ])
        }
    }

    fn rejected(state: HealthState, node: &str, force: bool) -> String {
        removal(&status(state), node, None, force)
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn a_control_plane_node_that_is_away_is_removed_by_name_or_id() {
        let expected = Removal {
            name: "cp-2".to_owned(),
            generation: 7,
        };
        assert_eq!(
            removal(&status(HealthState::Down), "cp-2", Some("c"), false).unwrap(),
            expected
        );
        assert_eq!(
            removal(&status(HealthState::Suspect), "id-cp-2", None, false).unwrap(),
            expected
        );
    }

    #[test]
    fn a_core_member_without_an_apiserver_can_be_removed() {
        let gone = PeerStatus {
            alive: false,
            core: true,
            ..testing::peer("infra", Role::Worker)
        };
        assert_eq!(
            removal(&testing::status(vec![gone]), "infra", None, false)
                .unwrap()
                .name,
            "infra"
        );
    }

    #[test]
    fn a_node_that_is_live_or_answers_is_removed_by_force_only() {
        assert!(rejected(HealthState::Down, "cp-1", false).contains("is live"));
        for state in [HealthState::Ready, HealthState::Draining] {
            assert!(rejected(state, "cp-2", false).contains("10.0.0.2:6443 answers"));
        }
        assert_eq!(
            removal(&status(HealthState::Ready), "cp-2", None, true)
                .unwrap()
                .name,
            "cp-2"
        );
        assert_eq!(
            removal(&status(HealthState::Down), "cp-1", None, true)
                .unwrap()
                .name,
            "cp-1"
        );
    }

    #[test]
    fn the_own_node_a_worker_and_an_unknown_node_are_rejected_even_by_force() {
        for force in [false, true] {
            assert!(rejected(HealthState::Down, "me", force).contains("stop that agent"));
            assert!(rejected(HealthState::Down, "w", force).contains("is a worker"));
            assert!(rejected(HealthState::Down, "cp-9", force).ends_with("cp-1, cp-2"));
        }
        assert!(
            removal(&status(HealthState::Down), "cp-2", Some("d"), true).is_err(),
            "another cluster"
        );
    }
}
