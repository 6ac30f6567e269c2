//! Faults of the clients' own node. None of them disturbs a direct client.

use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use lab::agent::Agent;
use lab::machine::Machine;
use lab::time::secs;
use tokio::time::{Instant, sleep, sleep_until};

/// `RestartSec` of the agent's unit.
const RESTART_DELAY: Duration = secs(1);
const INPUT_CHAIN: &str = "chain input { type filter hook input priority 0;";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeFault {
    /// `nft flush ruleset`, which also stops conntrack.
    RulesetFlushed,
    /// A firewall's reload: the ruleset is flushed, but stateful rules replace it, so conntrack
    /// keeps running.
    RulesetReloaded,
    ConntrackFlushed,
    /// A new rule drops packets, for a time or for ever.
    Firewall(Blocked, Option<Duration>),
    AgentStalled(Duration),
    AgentKilled,
    /// With a handover of the connections.
    AgentRestarted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocked {
    NewConnections,
    AgentPort,
    Loopback,
}

/// When a fault really happened, after the start of the trial.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeEvent {
    pub(crate) fault: NodeFault,
    /// The fault took effect between `from` and `effective`.
    pub(crate) from: Duration,
    pub(crate) effective: Duration,
    pub(crate) to: Duration,
}

/// Injects each fault at its time after `began`. Faults that hit the agent's process run one at a
/// time, so they may start late.
pub(crate) async fn inject(
    faults: &[(Duration, NodeFault)],
    machine: &Machine,
    agent: &mut Agent,
    began: Instant,
) -> Result<Vec<NodeEvent>> {
    let agent = &tokio::sync::Mutex::new(agent);
    let events = faults
        .iter()
        .enumerate()
        .map(|(index, &(start, fault))| async move {
            sleep_until(began + start).await;
            let table = format!("table inet firewall{index}");
            let Some(script) = script(fault, &table) else {
                return hit_agent(fault, machine, *agent.lock().await, began).await;
            };
            let from = began.elapsed();
            machine.namespace.shell(&script).await?;
            let effective = began.elapsed();
            if let NodeFault::Firewall(_, Some(duration)) = fault {
                sleep(duration).await;
                // `delete` fails if another fault has flushed the ruleset meanwhile, so add the
                // table first.
                machine
                    .namespace
                    .shell(&format!("nft 'add {table}; delete {table}'"))
                    .await?;
            }
            Ok(NodeEvent {
                fault,
                from,
                effective,
                to: began.elapsed(),
            })
        });
    try_join_all(events).await
}

/// The command that begins a fault of the kernel; [`None`] for a fault of the agent.
fn script(fault: NodeFault, table: &str) -> Option<String> {
    Some(match fault {
        NodeFault::RulesetFlushed => "nft flush ruleset".to_owned(),
        NodeFault::RulesetReloaded => {
            format!(
                "nft 'flush ruleset; {table} {{ {INPUT_CHAIN} ct state established accept; }}; }}'"
            )
        }
        NodeFault::ConntrackFlushed => "conntrack -F".to_owned(),
        NodeFault::Firewall(blocked, _) => {
            let packets = match blocked {
                Blocked::NewConnections => "tcp dport 7445 ct state new",
                Blocked::AgentPort => "tcp dport 7445",
                Blocked::Loopback => "iif lo",
            };
            format!("nft '{table} {{ {INPUT_CHAIN} {packets} drop; }}; }}'")
        }
        NodeFault::AgentStalled(_) | NodeFault::AgentKilled | NodeFault::AgentRestarted => {
            return None;
        }
    })
}

async fn hit_agent(
    fault: NodeFault,
    machine: &Machine,
    agent: &mut Agent,
    began: Instant,
) -> Result<NodeEvent> {
    agent.process.check_running()?;
    let from = began.elapsed();
    let mut effective = from;
    match fault {
        NodeFault::AgentStalled(duration) => {
            agent.process.suspend()?;
            sleep(duration).await;
            agent.process.resume()?;
        }
        NodeFault::AgentKilled => {
            agent.process.kill();
            effective = began.elapsed();
            sleep(RESTART_DELAY).await;
            *agent = machine.spawn_agent()?;
        }
        _ => machine.restart(&mut agent.process).await?,
    }
    agent.wait_for_status().await?;
    Ok(NodeEvent {
        fault,
        from,
        effective,
        to: began.elapsed(),
    })
}
