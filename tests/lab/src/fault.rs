//! What can fail in a [`Cluster`](crate::cluster::Cluster), and how.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::network::Direction;

/// The part of a cluster that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// The apiserver with this index.
    Apiserver(usize),
    LoadBalancer,
    /// The member of etcd with this index. Unless etcd is stacked, it has one member.
    Etcd(usize),
    /// The node with this index: its agent and its IP address. This excludes the node's apiserver,
    /// which has another address in the lab.
    Node(usize),
}

/// A fault, which lasts until the caller ends it. `SlowReadyz`, `SlowResponses`, `PortClosed` and
/// `NotReading` work only on the lab's own apiservers, not on real ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Fault {
    /// SIGSTOP: the process hangs, while its kernel still accepts connections.
    Suspended,
    /// SIGKILL. The process is started again at the end of the fault.
    Killed,
    /// SIGTERM. At the end of the fault the process is killed if it still runs, and started again.
    Terminated,
    /// All packets are lost in one direction. Needs a namespace.
    PacketLoss(Direction),
    /// All packets are lost in both directions. Needs a namespace.
    Unreachable,
    /// `/readyz` answers after this delay.
    SlowReadyz(Duration),
    /// Requests other than `/readyz` are answered after this delay.
    SlowResponses(Duration),
    /// The apiserver loses etcd. The lab's own apiserver fails the etcd check of `/readyz`, with
    /// the same delays and caching as kube-apiserver. For a real API server, the lab drops its
    /// packets to etcd, which needs a namespace.
    EtcdLost,
    /// The port is closed. Open connections are served.
    PortClosed,
    /// The server does not read request bodies and streams, so their receive windows close. TLS
    /// handshakes still work.
    NotReading,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Apiserver(index) => write!(f, "api-{}", index + 1),
            Target::LoadBalancer => f.write_str("the load balancer"),
            Target::Etcd(0) => f.write_str("etcd"),
            Target::Etcd(index) => write!(f, "etcd-{}", index + 1),
            Target::Node(index) => write!(f, "node {index}"),
        }
    }
}
