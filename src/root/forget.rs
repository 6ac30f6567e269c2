//! `prismesh forget`: removes a control-plane node that is gone for good.
//!
//! The removal is signed here with the full keyring and handed to the local agent, which
//! distributes the removal. Its name and generation come from a record whose signature this command has
//! verified. The rest of the agent's status can only make the command refuse.

use anyhow::{Context as _, bail};
use clap::Args;

use crate::admin::{PeerStatus, Status};
use crate::agent::runtime::runtime;
use crate::engine::NodeId;
use crate::gossip::wire::{Item, Removal};
use crate::report::output::{Failure, Text};
use crate::root::signing::{Signer, SigningOptions};

#[derive(Debug, Args)]
pub(crate) struct Forget {
    /// The name or ID of the control-plane node
    node: String,

    /// Remove it although it is live or one of its endpoints answers
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    signing: SigningOptions,
}

impl Forget {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        runtime()?.block_on(async {
            let (signer, status) = self.signing.signer().await?;
            let peer = removable(&status, &self.node, self.force)?;
            let removal = removal(peer, &self.node, &signer)?;
            let name = removal.name.clone();
            let signed = Item::Removal(removal)
                .sign(&signer.keyring, &signer.cluster)
                .context("cannot sign the removal")?;
            self.signing
                .agent
                .client()
                .post("forget", &signed.bytes)
                .await?;
            Text::from(format!(
                "{name} is removed. Every other node drops its endpoints within seconds, unless \
                 another control-plane node announces them too. A node that is away does so when \
                 it returns. If prismesh is started again on {name}, it joins again."
            ))
            .print()
        })
    }
}

/// The removal of the record of `peer`, which must be the node that the command line names.
fn removal(peer: &PeerStatus, node: &str, signer: &Signer) -> anyhow::Result<Removal> {
    let record = peer
        .record
        .as_ref()
        .context("the agent shows no signed record; restart it if it is older than this command")?;
    let signed = signer
        .verify(record)
        .context("cannot verify the record that the agent holds")?;
    match signed.item {
        Item::Record(record)
            if record.name == node || NodeId::of(&record.name).as_str() == node =>
        {
            Ok(Removal {
                name: record.name,
                generation: record.generation,
            })
        }
        _ => bail!("the agent has returned something else than the record of {node}"),
    }
}

/// The control-plane node that the agent knows by this name or ID; fails if the node must not be
/// removed, or needs `force`.
fn removable<'s>(status: &'s Status, node: &str, force: bool) -> anyhow::Result<&'s PeerStatus> {
    if node == status.node || node == NodeId::of(&status.node).as_str() {
        bail!(
            "{node} is the node of the agent that was asked: stop that agent, then run this on another control-plane node"
        );
    }
    let named: Vec<&PeerStatus> = status
        .peers
        .iter()
        .filter(|peer| peer.name == node || peer.node == node)
        .collect();
    let Some(&peer) = named.iter().find(|peer| peer.core) else {
        let core = status.peers.iter().filter(|peer| peer.core);
        let mut names: Vec<&str> = core.map(|peer| peer.name.as_str()).collect();
        if names.is_empty() {
            names.push("none");
        }
        let names = names.join(", ");
        if !named.is_empty() {
            bail!(
                "{node} is a worker, which other nodes forget by themselves. Other control-plane nodes: {names}"
            );
        }
        bail!("the agent knows no control-plane node {node}. Other control-plane nodes: {names}");
    };
    if force {
        return Ok(peer);
    }

    // Refuse unless this agent can tell that the node is gone.
    let name = &peer.name;
    if status.isolated {
        bail!(
            "this node is isolated, so it does not know whether {name} is live. Ask another node, or use --force"
        );
    }
    if peer.alive {
        bail!(
            "{name} is live: stop its agent first, or use --force. It then leaves, and joins again when its agent is restarted"
        );
    }
    if let Some(endpoint) = status.answering_endpoint(peer) {
        bail!(
            "{name}'s endpoint {endpoint} answers, so it may be in use. Stop its apiserver first, or use --force"
        );
    }
    Ok(peer)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::engine::event::{HealthState, Role};
    use crate::report::admin::testing;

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
        removable(&status(state), node, force)
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn a_control_plane_node_that_is_away_is_removed_by_name_or_id() {
        for (state, node) in [
            (HealthState::Down, "cp-2"),
            (HealthState::Suspect, "id-cp-2"),
        ] {
            assert_eq!(removable(&status(state), node, false).unwrap().name, "cp-2");
        }
    }

    #[test]
    fn a_core_member_without_an_apiserver_can_be_removed() {
        let gone = PeerStatus {
            alive: false,
            core: true,
            ..testing::peer("infra", Role::Worker)
        };
        assert_eq!(
            removable(&testing::status(vec![gone]), "infra", false)
                .unwrap()
                .name,
            "infra"
        );
    }

    #[test]
    fn a_node_that_is_live_or_answers_is_removed_by_force_only() {
        assert!(rejected(HealthState::Down, "cp-1", false).contains("is live"));
        for state in [HealthState::Ready, HealthState::NotReady] {
            assert!(rejected(state, "cp-2", false).contains("10.0.0.2:6443 answers"));
        }
        assert_eq!(
            removable(&status(HealthState::Ready), "cp-2", true)
                .unwrap()
                .name,
            "cp-2"
        );
        assert_eq!(
            removable(&status(HealthState::Down), "cp-1", true)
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
    }
}
