//! Where redirected connections go. The agent and the root service must agree on this.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::types::Config;
use crate::world::address::{dialable, pod_listener};

/// The agent sends its heartbeats to this port of each redirected address.
pub(crate) const HEARTBEAT_PORT: u16 = 7445;
/// The port for the heartbeats of a redirect that has settled.
pub(crate) const SETTLED_PORT: u16 = 7446;

/// Whose connections are redirected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Clients {
    /// Programs in the node's network that connect to the load balancer.
    Host,
    /// Pods that connect to the ClusterIP.
    Pods,
}

impl Clients {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Clients::Host => "host",
            Clients::Pods => "pods",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Redirect {
    pub(crate) clients: Clients,
    /// Where the clients connect.
    pub(crate) address: SocketAddr,
    /// Where their connections arrive; [`None`] if the agent has no listener in that address family.
    pub(crate) listener: Option<SocketAddr>,
}

impl Redirect {
    /// `listeners` are those of the setting `listen`.
    pub(crate) fn new(
        clients: Clients,
        address: SocketAddr,
        listeners: impl Iterator<Item = SocketAddr>,
    ) -> Redirect {
        let listener = match clients {
            Clients::Host => (listeners.map(dialable))
                .find(|addr| addr.is_ipv4() == address.is_ipv4() && addr.port() != 0),
            Clients::Pods => Some(pod_listener(address)),
        };
        Redirect {
            clients,
            address,
            listener,
        }
    }

    pub(crate) fn heartbeat_address(&self, is_settled: bool) -> SocketAddr {
        let port = if is_settled {
            SETTLED_PORT
        } else {
            HEARTBEAT_PORT
        };
        SocketAddr::new(self.address.ip(), port)
    }
}

impl Config {
    pub(crate) fn has_redirect(&self) -> bool {
        self.redirect.is_some() || self.redirect_pods.is_some()
    }

    /// All redirects, sorted. `resolved` are the addresses of [`Config::redirect`].
    pub(crate) fn redirects(&self, resolved: &[SocketAddr]) -> Vec<Redirect> {
        let listeners = self.listen.iter().map(|listen| listen.addr);
        let new = |clients, address| Redirect::new(clients, address, listeners.clone());
        let host = resolved.iter().map(|&address| new(Clients::Host, address));
        let pods = self
            .redirect_pods
            .map(|address| new(Clients::Pods, address));
        let mut redirects: Vec<Redirect> = host.chain(pods).collect();
        redirects.sort();
        redirects.dedup();
        redirects
    }
}
