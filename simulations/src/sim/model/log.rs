//! The observed behaviour of agents, and what their engines published. Invariants check it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prismesh::internal::engine::event::{ApiserverState, HealthState, MemberRecord};
use prismesh::internal::engine::liveness::RemoteEnd;
use prismesh::internal::engine::{Endpoint, EndpointTag, NodeId, Routing};
use prismesh::internal::gossip::crypto::DatagramKind;

use super::state::{ConnId, MachineId, Ms, RunId};

#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) clients: Vec<ClientConn>,
    /// Connections of proxies to upstreams on which client data was sent.
    pub(crate) upstreams: BTreeMap<ConnId, UpstreamConn>,
    /// Maps a connection from the load balancer to a backend to the agent's connection that it
    /// continues.
    relays: BTreeMap<ConnId, ConnId>,
    /// The apiserver that an agent's connection to the load balancer reached.
    pub(crate) behind: BTreeMap<ConnId, SocketAddr>,
    /// When an agent's process received client data from an upstream, at most once per
    /// [`MIN_HEARD_INTERVAL`].
    pub(crate) heard: BTreeMap<(RunId, SocketAddr), Vec<Ms>>,
    by_conn: BTreeMap<ConnId, usize>,
    /// When an agent's process first got an answer to a probe from a server process.
    pub(crate) verifications: BTreeMap<(RunId, SocketAddr, u64), Ms>,
    pub(crate) probes: Vec<Probe>,
    pub(crate) routings: BTreeMap<RunId, Vec<(Ms, Arc<Routing>)>>,
    /// An agent's own probe interval, when it changed.
    pub(crate) intervals: BTreeMap<RunId, Vec<(Ms, Duration)>>,
    pub(crate) health_changes: Vec<HealthChange>,
    pub(crate) runs: BTreeMap<RunId, AgentRun>,
    pub(crate) leases: BTreeMap<MachineId, Vec<Ms>>,
    /// The same for the node's leader.
    pub(crate) leader_leases: BTreeMap<MachineId, Vec<Ms>>,
    /// The established connections of pods: their index in `clients`, and their apiserver.
    pub(crate) pod_connections: Vec<(usize, SocketAddr)>,
    /// Gossip bytes sent in each second, with IP and UDP headers.
    pub(crate) gossip: BTreeMap<MachineId, Vec<u64>>,
    pub(crate) longest_datagrams: BTreeMap<MachineId, usize>,
    pub(crate) dials: Vec<(ConnId, Dial)>,
    /// Lost packets on a proxy's connections: the time, the connection, and the delay until the
    /// retransmission.
    pub(crate) retries: BTreeMap<MachineId, Vec<(Ms, ConnId, Ms)>>,
    /// Since when a connection has sent segments that are too long for its path.
    pub(crate) swallowed: BTreeMap<ConnId, Ms>,
    pub(crate) client_pairs: Vec<ClientPair>,
    /// The number of waiting clients, when it changed.
    pub(crate) waiting_clients: BTreeMap<MachineId, Vec<(Ms, u32)>>,
    pub(crate) gossip_inputs: BTreeMap<RunId, Vec<(Ms, GossipInput)>>,
    /// What an agent published about its own apiserver, when that changed.
    pub(crate) own_apiserver: BTreeMap<RunId, Vec<(Ms, ApiserverState)>>,
    /// When a machine first sent a Report to an address.
    pub(crate) reports: BTreeMap<(MachineId, SocketAddr), Ms>,
}

/// An event from gossip to an agent's engine.
#[derive(Clone, Debug)]
pub(crate) enum GossipInput {
    Record(MemberRecord),
    Removal(NodeId),
    ClusterSize(u32),
    /// The endpoints that several nodes report as failing.
    Failing(BTreeSet<EndpointTag>),
}

/// One process of an agent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgentRun {
    pub(crate) machine: MachineId,
    pub(crate) from: Ms,
    /// When the process began to stop, or was killed.
    pub(crate) to: Option<Ms>,
    /// When the process had finished draining. Invariants do not check it afterwards.
    pub(crate) gone: Option<Ms>,
}

