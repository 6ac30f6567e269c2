//! Endpoints, their sources and their health states.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// One `ip:port` where a kube-apiserver may answer. An IPv4 address is never stored as mapped into
/// IPv6.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "SocketAddr", into = "SocketAddr")]
pub struct Endpoint(SocketAddr);

impl Endpoint {
    pub fn addr(self) -> SocketAddr {
        self.0
    }

    /// Whether this is an address of `localhost`.
    pub(crate) fn is_localhost(self) -> bool {
        self.0.ip() == Ipv4Addr::LOCALHOST || self.0.ip() == Ipv6Addr::LOCALHOST
    }

    /// What operators call a load balancer at this address.
    pub(crate) fn kind_of_balancer(self) -> &'static str {
        match self.is_localhost() {
            true => "local proxy",
            false => "load balancer",
        }
    }

    /// The short ID of this endpoint in gossip. Each call computes a SHA-256 hash.
    pub fn tag(self) -> EndpointTag {
        let mut hash = Sha256::new();
        match self.0.ip() {
            IpAddr::V4(ip) => hash.update(ip.octets()),
            IpAddr::V6(ip) => hash.update(ip.octets()),
        }
        hash.update(self.0.port().to_be_bytes());
        let hash = hash.finalize();
        EndpointTag(u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]))
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(addr: SocketAddr) -> Endpoint {
        Endpoint(SocketAddr::new(addr.ip().to_canonical(), addr.port()))
    }
}

impl From<Endpoint> for SocketAddr {
    fn from(endpoint: Endpoint) -> SocketAddr {
        endpoint.0
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A 32-bit hash of an endpoint's address. Gossip names endpoints by their tags, to save space in
/// datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EndpointTag(pub u32);

/// Why an endpoint is known. An endpoint can have several sources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// This node's own apiserver.
    Local,
    /// An apiserver in the configuration.
    Static,
    /// An apiserver that the Service `kubernetes` lists.
    Service,
    /// An apiserver that a control-plane node announces by gossip.
    Gossip,
    /// The load balancer in the configuration.
    LoadBalancer,
    /// An apiserver that the Service `kubernetes` no longer lists. It is forgotten after it has
    /// been silent for an hour.
    Departed,
    /// An apiserver that is remembered from earlier gossip.
    Cache,
}

impl Source {
    /// The name in logs, metrics and CLI output.
    pub fn as_str(self) -> &'static str {
        match self {
            Source::Local => "local",
            Source::Static => "static",
            Source::Service => "service",
            Source::Gossip => "gossip",
            Source::LoadBalancer => "load_balancer",
            Source::Departed => "departed",
            Source::Cache => "cache",
        }
    }

    /// Whether the operator has chosen the address. Only such an endpoint may receive connections
    /// before it is verified, or be outside the allowed networks.
    pub(super) fn is_configured(self) -> bool {
        matches!(self, Source::Local | Source::Static | Source::LoadBalancer)
    }
}

/// The health state of an endpoint. The order of the variants is the order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HealthState {
    /// The endpoint answers that it is ready.
    Ready,
    /// The endpoint answers that it is not ready, or its certificate has expired.
    NotReady,
    /// The endpoint's certificate is not verified yet, or its readiness is not known yet.
    Unverified,
    /// A new connection has failed, or pings are late.
    Suspect,
    /// New connections keep failing, or a ping stays unanswered.
    Down,
}

impl HealthState {
    /// The name in logs, metrics and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            HealthState::Ready => "ready",
            HealthState::NotReady => "not-ready",
            HealthState::Unverified => "unverified",
            HealthState::Suspect => "suspect",
            HealthState::Down => "down",
        }
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.as_str().replace('-', " "))
    }
}
