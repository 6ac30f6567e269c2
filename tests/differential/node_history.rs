//! The errors that a fault of the node may cause. Each error must come in time, and the root service
//! must have logged its cause, unless the agent was killed.

use std::time::Duration;

use lab::time::secs;

use super::exemption::{Exemption, RESET_DELAY};
use super::node_faults::{NodeEvent, NodeFault};

/// A client whose connection does not survive gets an error within this time.
const ERROR_BOUND: Duration = secs(8);
/// New connections take their old path within this time after the agent has become unreachable.
pub(crate) const LAPSE_BOUND: Duration = secs(4);

/// What happened on the node during a trial.
pub(crate) struct NodeHistory {
    pub(crate) events: Vec<NodeEvent>,
    pub(crate) root_log: String,
    pub(crate) agent_log: String,
}

/// The error of a client of the load balancer's address.
#[derive(Clone, Copy)]
pub(crate) struct Failure {
    pub(crate) port: u16,
    /// [`None`] if the connection ended too early to tell.
    pub(crate) was_redirected: Option<bool>,
    /// The client never connected, and the holder of the address failed soon after its first SYN.
    pub(crate) has_missed_server: bool,
    pub(crate) connected: Duration,
    /// A client that pauses is not kept waiting before this time.
    pub(crate) waits_from: Duration,
    pub(crate) at: Duration,
}

impl NodeHistory {
    pub(crate) fn exemption(&self, failure: Failure) -> Option<Exemption> {
        if failure.was_redirected != Some(true) && self.has_reset(failure.port, "(bypass)") {
            return Some(Exemption::Bypass);
        }
        if failure.has_missed_server && self.has_delayed(failure.connected) {
            return Some(Exemption::Delayed);
        }
        let is_lost = self.has_reset(failure.port, "(lost)");
        let is_repaired = self.root_log.contains("has loaded the rules again");
        self.events.iter().find_map(|event| {
            let latest = event.effective.max(failure.waits_from) + ERROR_BOUND;
            // The kernel first delivers what a killed agent had written, at the pace of the client.
            let is_late = failure.at > latest && (is_lost || event.fault != NodeFault::AgentKilled);
            if failure.at < event.from || is_late {
                return None;
            }
            let was_hit =
                failure.was_redirected != Some(false) && failure.connected <= event.effective;
            match event.fault {
                NodeFault::AgentStalled(_) | NodeFault::AgentRestarted => None,
                _ if is_lost => Some(Exemption::Lost),
                NodeFault::AgentKilled if was_hit => Some(Exemption::Killed),
                NodeFault::RulesetFlushed | NodeFault::RulesetReloaded
                    if was_hit && is_repaired =>
                {
                    Some(Exemption::Flushed)
                }
                _ => None,
            }
        })
    }

    /// Whether a client that connected at this time may have gone past the agent.
    pub(crate) fn may_have_lapsed(&self, at: Duration) -> bool {
        self.agent_log.contains("has lapsed") || self.events.iter().any(|event| event.from <= at)
    }

    /// For how long faults in this period have held up the agent's connections.
    pub(crate) fn delay(&self, from: Duration, to: Duration) -> Duration {
        let mut delay = Duration::ZERO;
        for event in &self.events {
            if event.from <= to && event.to >= from {
                delay += event.to - event.from;
            }
        }
        delay
    }

    /// When the agent may have ordered a reset that arrived at this time. A stall postpones the reset.
    pub(crate) fn before_stalls(&self, mut reset: Duration) -> Duration {
        for event in self.events.iter().rev() {
            if matches!(event.fault, NodeFault::AgentStalled(_))
                && (event.from..=event.to + RESET_DELAY).contains(&reset)
            {
                reset = event.from;
            }
        }
        reset
    }

    /// Whether a dial at this time has met a new firewall rule before the redirect could lapse.
    fn has_delayed(&self, dialled: Duration) -> bool {
        self.root_log.contains("has released dials")
            && self.events.iter().any(|event| {
                matches!(event.fault, NodeFault::Firewall(..))
                    && (event.from..=event.effective + LAPSE_BOUND).contains(&dialled)
            })
    }

    fn has_reset(&self, port: u16, reason: &str) -> bool {
        let lists = self
            .root_log
            .lines()
            .filter_map(|line| line.split_once(reason));
        lists
            .flat_map(|(_, clients)| clients.split(','))
            .any(|client| client.ends_with(&format!(":{port}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILURE: Failure = Failure {
        port: 40_000,
        was_redirected: Some(true),
        has_missed_server: false,
        connected: secs(0),
        waits_from: secs(0),
        at: secs(13),
    };

    fn history(fault: NodeFault, root_log: &str) -> NodeHistory {
        NodeHistory {
            events: vec![NodeEvent {
                fault,
                from: secs(5),
                effective: secs(5),
                to: secs(5),
            }],
            root_log: root_log.to_owned(),
            agent_log: String::new(),
        }
    }

    #[test]
    fn a_reset_is_exempt_only_for_the_named_client_and_within_8_s() {
        let log =
            "has reset connections to 10.0.0.10:6443 (lost): 10.0.0.31:40000, 10.0.0.31:40002";
        let node = history(NodeFault::ConntrackFlushed, log);
        assert_eq!(node.exemption(FAILURE), Some(Exemption::Lost));
        assert_eq!(
            node.exemption(Failure {
                port: 4_000,
                ..FAILURE
            }),
            None
        );
        assert_eq!(
            node.exemption(Failure {
                at: secs(14),
                ..FAILURE
            }),
            None
        );
        assert_eq!(
            history(NodeFault::AgentRestarted, log).exemption(FAILURE),
            None
        );
    }

    #[test]
    fn a_flush_that_root_has_not_noticed_exempts_nothing() {
        assert_eq!(
            history(NodeFault::RulesetFlushed, "").exemption(FAILURE),
            None
        );
    }

    #[test]
    fn a_killed_agent_exempts_only_its_own_connections() {
        let node = history(NodeFault::AgentKilled, "");
        assert_eq!(node.exemption(FAILURE), Some(Exemption::Killed));
        assert_eq!(
            node.exemption(Failure {
                connected: secs(6),
                ..FAILURE
            }),
            None
        );
        assert_eq!(
            node.exemption(Failure {
                was_redirected: Some(false),
                ..FAILURE
            }),
            None
        );
    }
}
