//! `Config`, the agent's configuration after validation, and the types of its fields.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use hyper::header::HeaderValue;

use super::keyring::Keyring;
use crate::engine::allowlist::Allowlist;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The cluster's ID, 1 to 64 bytes. Gossip datagrams of another cluster fail authentication.
    pub cluster: String,
    /// This node's name, 1 to 253 bytes of printable ASCII.
    pub node: String,
    /// Where clients connect; at least one.
    pub listen: Vec<Listen>,
    /// Where health, metrics and status are served.
    pub admin: Listen,
    /// [`None`] if gossip is off.
    pub gossip: Option<GossipConfig>,
    /// Where other nodes reach this node's apiserver. Empty on workers.
    pub apiservers: Vec<SocketAddr>,
    /// Where this node reaches its own apiserver. [`None`] on workers.
    pub local_apiserver: Option<SocketAddr>,
    /// External load balancers in front of the apiservers.
    pub load_balancers: Vec<ConfiguredEndpoint>,
    /// Explicitly configured apiservers, which the agent uses without discovering them by gossip.
    pub static_endpoints: Vec<ConfiguredEndpoint>,
    /// The endpoint addresses of the Service `kubernetes`; empty if they are unknown.
    pub service_endpoints: Vec<SocketAddr>,
    /// Addresses that were recently removed from the endpoints of the Service `kubernetes`.
    pub former_service_endpoints: Vec<SocketAddr>,
    /// Whether `service_endpoints` comes from the API, and not from the operator. The root service
    /// says so by writing `former-service-endpoints`, even if that is empty.
    pub follows_service: bool,
    /// Whether to reset client connections to a failed apiserver. If false, the agent only logs
    /// what it would reset, and rebalances no connection between apiservers.
    pub evict: bool,
    /// The age from which connections are rebalanced between apiservers; [`None`] for never.
    pub rebalance_after: Option<Duration>,
    /// The load balancer whose clients on this node are redirected to the agent.
    pub redirect: Option<HostPort>,
    /// The ClusterIP of the Service `kubernetes`. If set, pods' connections to it are routed to a
    /// ready apiserver while another apiserver fails.
    pub steer_pods: Option<SocketAddr>,
    /// Whether the root service may add the load balancer's hostname to `/etc/hosts` while DNS
    /// cannot resolve it.
    pub hosts_fallback: bool,
    /// The cluster's CA, PEM. Without a CA no certificate can be verified.
    pub ca: Option<String>,
    /// The name that apiserver certificates must cover.
    pub server_name: String,
    /// The `Authorization` header that health probes send.
    pub probe_token: Option<HeaderValue>,
    /// Limits the apiserver addresses from gossip and from the Service `kubernetes`.
    pub allow_cidrs: Allowlist,
    /// Maximum number of client connections; [`None`] derives it from the file descriptor limit.
    pub max_connections: Option<usize>,
    /// Directory for state that persists across restarts.
    pub state_dir: PathBuf,
    pub log_format: LogFormat,
    /// A `tracing` filter.
    pub log_level: String,
    pub file: Option<PathBuf>,
}

impl Config {
    /// Whether the root service generated this configuration. If so, the agent can rely on a
    /// supervisor, such as systemd, to restart it.
    pub(crate) fn is_managed(&self) -> bool {
        let file = self.file.as_ref();
        file.is_some_and(|file| file.ends_with("prismesh-root/agent.yaml"))
    }

    pub(crate) fn keyring(&self) -> Option<&Keyring> {
        self.gossip.as_ref()?.keyring.as_ref()
    }

    /// Whether both configurations use the same CA, TLS server name and token for health probes.
    pub(crate) fn has_trust_of(&self, other: &Config) -> bool {
        self.ca == other.ca
            && self.server_name == other.server_name
            && self.probe_token == other.probe_token
    }