#[derive(Clone, Debug)]
pub(crate) struct ClientConn {
    pub(crate) node: MachineId,
    pub(crate) kind: ClientKind,
    pub(crate) opened: Ms,
    /// When the client had sent its whole ClientHello.
    pub(crate) hello: Option<Ms>,
    pub(crate) first_byte: Option<Ms>,
    /// The agent's connection to the upstream that answered.
    pub(crate) upstream: Option<ConnId>,
    pub(crate) ended: Option<(Ms, ClientEnd)>,
    /// A request is under way, or was when the connection ended.
    pub(crate) awaits_answer: bool,
    /// When the agent closed the connection, and whether the client had closed it first.
    pub(crate) agent_ended: Option<(Ms, bool)>,
    pub(crate) transfer: Option<Transfer>,
}

/// What had passed through a socket of an agent when the agent closed the socket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    /// Bytes that the agent's kernel has received, whether or not the agent has read them.
    pub(crate) received: u64,
    pub(crate) last_received: Ms,
    /// Bytes that have left the send queue.
    pub(crate) sent: u64,
    pub(crate) remote_end: RemoteEnd,
    pub(crate) has_received_fin: bool,
    /// Includes a FIN that the close itself sends.
    pub(crate) has_sent_fin: bool,
}

impl ClientConn {
    /// Time from the ClientHello to the first byte of the answer.
    pub(crate) fn wait(&self) -> Option<Ms> {
        Some(self.first_byte? - self.hello?)
    }

    /// Whether the connection ended without an answer. The end of the run does not count.
    pub(crate) fn failed(&self) -> bool {
        self.hello.is_some()
            && self.first_byte.is_none()
            && self
                .ended
                .is_some_and(|(_, end)| !matches!(end, ClientEnd::Done | ClientEnd::Over))
    }

    /// How a client's connection ended, and when.
    pub(crate) fn ending(&self) -> String {
        let Some((at, end)) = self.ended else {
            return "it did not end".to_owned();
        };
        let how = match end {
            ClientEnd::Done => "its client finished",
            ClientEnd::GaveUp => "its client gave up",
            ClientEnd::Refused => "it was refused",
            ClientEnd::Distrusts => "its client does not trust the certificate",
            ClientEnd::Reset => "it was reset",
            ClientEnd::Closed => "it was closed",
            ClientEnd::Over => "its node or the simulation ended",
        };
        format!("{how} at {at} ms")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClientKind {
    /// Opens a connection, sends one request, closes.
    Fresh,
    /// Watches and a lease on one connection.
    Kubelet,
    /// Stays open and idle.
    Steady,
    /// One exchange that lasts: a watch, an upload, a long request, a kept connection.
    Exchange,
    /// Does the same as an `Exchange`, directly at the endpoint that prismesh chose for it.
    Twin,
    /// Stays open and idle, and is never renewed.
    Lasting,
    /// Like `Lasting`, but does not offer HTTP/2, as `kubectl exec`.
    Exec,
    /// Ends its connection, or lets the apiserver end it, while bytes wait for the other end.
    Pausing,
    /// Renews a lease every 2 s on one connection.
    Leader,
    /// Does the same in a pod, directly at an apiserver.
    Pod,
}

impl ClientKind {
    pub(crate) fn is_http2(self) -> bool {
        self != ClientKind::Exec
    }

    /// Whether the client connects through prismesh, or through the forwarder that replaces it.
    pub(crate) fn is_proxied(self) -> bool {
        !matches!(self, ClientKind::Twin | ClientKind::Pod)
    }
}

/// Two clients that do the same: one through prismesh, one directly at the endpoint that prismesh
/// chose.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientPair {
    pub(crate) proxied: usize,
    pub(crate) direct: usize,
    pub(crate) what: &'static str,
}

/// How a client's connection ended. Hashes depend on the order of variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientEnd {
    Done,
    GaveUp,
    Distrusts,
    Refused,
    Reset,
    Closed,
    Over,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Dial {
    pub(crate) at: Ms,
    pub(crate) run: RunId,
    pub(crate) to: SocketAddr,
}

#[derive(Clone, Debug)]
pub(crate) struct UpstreamConn {
    /// The process that dialled.
    pub(crate) by: (MachineId, RunId),
    /// The process that held the connection last. It differs from `by` after a handover.
    pub(crate) holder: RunId,
    pub(crate) to: SocketAddr,
    /// When the agent sent the first client data.
    pub(crate) bytes: Ms,
    /// The incarnation of the server that received this data.
    pub(crate) met: Option<u64>,
    /// When the agent closed the connection, and whether the server had closed it first.
    pub(crate) ended: Option<(Ms, bool)>,
    pub(crate) transfer: Option<Transfer>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    pub(crate) at: Ms,
    pub(crate) machine: MachineId,
    pub(crate) run: RunId,
    pub(crate) endpoint: SocketAddr,
    pub(crate) done: Ms,
    /// The answer said whether the apiserver is ready.
    pub(crate) answered: bool,
    /// The server sent at least one byte.
    pub(crate) byte: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct HealthChange {
    pub(crate) at: Ms,
    pub(crate) machine: MachineId,
    pub(crate) endpoint: Endpoint,
    pub(crate) to: HealthState,
}

/// Minimum time between two entries of [`Log::heard`], in ms.
const MIN_HEARD_INTERVAL: Ms = 250;
/// Length of IPv4 and UDP headers.
const HEADERS: u64 = 28;

impl Log {
    pub(crate) fn datagram(
        &mut self,
        machine: MachineId,
        now: Ms,
        to: SocketAddr,
        datagram: &[u8],
    ) {
        // The second byte of a datagram is its kind, which is not encrypted.
        if datagram.get(1) == Some(&(DatagramKind::Report as u8)) {
            self.reports.entry((machine, to)).or_insert(now);
        }
        let bytes = datagram.len();
        let longest = self.longest_datagrams.entry(machine).or_default();
        *longest = bytes.max(*longest);
        let seconds = self.gossip.entry(machine).or_default();
        let second = usize::try_from(now / 1_000).unwrap_or(usize::MAX);
        if seconds.len() <= second {
            seconds.resize(second + 1, 0);
        }
        seconds[second] += bytes as u64 + HEADERS;
    }

