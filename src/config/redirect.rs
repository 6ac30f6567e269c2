//! Where redirected connections go. The agent and the root service must agree on this.

use std::net::SocketAddr;

use super::types::Config;
use crate::world::address::dialable;

/// The agent sends its heartbeats to this port of each redirected address.
pub(crate) const HEARTBEAT_PORT: u16 = 7445;
/// The heartbeat port by which the agent signals that the redirect's hold-down period is over.
pub(crate) const STABLE_PORT: u16 = 7446;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Redirect {
    /// Where the clients connect.
    pub(crate) address: SocketAddr,
    /// Where their connections arrive; [`None`] if the agent has no listener in that address family.
    pub(crate) listener: Option<SocketAddr>,
}

impl Redirect {
    pub(crate) fn heartbeat_address(&self, is_stable: bool) -> SocketAddr {
        let port = if is_stable {
            STABLE_PORT
        } else {
            HEARTBEAT_PORT
        };
        SocketAddr::new(self.address.ip(), port)
    }
}

impl Config {
    /// Whether the root service has to change the kernel's rules for this agent.
    pub(crate) fn needs_root_service(&self) -> bool {
        self.redirect.is_some() || self.steer_pods.is_some()
    }

    /// All redirects, sorted. `resolved` are the addresses of [`Config::redirect`].
    pub(crate) fn redirects(&self, resolved: &[SocketAddr]) -> Vec<Redirect> {
        let mut redirects = Vec::new();
        for &address in resolved {
            let mut listeners = self.listen.iter().map(|listen| dialable(listen.addr));
            let listener =
                listeners.find(|addr| addr.is_ipv4() == address.is_ipv4() && addr.port() != 0);
            redirects.push(Redirect { address, listener });
        }
        redirects.sort();
        redirects.dedup();
        redirects
    }
}
