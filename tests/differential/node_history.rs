//! The errors that a fault of the node may cause, and how soon a client must get them.

use std::time::Duration;

use super::exemption::{Exemption, FAILOVER_TIME};
use super::node_faults::{NodeEvent, NodeFault};

/// What happened on the node during a trial.
pub(crate) struct NodeHistory {
    pub(crate) events: Vec<NodeEvent>,
}

/// The failure of a client of prismesh, which dials the load balancer's address.
#[derive(Clone, Copy)]
pub(crate) struct Failure {
    /// [`None`] if the connection ended too early to tell.
    pub(crate) was_redirected: Option<bool>,
    /// The client never connected, and the apiserver that holds the VIP failed while the client
    /// tried.
    pub(crate) has_missed_server: bool,
    pub(crate) connected: Duration,
    /// When the client began to wait for data: at `connected`, or after its pause if it pauses
    /// before reading. The time limit for its error does not start earlier.
    pub(crate) waits_from: Duration,
    pub(crate) at: Duration,
}

impl NodeHistory {
    pub(crate) fn exemption(&self, failure: Failure) -> Option<Exemption> {
        if failure.was_redirected == Some(false) {
            return Some(Exemption::Bypass);
        }
        self.events.iter().find_map(|event| {
            if failure.at < event.from {
                return None;
            }
            if failure.has_missed_server && failure.connected <= event.to + FAILOVER_TIME {
                return Some(Exemption::Delayed);
            }
            let was_open = failure.connected <= event.effective;
            let is_in_time = failure.at <= event.effective.max(failure.waits_from) + FAILOVER_TIME;
            match event.fault {
                NodeFault::AgentStalled(_) | NodeFault::AgentRestarted => None,
                // No time limit: the kernel first delivers what the agent had written, so a client
                // that reads slowly sees the error late.
                NodeFault::AgentKilled => was_open.then_some(Exemption::Killed),
                // `was_open` does not matter: a firewall rule also hits connections that are opened
                // later.
                NodeFault::Firewall(..) => is_in_time.then_some(Exemption::Lost),
                NodeFault::RulesetFlushed
                | NodeFault::RulesetReloaded
                | NodeFault::ConntrackFlushed => {
                    (was_open && is_in_time).then_some(Exemption::Lost)
                }
            }
        })
    }

    /// Whether a fault of the node had begun by this time. If so, the redirect may have expired,
    /// and a client that connected then may have bypassed the agent.
    pub(crate) fn may_have_expired(&self, at: Duration) -> bool {
        self.events.iter().any(|event| event.from <= at)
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
}

#[cfg(test)]
mod tests {
    use lab::time::secs;

    use super::*;

    const FAILURE: Failure = Failure {
        was_redirected: Some(true),
        has_missed_server: false,
        connected: secs(0),
        waits_from: secs(0),
        at: secs(13),
    };

    fn history(fault: NodeFault) -> NodeHistory {
        NodeHistory {
            events: vec![NodeEvent {
                fault,
                from: secs(5),
                effective: secs(5),
                to: secs(5),
            }],
        }
    }

    #[test]
    fn a_flush_exempts_only_errors_within_8_s_and_a_restart_none() {
        let node = history(NodeFault::ConntrackFlushed);
        assert_eq!(node.exemption(FAILURE), Some(Exemption::Lost));
        let late = Failure {
            at: secs(14),
            ..FAILURE
        };
        assert_eq!(node.exemption(late), None);
        assert_eq!(history(NodeFault::AgentRestarted).exemption(FAILURE), None);
    }

    #[test]
    fn a_killed_agent_exempts_only_its_own_connections() {
        let node = history(NodeFault::AgentKilled);
        assert_eq!(node.exemption(FAILURE), Some(Exemption::Killed));
        let new = Failure {
            connected: secs(6),
            ..FAILURE
        };
        assert_eq!(node.exemption(new), None);
    }
}
