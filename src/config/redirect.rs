//! The addresses and ports of the nftables redirect, shared by the agent and the root service.

use std::io;
use std::net::SocketAddr;

use super::types::Config;
use crate::world::address::dialable;
use crate::world::real::is_own_address;

/// The destination port of heartbeats: TCP connections that the agent makes to each redirected IP
/// address. The nftables rules redirect clients only while heartbeats keep arriving.
pub(crate) const HEARTBEAT_PORT: u16 = 7445;
/// The agent sends its heartbeats to this port instead of `HEARTBEAT_PORT` once the redirect has
/// run without interruption for a while (normally 30 s). The nftables rules record that in a set,
/// which tells the root service that it may reset connections that bypass the agent.
pub(crate) const STABLE_PORT: u16 = 7446;
/// These replace the two on loopback, where the agent itself listens at those. IANA has not assigned
/// them, and no ordinary user can listen there.
const LOOPBACK_PORTS: [u16; 2] = [4, 6];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Redirect {
    /// The load balancer address that clients dial.
    pub(crate) address: SocketAddr,
    /// The agent's listener that receives the redirected connections; [`None`] if the agent has no
    /// listener in that address family.
    pub(crate) listener: Option<SocketAddr>,
}

impl Redirect {
    pub(crate) fn heartbeat_address(&self, is_stable: bool) -> SocketAddr {
        let ports = match self.address.ip().is_loopback() {
            true => LOOPBACK_PORTS,
            false => [HEARTBEAT_PORT, STABLE_PORT],
        };
        SocketAddr::new(self.address.ip(), ports[usize::from(is_stable)])
    }
}

impl Config {
    /// Whether this configuration needs nftables rules, which only the root service can load.
    pub(crate) fn needs_root_service(&self) -> bool {
        self.redirect.is_some() || self.steer_pods.is_some()
    }

    /// Whether this node is itself the server at `address`, which is then not redirected: it holds that
    /// VIP, or its apiserver has that port on loopback. Any other server on loopback is a local proxy.
    pub(crate) fn serves_itself(&self, address: SocketAddr) -> io::Result<bool> {
        if !address.ip().is_loopback() {
            return is_own_address(address);
        }
        let mut own = self.apiservers.iter().chain(&self.local_apiserver);
        Ok(own.any(|apiserver| apiserver.port() == address.port()))
    }

    /// Pairs each of the load balancer's `resolved` addresses with a listener of the same IP
    /// family. The result is sorted.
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
