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
    /// The etcd that all real API servers use.
    Etcd,
    /// The agent and the address of the node with this index. An apiserver has another address than
    /// its node.
    Node(usize),
}

/// A fault. It lasts until it is ended. The last five need one of the lab's own apiservers,
/// except [`Fault::EtcdLost`].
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
    /// All other requests are answered after this delay.
    SlowResponses(Duration),
    /// The check of etcd in `/readyz` fails, with the delays and the cache of kube-apiserver. A real
    /// API server loses its packets to etcd, which needs a namespace.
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
            Target::Etcd => f.write_str("etcd"),
            Target::Node(index) => write!(f, "node {index}"),
        }
    }
}
