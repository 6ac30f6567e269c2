//! Identifiers of nodes and endpoints, and the sources of endpoints.

use std::cmp::Ordering;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// A node's short id: eight characters of a-z and 2-7, hashed from its name.
///
/// Ids make up most of a gossip digest, so they must be short. The full name is in the node's
/// record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "[u8; 8]")]
pub struct NodeId([u8; 8]);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a node id: eight characters of a-z and 2-7 are expected")]
pub struct ParseNodeIdError;

impl NodeId {
    const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

    /// The id of the node with this name: 40 bits of its SHA-256, in base 32.
    pub fn of(name: &str) -> NodeId {
        let hash = Sha256::digest(name.as_bytes());
        let bits = hash[..5]
            .iter()
            .fold(0_u64, |bits, byte| (bits << 8) | u64::from(*byte));
        let mut id = [0; 8];
        for (position, character) in id.iter_mut().enumerate() {
            *character = Self::ALPHABET[(bits >> (35 - 5 * position) & 31) as usize];
        }
        NodeId(id)
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

/// Alphabetical order. The bytes are compared as one number for speed, because many maps are keyed
/// by node ids.
impl Ord for NodeId {
    fn cmp(&self, other: &NodeId) -> Ordering {
        u64::from_be_bytes(self.0).cmp(&u64::from_be_bytes(other.0))
    }
}

impl PartialOrd for NodeId {
    fn partial_cmp(&self, other: &NodeId) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl FromStr for NodeId {
    type Err = ParseNodeIdError;

    fn from_str(text: &str) -> Result<NodeId, ParseNodeIdError> {
        let id: [u8; 8] = text.as_bytes().try_into().map_err(|_| ParseNodeIdError)?;
        id.try_into()
    }
}

impl TryFrom<[u8; 8]> for NodeId {
    type Error = ParseNodeIdError;

    fn try_from(id: [u8; 8]) -> Result<NodeId, ParseNodeIdError> {
        let is_valid = id.iter().all(|it| matches!(it, b'a'..=b'z' | b'2'..=b'7'));
        is_valid.then_some(NodeId(id)).ok_or(ParseNodeIdError)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// One `ip:port` where a kube-apiserver may answer. An IPv4 address is never stored as mapped into
/// IPv6.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "SocketAddr", into = "SocketAddr")]
pub struct Endpoint(SocketAddr);

impl Endpoint {
    pub fn addr(self) -> SocketAddr {
        self.0
    }

    /// Costs a SHA-256 hash.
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
    /// An apiserver in the record of a core member.
    Gossip,
    /// The load balancer in the configuration.
    LoadBalancer,
    /// An apiserver that the Service no longer lists. It stays until it has been silent for an hour.
    Departed,
    /// An apiserver that gossip has named earlier.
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
    /// The endpoint has not shown a certificate that this node could verify, or not its readiness.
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
