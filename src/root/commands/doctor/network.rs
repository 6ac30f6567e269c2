//! Checks that no other program uses the agent's ports, and that gossip peers answer over UDP.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::outcome::Outcome;
use crate::admin::Status;
use crate::config::Config;
use crate::engine::event::Role;
use crate::gossip::{Keyring, reachability};
use crate::root::node::resolve::resolve;
use crate::support::text::list;
use crate::world::real::RealDatagram;
use crate::world::real::socket_table::{Protocol, holders_of};

pub(super) fn ports(config: &Config) -> Outcome {
    let mut ports = vec![(Protocol::Tcp, config.admin.addr)];
    ports.extend(
        config
            .listen
            .iter()
            .map(|listen| (Protocol::Tcp, listen.addr)),
    );
    ports.extend(
        config
            .gossip
            .iter()
            .map(|gossip| (Protocol::Udp, gossip.listen.addr)),
    );
    let (mut errors, mut hidden) = (Vec::new(), Vec::new());
    for (protocol, addr) in ports {
        let mut holders = match holders_of(protocol, addr) {
            Ok(Some(holders)) => holders,
            Ok(None) => continue,
            Err(error) => return Outcome::Skipped(format!("cannot list the sockets: {error}")),
        };
        if holders.is_empty() {
            hidden.push(addr);
        }
        // PID 1 is no conflict: systemd holds the agent's ports for socket activation.
        holders.retain(|holder| !holder.is_prismesh() && holder.pid != 1);
        if !holders.is_empty() {
            errors.push(format!("{addr} is used by {}", list(holders)));
        }
    }
    if errors.is_empty() && !hidden.is_empty() {
        return Outcome::Skipped(format!(
            "needs root on the node to see which program uses {}",
            list(hidden)
        ));
    }
    Outcome::of(&errors, &[], "no other program uses them".into())
}

/// Sends a datagram to each seed and each known control-plane node.
pub(super) async fn udp(
    config: &Config,
    keyring: Option<&Keyring>,
    status: Option<&Status>,
) -> Outcome {
    let (Some(gossip), Some(keyring)) = (&config.gossip, keyring) else {
        return Outcome::Skipped("needs gossip and its keyring".into());
    };
    let (mut nodes, mut warnings) = (BTreeSet::new(), Vec::new());
    for seed in &gossip.seeds {
        match resolve(seed).await {
            Ok(addrs) if addrs.is_empty() => warnings.push(format!("{seed} has no address")),
            Ok(addrs) => nodes.extend(addrs),
            Err(error) => warnings.push(error.to_string()),
        }
    }
    if let Some(status) = status {
        let members = status
            .peers
            .iter()
            .filter(|peer| peer.role == Role::ControlPlane);
        nodes.extend(members.map(|peer| peer.address));
        nodes.retain(|addr| !status.may_have_left(addr.ip()));
    }
    if nodes.is_empty() && warnings.is_empty() {
        return Outcome::Skipped("no other node is known".into());
    }

    let answers = nodes
        .iter()
        .map(|addr| reachability::answers(&RealDatagram, keyring, &config.cluster, *addr));
    for (addr, has_answered) in nodes.iter().zip(join_all(answers).await) {
        if !has_answered {
            warnings.push(format!("no answer from {addr}"));
        }
    }
    Outcome::of(&[], &warnings, format!("answers from {}", list(nodes)))
}
