//! The setting `allow-cidrs`: the addresses at which a discovered apiserver may be.
//!
//! Each network has one port, because any user who may create a Service of the type NodePort can
//! put a relay on another port of a control-plane node.

use std::net::SocketAddr;

use ipnet::IpNet;

/// An empty list excludes no address, and the [baseline](super::baseline) applies instead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowlist(pub Vec<AllowedNetwork>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllowedNetwork {
    pub network: IpNet,
    pub port: u16,
}

impl Allowlist {
    pub(crate) fn allows(&self, address: SocketAddr) -> bool {
        self.0.is_empty()
            || self.0.iter().any(|allowed| {
                allowed.network.contains(&address.ip()) && allowed.port == address.port()
            })
    }
}