    pub(crate) fn client(&mut self, now: Ms, node: MachineId, kind: ClientKind) -> usize {
        self.clients.push(ClientConn {
            node,
            kind,
            opened: now,
            hello: None,
            first_byte: None,
            upstream: None,
            ended: None,
            awaits_answer: false,
            agent_ended: None,
            transfer: None,
        });
        self.clients.len() - 1
    }

    pub(crate) fn client_dialled(&mut self, client: usize, conn: ConnId) {
        self.by_conn.insert(conn, client);
    }

    pub(crate) fn client_bytes(
        &mut self,
        now: Ms,
        conn: ConnId,
        by: (MachineId, RunId),
        to: SocketAddr,
    ) {
        self.upstreams.entry(conn).or_insert(UpstreamConn {
            by,
            holder: by.1,
            to,
            bytes: now,
            met: None,
            ended: None,
            transfer: None,
        });
    }

    pub(crate) fn arrived(&mut self, conn: ConnId, incarnation: u64) {
        if let Some(upstream) = self.upstreams.get_mut(&conn) {
            upstream.met.get_or_insert(incarnation);
        }
    }

    pub(crate) fn heard(&mut self, now: Ms, conn: ConnId) {
        if let Some(upstream) = self.upstreams.get(&conn) {
            let heard = self
                .heard
                .entry((upstream.holder, upstream.to))
                .or_default();
            if heard
                .last()
                .is_none_or(|last| last + MIN_HEARD_INTERVAL <= now)
            {
                heard.push(now);
            }
        }
    }

    pub(crate) fn dialled(&mut self, conn: ConnId, dialled: Dial) {
        self.dials.push((conn, dialled));
    }

    pub(crate) fn relayed(&mut self, (back, to): (ConnId, SocketAddr), front: ConnId) {
        self.relays.insert(back, front);
        self.behind.insert(front, to);
    }

    /// The agent's connection that the load balancer continues with `conn`; `conn` itself if no
    /// load balancer is involved.
    pub(crate) fn front(&self, conn: ConnId) -> ConnId {
        self.relays.get(&conn).copied().unwrap_or(conn)
    }

    /// To be called before [`Log::agent_ended`].
    pub(crate) fn transferred(&mut self, conn: ConnId, transfer: Transfer) {
        if let Some(upstream) = self.upstreams.get_mut(&conn) {
            upstream.transfer.get_or_insert(transfer);
        } else if let Some(client) = self.by_conn.get(&conn) {
            self.clients[*client].transfer.get_or_insert(transfer);
        }
    }

    pub(crate) fn agent_ended(&mut self, now: Ms, conn: ConnId, peer_first: bool) {
        if let Some(upstream) = self.upstreams.get_mut(&conn) {
            upstream.ended.get_or_insert((now, peer_first));
        } else if let Some(client) = self
            .by_conn
            .remove(&conn)
            .and_then(|client| self.clients.get_mut(client))
        {
            client.agent_ended.get_or_insert((now, peer_first));
        }
    }
}
