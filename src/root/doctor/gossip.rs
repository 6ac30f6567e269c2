//! Checks of the way to the other nodes, and of their keys and versions.

use std::net::SocketAddr;

use futures_util::future::join_all;

use super::Facts;
use super::diagnosis::{Category, Finding, Level, none_of, skipped, warning};
use crate::admin::PeerStatus;
use crate::config::{Config, HostPort};
use crate::engine::event::Role;
use crate::gossip::{Keyring, reachability};
use crate::root::resolve::resolve;
use crate::support::text::list;
use crate::world::real::RealDatagram;

/// Whether a node has answered.
struct Answers {
    addr: SocketAddr,
    has_answered: bool,
}

pub(super) async fn check(facts: &Facts) -> Category {
    let mut names: Vec<&HostPort> = Vec::new();
    if let Some(config) = &facts.config
        && let Some(gossip) = &config.gossip
    {
        names.extend(&gossip.seeds);
    }
    let addrs = join_all(names.iter().copied().map(resolve)).await;
    let mut core_addrs = Vec::new();
    if let Some(status) = &facts.status {
        for peer in status
            .peers
            .iter()
            .filter(|peer| peer.role == Role::ControlPlane)
        {
            core_addrs.push(peer.address);
        }
    }
    // All nodes are asked at once, so that the timeouts of silent nodes overlap.
    let (seeds, core) = match (&facts.config, &facts.keyring) {
        (Some(config), Some(keyring)) => tokio::join!(
            ask(config, keyring, addrs.concat()),
            ask(config, keyring, core_addrs)
        ),
        _ => (Vec::new(), Vec::new()),
    };

    let checks = [
        (
            "seed-names",
            "the seeds resolve",
            seed_names(facts, &names, &addrs),
        ),
        ("seeds", "the seeds answer", seeds_answer(facts, &seeds)),
        (
            "udp",
            "UDP passes to all control-plane nodes and back",
            udp(facts, &core),
        ),
        (
            "key-ids",
            "all live nodes have the same keys",
            key_ids(facts),
        ),
        (
            "versions",
            "all live nodes run the same version",
            versions(facts),
        ),
    ];
    Category::new("gossip", checks)
}

async fn ask(config: &Config, keyring: &Keyring, addrs: Vec<SocketAddr>) -> Vec<Answers> {
    join_all(addrs.into_iter().map(|addr| ask_one(config, keyring, addr))).await
}

async fn ask_one(config: &Config, keyring: &Keyring, addr: SocketAddr) -> Answers {
    let has_answered = reachability::answers(&RealDatagram, keyring, &config.cluster, addr).await;
    Answers { addr, has_answered }
}

fn seed_names(facts: &Facts, names: &[&HostPort], addrs: &[Vec<SocketAddr>]) -> Finding {
    if facts.config()?.gossip.is_none() {
        return Err(skipped("gossip is off"));
    }
    if names.is_empty() {
        // The first control-plane node has no other node to ask, and later nodes contact it.
        if !facts.config()?.apiservers.is_empty() {
            return Err(skipped("no other control-plane node is configured"));
        }
        return Err(warning("`seeds` is empty"));
    }
    let mut unresolved = Vec::new();
    for (name, addrs) in names.iter().zip(addrs) {
        if addrs.is_empty() {
            unresolved.push(format!("{name} has no address"));
        }
    }
    // One seed is enough to find the cluster.
    if unresolved.len() < names.len() {
        none_of(Level::Warning, unresolved)
    } else {
        none_of(Level::Error, unresolved)
    }
}

fn seeds_answer(facts: &Facts, seeds: &[Answers]) -> Finding {
    if seeds.is_empty() {
        return Err(skipped("needs seeds and a keyring"));
    }
    let silent: Vec<SocketAddr> = seeds
        .iter()
        .filter(|answers| !answers.has_answered && !facts.may_be_removed(answers.addr.ip()))
        .map(|answers| answers.addr)
        .collect();
    let problem = format!(
        "no answer from {}: no agent there, blocked UDP, or another keyring or `cluster`",
        list(&silent)
    );
    // The verdict says what the silence costs.
    if silent.is_empty() {
        Ok(String::new())
    } else {
        Err(warning(problem))
    }
}

/// The agent's own state counts too: a firewall may treat its port differently from that of this
/// command.
fn udp(facts: &Facts, core: &[Answers]) -> Finding {
    let status = facts.status()?;
    if status.gossip.is_none() {
        return Err(skipped("gossip is off"));
    }
    if status.isolated {
        return Err(warning("no control-plane node answers the agent"));
    }
    if facts.keyring.is_none() {
        return Err(skipped("needs a keyring"));
    }
    if !status
        .peers
        .iter()
        .any(|peer| peer.role == Role::ControlPlane)
    {
        return Err(skipped("no other control-plane node is known"));
    }

    let mut problems = Vec::new();
    for peer in status
        .peers
        .iter()
        .filter(|peer| peer.role == Role::ControlPlane)
    {
        let PeerStatus { name, address, .. } = peer;
        if !peer.alive {
            problems.push(format!("the agent does not hear {name} at {address}"));
        } else if core
            .iter()
            .any(|one| one.addr == *address && !one.has_answered)
        {
            problems.push(format!(
                "{name} is live, but does not answer this machine at {address}"
            ));
        }
    }
    none_of(Level::Warning, problems)
}

fn key_ids(facts: &Facts) -> Finding {
    let own = &facts.status()?.keys;
    let Some(own_primary) = own.first() else {
        return Err(skipped("the agent has no keyring"));
    };
    let in_use = list(own);
    if let Some(keyring) = &facts.keyring {
        let in_file = list(keyring.key_ids());
        if in_file != in_use {
            return Err(warning(format!(
                "the agent uses {in_use}, but its file has {in_file}"
            )));
        }
    }
    knows_all_nodes(facts)?;

    let mut level = Level::Warning;
    let mut problems = Vec::new();
    // This node counts too.
    let mut compared = 1;
    for PeerStatus { name, keys, .. } in &facts.peers {
        let Some(primary) = keys.first() else {
            continue;
        };
        compared += 1;
        if keys != own {
            problems.push(format!("{name} has {}; this node has {in_use}", list(keys)));
        }
        // Keyrings differ during a rotation. That works while each has the other's primary key.
        if !keys.contains(own_primary) || !own.contains(primary) {
            level = Level::Error;
        }
    }
    none_of(level, problems)?;
    Ok(format!("{compared} compared"))
}

fn versions(facts: &Facts) -> Finding {
    let own = &facts.status()?.version;
    let mut versions = vec![("this command", env!("CARGO_PKG_VERSION"))];
    for peer in &facts.peers {
        versions.push((&peer.name, &peer.version));
    }
    let mut problems = Vec::new();
    for (name, version) in versions {
        if version != own {
            problems.push(format!(
                "{name} has version {version}; this node's agent has {own}"
            ));
        }
    }
    none_of(Level::Warning, problems)?;
    knows_all_nodes(facts)?;
    Ok(own.clone())
}

/// Skips a comparison with other nodes on a worker, whose agent knows only the control plane.
fn knows_all_nodes(facts: &Facts) -> Finding {
    let status = facts.status()?;
    if status.core || status.gossip.is_none() {
        Ok(String::new())
    } else {
        Err(skipped("run this on a control-plane node"))
    }
}
