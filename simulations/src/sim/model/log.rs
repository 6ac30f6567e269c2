//! What clients and apiservers have seen. Nothing here comes from inside an agent.

use std::collections::BTreeMap;

use super::state::{MachineId, Ms};

#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    pub(crate) connections: Vec<Connection>,
    pub(crate) clients: Vec<Client>,
    pub(crate) requests: Vec<Request>,
    /// The health checks that each agent has sent, keyed by node and apiserver.
    pub(crate) checks: BTreeMap<(MachineId, MachineId), Checks>,
    /// For each node, the times at which an agent process started, earliest first.
    pub(crate) agent_starts: BTreeMap<MachineId, Vec<Ms>>,
    /// When each agent process first dialled a server, keyed by node and server.
    first_dials: BTreeMap<(MachineId, MachineId), Vec<Ms>>,
}

impl Log {
    pub(crate) fn record_dial(&mut self, node: MachineId, server: MachineId, now: Ms) {
        if !self.has_dialled(node, server, now) {
            self.first_dials
                .entry((node, server))
                .or_default()
                .push(now);
        }
    }

    /// Whether the node's latest agent process has tried to reach this server by then, and so knows it.
    pub(crate) fn has_dialled(&self, node: MachineId, server: MachineId, at: Ms) -> bool {
        let starts = self.agent_starts.get(&node).into_iter().flatten();
        let Some(start) = starts.copied().rfind(|start| *start <= at) else {
            return false;
        };
        let mut dials = self.first_dials.get(&(node, server)).into_iter().flatten();
        dials.any(|dial| (start..=at).contains(dial))
    }
}

/// One program on a node.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) node: MachineId,
    pub(crate) kind: ClientKind,
    /// The client's start time, followed by the time of each renewal of its lease.
    pub(crate) renewals: Vec<Ms>,
    /// How long each renewal took.
    pub(crate) renewal_latencies: Vec<Latency>,
    /// The client's start time, followed by the time of each event on its watch.
    pub(crate) events: Vec<Ms>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// Opens a connection for each request.
    Fresh,
    /// Keeps a watch and a node's lease on one connection.
    Kubelet,
    /// Keeps a watch and a leader's lease on one connection.
    Leader,
    /// A leader in a pod, whose connections bypass the agent's proxy.
    Pod,
    /// Keeps a stream without HTTP/2, as `kubectl exec` does.
    Exec,
    /// Keeps a watch without events, and sends nothing but pings, as `kubectl get --watch` can.
    Quiet,
    /// Pauses before it reads a large answer, after which the apiserver ends the connection.
    Download,
}

impl ClientKind {
    pub(crate) fn is_leader(self) -> bool {
        matches!(self, ClientKind::Leader | ClientKind::Pod)
    }

    pub(crate) fn has_watch(self) -> bool {
        !matches!(self, ClientKind::Fresh | ClientKind::Download)
    }

    /// The longest time, in ms, that the client can go without a renewal and still keep its lease.
    /// A client-go leader waits 2 s after a renewal, and then tries for 10 s. A node is `NotReady`
    /// after 50 s.
    pub(crate) fn lease_duration(self) -> Option<Ms> {
        match self {
            ClientKind::Leader | ClientKind::Pod => Some(12_000),
            ClientKind::Kubelet => Some(50_000),
            _ => None,
        }
    }
}

/// A connection of a client.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    /// Index into [`Log::clients`].
    pub(crate) client: usize,
    /// Whether the client dialled the agent, and not the load balancer or an apiserver.
    pub(crate) is_proxied: bool,
    pub(crate) opened: Ms,
    /// The servers outside the cluster that the ClientHello reached without the load balancer.
    pub(crate) strangers: Vec<MachineId>,
    pub(crate) answer: Option<Answer>,
    /// Whether the client has begun its watch on this connection.
    pub(crate) has_watch: bool,
    /// [`None`] if the connection was open at the end of the run.
    pub(crate) ended: Option<(Ms, End)>,
}

/// The TLS handshake of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Answer {
    pub(crate) at: Ms,
    pub(crate) apiserver: MachineId,
    /// Whether the connection passes the load balancer.
    pub(crate) is_relayed: bool,
}

/// How a connection ended for its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The client had finished, or its node lost power.
    Done,
    /// The apiserver sent an HTTP/2 GOAWAY.
    GoAway,
    TimedOut,
    /// The certificate is not the cluster's.
    Distrusted,
    /// The connection was refused, reset or closed.
    Broken,
    /// Bytes were missing or wrong.
    Corrupted,
}

/// A request of a [`ClientKind::Fresh`], with its retry.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) node: MachineId,
    pub(crate) began: Ms,
    /// [`None`] while the request is under way.
    pub(crate) ended: Option<(Ms, End)>,
}

/// The time from the start of a request to its answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latency {
    pub(crate) began: Ms,
    pub(crate) took: Ms,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Checks {
    pub(crate) handshakes: Vec<Ms>,
    /// Probes and pings.
    pub(crate) pings: Vec<Ms>,
}
