//! Checks of the way to the other nodes, and of their keys and versions.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::future::join_all;

use super::Facts;
use super::diagnosis::{Category, Finding, Level, error, none_of, skipped, warning};
use crate::admin::PeerStatus;
use crate::config::{Config, HostPort};
use crate::engine::Endpoint;
use crate::gossip::Keyring;
use crate::gossip::crypto::MAX_DATAGRAM;
use crate::gossip::ping::{Size, ping};
use crate::root::resolve::resolve;
use crate::support::text::list;
use crate::world::real::RealDatagram;

/// What a node answered to a small and to a large datagram.
struct Answers {
    addr: SocketAddr,
    small: bool,
    large: Option<Vec<Endpoint>>,
}

/// Also returns the apiservers that the seeds have named.
pub(super) async fn check(facts: &Facts) -> (Category, Vec<Endpoint>) {
    let names: Vec<&HostPort> = facts
        .config
        .iter()
        .flat_map(|config| &config.gossip)
        .flat_map(|gossip| &gossip.seeds)
        .collect();
    let addrs = join_all(names.iter().copied().map(resolve)).await;
    let core = facts
        .status
        .iter()
        .flat_map(|status| &status.peers)
        .filter(|peer| peer.core)
        .map(|peer| peer.address);
    let (seeds, core) = match facts.config.as_ref().zip(facts.keyring.as_ref()) {
        Some((config, keyring)) => tokio::join!(
            ask(config, keyring, addrs.concat()),
            ask(config, keyring, core.collect())
        ),
        None => (Vec::new(), Vec::new()),
    };
    let mut checks = vec![
        (
            "seed-names",
            "the seeds resolve",
            seed_names(facts, &names, &addrs),
        ),
        ("seeds", "the seeds answer", seeds_answer(facts, &seeds)),
        (
            "mtu",
            "the largest datagrams pass",
            mtu(seeds.iter().chain(&core)),
        ),
    ];
    if !facts.is_before_start {
        checks.extend([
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
        ]);
    }
    (
        Category::new("gossip", checks),
        seeds
            .into_iter()
            .filter_map(|answers| answers.large)
            .flatten()
            .collect(),
    )
}

async fn ask(config: &Config, keyring: &Keyring, addrs: Vec<SocketAddr>) -> Vec<Answers> {
    let ask_one = async |addr| {
        let ping = |size| ping(&RealDatagram, keyring, &config.cluster, addr, size);
        let (small, large) = tokio::join!(ping(Size::Smallest), ping(Size::Largest));
        Answers {
            addr,
            small: small.is_some() || large.is_some(),
            large,
        }
    };
    join_all(addrs.into_iter().map(&ask_one)).await
}

fn seed_names(facts: &Facts, names: &[&HostPort], addrs: &[Vec<SocketAddr>]) -> Finding {
    facts
        .config()?
        .gossip
        .as_ref()
        .ok_or_else(|| skipped("gossip is off"))?;
    if names.is_empty() {
        return Err(warning("`seeds` is empty"));
    }
    let level = if addrs.iter().all(Vec::is_empty) {
        Level::Error
    } else {
        Level::Warning
    };
    none_of(
        level,
        names
            .iter()
            .zip(addrs)
            .filter(|(_, addrs)| addrs.is_empty())
            .map(|(name, _)| format!("{name} has no address")),
    )
}

fn seeds_answer(facts: &Facts, seeds: &[Answers]) -> Finding {
    if seeds.is_empty() {
        return Err(skipped("needs seeds and a keyring"));
    }
    let silent: Vec<SocketAddr> = seeds
        .iter()
        .filter(|answers| !answers.small)
        .map(|answers| answers.addr)
        .collect();
    let problem = format!(
        "no answer from {}: no agent there, blocked UDP, or another keyring or `cluster`",
        list(&silent)
    );
    // One control-plane node has to be the first.
    let may_be_first = facts.is_before_start && facts.config()?.is_core();
    match silent.len() {
        0 => Ok(String::new()),
        count if count == seeds.len() && !may_be_first => Err(error(problem)),
        _ => Err(warning(problem)),
    }
}

