//! Checks of the agent's process and its ports.

use super::Facts;
use super::diagnosis::{Category, Finding, Level, error, none_of, skipped, warning};
use crate::engine::verdict::Level::{Degraded, Protected, Unprotected};
use crate::report::admin::AdminClient;
use crate::support::text::list;
use crate::world::real::socket_table::{Holder, Protocol, holders_of};

/// Enough for about 2,000 connections.
const MIN_DESCRIPTORS: f64 = 4096.0;

pub(super) async fn check(facts: &mut Facts, agent: &AdminClient) -> Category {
    let checks = [
        ("agent", "the agent answers", ask(facts, agent).await),
        ("verdict", "the node is protected", verdict(facts)),
        (
            "descriptors",
            "the agent may open enough files",
            descriptors(agent).await,
        ),
        ("ports", "no other program uses the ports", ports(facts)),
    ];
    Category::new("service", checks)
}

async fn ask(facts: &mut Facts, agent: &AdminClient) -> Finding {
    let status = facts
        .status
        .insert(agent.status().await.map_err(error)?.parsed);
    facts.peers = status
        .peers
        .iter()
        .filter(|peer| peer.alive)
        .cloned()
        .collect();
    if let Some(config) = facts
        .config
        .as_ref()
        .filter(|config| (&config.cluster, &config.node) != (&status.cluster, &status.node))
    {
        let running = format!(
            "the agent runs as node {} of cluster {}",
            status.node, status.cluster
        );
        return Err(warning(format!(
            "{running}, but the configuration says {} of {}; restart it",
            config.node, config.cluster
        )));
    }
    Ok(format!("{} at {}", status.role.as_str(), status.admin))
}

fn verdict(facts: &Facts) -> Finding {
    let verdict = &facts.status()?.verdict;
    match verdict.level {
        Protected if verdict.findings.is_empty() => Ok(verdict.reason.clone()),
        Protected | Degraded => Err(warning(verdict)),
        Unprotected => Err(error(verdict)),
    }
}

async fn descriptors(agent: &AdminClient) -> Finding {
    let metrics = agent
        .metrics()
        .await
        .map_err(|_| skipped("needs a running agent"))?;
    let value = |name: &str| {
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok())
    };
    let (open, max) = value("process_open_fds ")
        .zip(value("process_max_fds "))
        .ok_or_else(|| skipped("the agent has no /proc"))?;
    let usage = format!("{open} of {max} in use");
    if max < MIN_DESCRIPTORS || open > 0.8 * max {
        Err(warning(format!(
            "too few are left: {usage}; raise LimitNOFILE"
        )))
    } else {
        Ok(usage)
    }
}

fn ports(facts: &Facts) -> Finding {
    let config = facts.config()?;
    let tcp = config
        .listen
        .iter()
        .chain([&config.admin])
        .map(|listen| (Protocol::Tcp, listen.addr));
    let udp = config
        .gossip
        .iter()
        .map(|gossip| (Protocol::Udp, gossip.listen.addr));
    let (mut problems, mut is_complete) = (Vec::new(), true);
    for (protocol, addr) in tcp.chain(udp) {
        let Some(holders) = holders_of(protocol, addr) else {
            continue;
        };
        is_complete &= !holders.is_empty();
        let is_agents = facts.status.as_ref().is_some_and(|status| {
            protocol == Protocol::Udp && status.gossip.is_some()
                || status.admin == addr
                || status.listen.contains(&addr)
        });
        // systemd holds the sockets of a socket unit.
        let is_foreign = |holder: &Holder| {
            !facts.agent_users.contains(&holder.user)
                || !(is_agents || holder.is_prismesh() || holder.pid == 1)
        };
        let foreign = list(holders.into_iter().filter(is_foreign));
        problems.extend((!foreign.is_empty()).then(|| format!("{addr} is used by {foreign}")));
    }
    none_of(Level::Error, problems)?;
    if is_complete {
        Ok(String::new())
    } else {
        Err(skipped("needs root to see which programs use them"))
    }
}