    /// Returns the name of a setting that differs in `new` and needs a restart, if there is one.
    pub(crate) fn needs_restart(&self, new: &Config) -> Option<&'static str> {
        let gossip = |config: &Config| config.gossip.as_ref().map(|gossip| gossip.listen);
        let advertise = |config: &Config| config.gossip.as_ref()?.advertise;
        let changes = [
            ("cluster", self.cluster != new.cluster),
            ("node", self.node != new.node && !self.is_unnamed()),
            ("listen", self.listen != new.listen),
            ("admin", self.admin != new.admin),
            ("gossip-listen", gossip(self) != gossip(new)),
            ("gossip-advertise", advertise(self) != advertise(new)),
            ("apiservers", self.apiservers != new.apiservers),
            (
                "local-apiserver",
                self.local_apiserver != new.local_apiserver,
            ),
            // Refuse to drop the CA on a reload: a deleted CA file would otherwise turn off
            // certificate verification.
            ("ca", self.ca.is_some() && new.ca.is_none()),
            (
                "max-connections",
                self.max_connections != new.max_connections,
            ),
            ("state-dir", self.state_dir != new.state_dir),
            ("log-format", self.log_format != new.log_format),
            ("log-level", self.log_level != new.log_level),
        ];
        let (setting, _) = changes.into_iter().find(|(_, differs)| *differs)?;
        Some(setting)
    }

    /// Warnings about settings that are valid but unsafe.
    pub(crate) fn warnings(&self) -> Vec<&'static str> {
        let mut warnings = Vec::new();
        if self.ca.is_none() {
            warnings.push(
                "no CA is configured, so any server may be taken for an apiserver; set `ca`. \
                 This is normal until the node has joined",
            );
        }
        if !self.is_control_plane() && self.keyring().is_some_and(Keyring::can_sign) {
            warnings.push(
                "this worker has a signing keyring, with which an intruder could sign for the control plane; \
                 use the output of `prismesh key verify-only` instead",
            );
        }
        warnings
    }

    /// The current and the recently removed endpoint addresses of the Service `kubernetes`.
    pub(crate) fn all_service_endpoints(&self) -> Vec<SocketAddr> {
        [&self.service_endpoints[..], &self.former_service_endpoints].concat()
    }

    /// Whether this node gossips as a control-plane node, that is, announces an apiserver of its
    /// own.
    pub fn is_control_plane(&self) -> bool {
        !self.apiservers.is_empty()
    }

    /// Whether the node name is still a placeholder hostname, such as `localhost`, and so not
    /// unique.
    pub(crate) fn is_unnamed(&self) -> bool {
        is_placeholder(&self.node)
    }
}

/// Whether a hostname is a placeholder that machines have before they are given a name.
pub(super) fn is_placeholder(name: &str) -> bool {
    let first = name.split('.').next().unwrap_or_default();
    ["", "(none)", "localhost", "localhost4", "localhost6"]
        .iter()
        .any(|placeholder| first.eq_ignore_ascii_case(placeholder))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listen {
    /// Port 0 takes a free port.
    pub addr: SocketAddr,
    /// Whether the address was configured explicitly. If the machine lacks the address, the agent
    /// waits for an explicit one to appear, but skips a default one.
    pub is_explicit: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipConfig {
    /// Where datagrams are received.
    pub listen: Listen,
    /// The gossip address advertised to other nodes; [`None`] derives it from the routing table.
    pub advertise: Option<SocketAddr>,
    /// Nodes to join the cluster through.
    pub seeds: Vec<HostPort>,
    /// [`None`] until the cluster's gossip keys are available.
    pub keyring: Option<Keyring>,
}

/// A host and a port other than 0.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    pub host: Host,
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Host {
    Ip(IpAddr),
    /// A DNS name, in lower case.
    Name(String),
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Ip(ip) => ip.fmt(f),
            Host::Name(name) => name.fmt(f),
        }
    }
}

impl HostPort {
    /// Whether the host is `localhost`, or a loopback address.
    pub(crate) fn is_localhost(&self) -> bool {
        match &self.host {
            Host::Ip(ip) => ip.is_loopback(),
            Host::Name(name) => name.trim_end_matches('.') == "localhost",
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> HostPort {
        HostPort {
            host: Host::Ip(address.ip()),
            port: address.port(),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(f),
            Host::Name(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

/// An entry of the `load-balancers` or `static-endpoints` setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfiguredEndpoint {
    /// A DNS name here yields one endpoint for each address that it resolves to.
    pub address: HostPort,
    /// The name that the endpoint's certificate must cover, if that is not [`Config::server_name`].
    pub server_name: Option<String>,
}

impl fmt::Display for ConfiguredEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)?;
        match &self.server_name {
            Some(name) => write!(f, ",server-name={name}"),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Human,
    /// One JSON object a line.
    Json,
}