fn mtu<'a>(all: impl Iterator<Item = &'a Answers>) -> Finding {
    let passes: BTreeMap<_, _> = all
        .filter(|answers| answers.small)
        .map(|one| (one.addr, one.large.is_some()))
        .collect();
    if passes.is_empty() {
        return Err(skipped("no node answers"));
    }
    let failing = passes.iter().filter(|(_, passes)| !**passes);
    none_of(
        Level::Error,
        failing.map(|(addr, _)| {
            format!("{addr} answers small datagrams, but not those of {MAX_DATAGRAM} bytes")
        }),
    )
}

/// The agent's own state counts too: a firewall may treat its port differently from that of this
/// command.
fn udp(facts: &Facts, core: &[Answers]) -> Finding {
    let status = facts.status()?;
    status.gossip.ok_or_else(|| skipped("gossip is off"))?;
    if status.isolated {
        return Err(error("no control-plane node answers the agent"));
    }
    facts
        .keyring
        .as_ref()
        .ok_or_else(|| skipped("needs a keyring"))?;
    let problem = |peer: &PeerStatus| {
        let PeerStatus { name, address, .. } = peer;
        let is_silent = core
            .iter()
            .any(|answers| answers.addr == *address && !answers.small);
        match (peer.alive, is_silent) {
            (true, false) => None,
            (true, true) => Some(format!(
                "{name} is live, but does not answer this machine at {address}"
            )),
            (false, _) => Some(format!("the agent does not hear {name} at {address}")),
        }
    };
    status
        .peers
        .iter()
        .find(|peer| peer.core)
        .ok_or_else(|| skipped("no other control-plane node is known"))?;
    none_of(
        Level::Warning,
        status
            .peers
            .iter()
            .filter(|peer| peer.core)
            .filter_map(problem),
    )
}

fn key_ids(facts: &Facts) -> Finding {
    let own = &facts.status()?.keys;
    let primary = own
        .first()
        .ok_or_else(|| skipped("the agent has no keyring"))?;
    if let Some(file) = facts
        .keyring
        .as_ref()
        .map(|keyring| list(keyring.key_ids()))
        .filter(|file| *file != list(own))
    {
        return Err(warning(format!(
            "the agent uses {}, but its file has {file}",
            list(own)
        )));
    }
    knows_all_nodes(facts)?;
    let differing: Vec<&PeerStatus> = facts
        .peers
        .iter()
        .filter(|peer| !peer.keys.is_empty() && peer.keys != *own)
        .collect();
    let is_compatible =
        |peer: &&PeerStatus| peer.keys.contains(primary) && own.contains(&peer.keys[0]);
    let level = if differing.iter().all(is_compatible) {
        Level::Warning
    } else {
        Level::Error
    };
    none_of(
        level,
        differing.iter().map(|peer| {
            format!(
                "{} has {}; this node has {}",
                peer.name,
                list(&peer.keys),
                list(own)
            )
        }),
    )?;
    Ok(format!(
        "{} compared",
        facts
            .peers
            .iter()
            .filter(|peer| !peer.keys.is_empty())
            .count()
            + 1
    ))
}

fn versions(facts: &Facts) -> Finding {
    let own = &facts.status()?.version;
    let others = facts
        .peers
        .iter()
        .filter_map(|peer| Some((peer.name.as_str(), peer.version.as_deref()?)));
    let differing = [("this command", env!("CARGO_PKG_VERSION"))]
        .into_iter()
        .chain(others)
        .filter(|(_, version)| version != own);
    none_of(
        Level::Warning,
        differing.map(|(name, version)| {
            format!("{name} has version {version}; this node's agent has {own}")
        }),
    )?;
    knows_all_nodes(facts)?;
    Ok(own.clone())
}

/// Skips a comparison with other nodes on a worker, whose agent knows neither their keys nor their
/// versions.
fn knows_all_nodes(facts: &Facts) -> Finding {
    let status = facts.status()?;
    if status.core || status.gossip.is_none() {
        Ok(String::new())
    } else {
        Err(skipped("run this on a control-plane node"))
    }
}
