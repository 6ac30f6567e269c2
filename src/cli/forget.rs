//! `prismesh forget`: removes a control-plane node that is gone for good.
//!
//! The removal is signed here with the full keyring and handed to the local agent, which
//! distributes the removal.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;

use super::admin::{AgentOptions, runtime};
use super::output::{Failure, print, printable};
use crate::admin::{PeerStatus, Status};
use crate::config::{MAX_FILE_BYTES, Setting};
use crate::engine::NodeId;
use crate::gossip::crypto::Keyring;
use crate::gossip::wire::{Item, Removal};
use crate::world::Store as _;
use crate::world::real;

#[derive(Debug, Args)]
pub(super) struct Forget {
    /// The name or ID of the control-plane node
    node: String,

    /// Remove it although it is live or one of its endpoints answers
    #[arg(long)]
    force: bool,

    /// The full keyring [default: as configured]
    #[arg(long, value_name = "FILE")]
    keyring: Option<PathBuf>,

    #[command(flatten)]
    agent: AgentOptions,
}

impl Forget {
    pub(super) fn execute(self) -> Result<(), Failure> {
        runtime()?.block_on(async {
            let (file, cluster) = self.configured().await?;
            let keyring = read_full_keyring(&file).await?;
            let status = self.agent.client().status().await?.parsed;
            let removal = removal(&status, &self.node, cluster.as_deref(), self.force)?;
            let name = removal.name.clone();
            let signed = Item::Removal(removal)
                .sign(&keyring, &status.cluster)
                .context("cannot sign the removal")?;
            self.agent.client().forget(&signed.bytes).await?;
            print(&format!(
                "{name} is removed. Every other node drops its endpoints within seconds, unless\n\
                 another control-plane node announces them too. A node that is away does so when\n\
                 it returns. If prismesh is started again on {name}, it joins again.\n",
                name = printable(&name)
            ))
        })
    }

    /// The file of the keyring, and the cluster's ID if it was set explicitly.
    async fn configured(&self) -> Result<(PathBuf, Option<String>), Failure> {
        let (layer, _) = self.agent.client().0.merge(&real::Files).await?;
        let file = self
            .keyring
            .clone()
            .or_else(|| layer.text(Setting::Keyring).map(PathBuf::from));
        let file = file.ok_or_else(|| {
            anyhow!("no keyring is configured: give the full keyring with --keyring FILE")
        })?;
        Ok((file, layer.text(Setting::Cluster).map(str::to_owned)))
    }
}

async fn read_full_keyring(path: &Path) -> anyhow::Result<Keyring> {
    let text = real::Files
        .read(path, MAX_FILE_BYTES)
        .await
        .with_context(|| format!("cannot read the keyring {}", path.display()))?;
    let keyring =
        Keyring::parse(&text).with_context(|| format!("{} is not a keyring", path.display()))?;
    if !keyring.is_full() {
        bail!(
            "{} is a reader keyring, which cannot sign; run this on a control-plane node, which has the full keyring, or give its \
             file with --keyring",
            path.display()
        );
    }
    Ok(keyring)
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
    use crate::admin::status::UpstreamStatus;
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
        let upstream = UpstreamStatus {
            endpoint,
            state,
            sources: Vec::new(),
            rtt_ms: None,
            cluster_connections: None,
            connections: 0,
            best: false,
            eligible: true,
            reason: String::new(),
            unreachable: false,
            reasons: Vec::new(),
        };
        Status {
            upstreams: vec![upstream],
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
