//! The JSON of `/status`. The admin server writes these types, and the command line reads them.
//!
//! A later version may add fields. Readers ignore fields that they do not know, and a new field needs
//! a default, because the agent may be older than the command.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::engine::event::{ApiserverState, HealthState, Role};
use crate::engine::{Endpoint, Explanation, Source};
use crate::gossip::Peer;
pub(crate) use crate::protection::redirect::RedirectState;
use crate::protection::verdict::{Finding, Level, Verdict};

/// The body of `/status`: this node's state, and the API endpoints and peers that it knows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub node: String,
    pub role: Role,
    pub cluster: String,
    /// The number of nodes in the cluster, this one included, as far as this node knows.
    pub cluster_size: u32,
    pub version: String,
    /// The addresses at which the proxy listens, with the ports that were really bound.
    pub listen: Vec<SocketAddr>,
    /// The name that the certificates of apiservers must cover.
    pub server_name: String,
    pub admin: SocketAddr,
    /// The address of this node's gossip; [`None`] when gossip is off.
    pub gossip: Option<SocketAddr>,
    pub seeds: Vec<String>,
    /// The ids of the node's gossip keys, the key in use first.
    pub keys: Vec<String>,
    /// Whether this node has no live peer.
    pub isolated: bool,
    /// Seconds since the agent started.
    pub started_s_ago: f64,
    /// All known endpoints, the best first.
    pub upstreams: Vec<Explanation>,
    /// The other nodes. Only a control-plane node lists workers.
    pub peers: Vec<PeerStatus>,
    /// The state of each address that is configured to be redirected to this agent.
    pub redirects: Vec<RedirectStatus>,
    /// [`None`] unless pod protection (`--pods`) is enabled.
    pub pods: Option<PodStatus>,
    pub verdict: Verdict,
    /// The seconds for which resets are still paused; [`None`] if they are not.
    pub paused_s: Option<f64>,
    /// Identifies the newest order to pause or resume; 0 if there was none.
    pub pause_generation: u32,
}

impl Status {
    pub(crate) fn is_control_plane(&self) -> bool {
        self.role == Role::ControlPlane
    }

    pub(crate) fn active_redirects(&self) -> impl Iterator<Item = &RedirectStatus> {
        self.redirects
            .iter()
            .filter(|redirect| redirect.state == RedirectState::Active)
    }

    pub(crate) fn upstream(&self, address: SocketAddr) -> Option<&Explanation> {
        self.upstreams
            .iter()
            .find(|upstream| upstream.endpoint.addr() == address)
    }

    pub(crate) fn is_apiserver(&self, address: SocketAddr) -> bool {
        let mut sources = self
            .upstream(address)
            .into_iter()
            .flat_map(|upstream| &upstream.sources);
        sources.any(|source| !matches!(source, Source::LoadBalancer | Source::Cache))
    }

    /// Whether the apiserver at `ip` may have been removed from the cluster: it is down, and
    /// neither the Service `kubernetes` nor gossip lists it. `doctor` does not warn about such
    /// addresses.
    pub(crate) fn may_have_left(&self, ip: IpAddr) -> bool {
        self.upstreams.iter().any(|upstream| {
            upstream.endpoint.addr().ip() == ip
                && upstream.state == HealthState::Down
                && matches!(upstream.sources[..], [Source::Departed | Source::Cache])
        })
    }

    /// An endpoint of this peer that answers probes.
    pub(crate) fn answering_endpoint(&self, peer: &PeerStatus) -> Option<Endpoint> {
        let answering = self
            .upstreams
            .iter()
            .filter(|upstream| upstream.is_usable() || upstream.state == HealthState::NotReady);
        answering
            .map(|upstream| upstream.endpoint)
            .find(|endpoint| peer.endpoints.contains(endpoint))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RedirectStatus {
    pub address: SocketAddr,
    pub state: RedirectState,
}

impl RedirectStatus {
    /// Checks that clients of this address are redirected to the agent. Returns [`None`] if this
    /// node holds the address itself, in which case it is deliberately not redirected.
    pub(crate) fn path(&self) -> Option<Result<(), Finding>> {
        let remedy = match self.state {
            RedirectState::Active => return Some(Ok(())),
            RedirectState::Local => return None,
            RedirectState::Starting | RedirectState::Stopping | RedirectState::HeldDown => {
                "if this lasts, read the agent's log"
            }
            RedirectState::NoApiserver => "check the apiservers and the network",
            RedirectState::NoHeartbeat => {
                "check the root service and the route. A firewall must allow outgoing TCP to the agent's listener \
                 (by default 127.0.0.1:7445) on every interface, and incoming TCP on the loopback interface"
            }
            RedirectState::NoListener => {
                "add an address of that family to `listen`, or stop the program that has its port"
            }
            RedirectState::NoCapacity => {
                "find the client with `ss -tnp`, or raise `max-connections`"
            }
        };
        Some(Err(Finding::unprotected(self.to_string(), remedy)))
    }
}

impl fmt::Display for RedirectStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.address;
        match why_inactive(self.state) {
            None => write!(f, "{address} is redirected"),
            Some(reason) => write!(f, "{address} is not redirected: {reason}"),
        }
    }
}

/// Why a redirect is not active.
fn why_inactive(state: RedirectState) -> Option<&'static str> {
    Some(match state {
        RedirectState::Active => return None,
        RedirectState::Starting => "no heartbeat has arrived yet",
        RedirectState::Stopping => "the agent stops",
        RedirectState::HeldDown => "it waits 30 s after a crash",
        RedirectState::Local => "this node has that address itself",
        RedirectState::NoApiserver => "no apiserver answers the agent directly",
        RedirectState::NoHeartbeat => "heartbeats do not arrive",
        RedirectState::NoListener => "the agent has no listener for it",
        RedirectState::NoCapacity => "in the last 30 s, max-connections was reached",
    })
}

/// Counts of the pods that have their own network namespace, from the root service's last report.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PodStatus {
    pub untouched: u64,
    pub steered: u64,
    /// Pods with connections that the root service cannot divert in a fault.
    pub uncovered: u64,
    /// The addresses of those among them that are connected to the load balancer.
    pub using_load_balancer: Vec<IpAddr>,
    /// The connections that were reset since the root service started.
    pub resets: u64,
}

impl fmt::Display for PodStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.untouched + self.steered + self.uncovered;
        write!(
            f,
            "{all} found, {} steered now, {} not covered",
            self.steered, self.uncovered
        )
    }
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PeerStatus {
    pub name: String,
    pub role: Role,
    /// The UDP address from which the node gossips.
    pub address: SocketAddr,
    pub alive: bool,
    /// Seconds since the last gossip from the node; [`None`] while it is alive.
    pub away_s: Option<f64>,
    /// What a live control-plane node reports of its own apiserver.
    pub apiserver: Option<ApiserverState>,
    /// The addresses of the node's apiserver.
    pub endpoints: Vec<Endpoint>,
    pub version: String,
    /// The ids of the node's keys, the key in use first.
    pub keys: Vec<String>,
    pub signing_keyring: bool,
    /// The node's total number of upstream connections; [`None`] unless it is alive.
    pub connections: Option<u32>,
    /// [`None`] unless the node is alive.
    pub verdict: Option<Level>,
    /// See [`Status::pause_generation`].
    pub pause_generation: u32,
}

impl From<Peer<'_>> for PeerStatus {
    fn from(peer: Peer<'_>) -> PeerStatus {
        let (record, alive) = (peer.record, peer.away.is_none());
        PeerStatus {
            name: record.name.clone(),
            role: record.role.unwrap_or(Role::Worker),
            address: peer.address,
            alive,
            away_s: peer.away.map(|time| time.as_secs_f64()),
            apiserver: record.status.filter(|_| alive),
            endpoints: record.endpoints.clone(),
            version: record.version.clone(),
            keys: record.keys.iter().map(ToString::to_string).collect(),
            signing_keyring: record.has_signing_keyring,
            verdict: record.verdict.filter(|_| alive),
            pause_generation: record.pause.generation,
            connections: alive.then(|| {
                record
                    .observations
                    .iter()
                    .map(|observation| observation.connections)
                    .sum()
            }),
        }
    }
}
