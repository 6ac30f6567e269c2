//! The rows of `failover`. A trial is a list of faults, with the seconds at which they begin and end.
//! To add a trial, add a row to [`all`].

use std::ops::Range;

use lab::fault::Fault::{EtcdLost, Killed, Suspended, Terminated, Unreachable};
use lab::fault::Target::{self, Apiserver, Etcd, LoadBalancer};

use self::Fault::{
    BalancerTerminated, BalancersFrozen, BalancersKilled, BalancersRestarted, Blocked,
    LossyApiserver, LossyLinks, Server, SlowDisk, Starved,
};

pub(super) const NODES: u8 = 5;
pub(super) const APISERVERS: &[Target] = &[Apiserver(0), Apiserver(1), Apiserver(2)];
pub(super) const UDP: &str = "meta l4proto udp";
const FIRST: &[Target] = &[Apiserver(0)];
pub(super) const WORKERS: &[usize] = &[3, 4];

pub(super) struct Trial {
    pub(super) name: &'static str,
    pub(super) episodes: Vec<Episode>,
    /// For how many seconds the clients are observed.
    pub(super) seconds: u64,
    /// The nodes that have clients.
    pub(super) clients: &'static [usize],
    /// Whether the nodes keep opening connections, whose failures a balancer can notice.
    pub(super) has_requests: bool,
    /// Whether the workers also have leaders in pods, which use the Service `kubernetes`.
    pub(super) has_pods: bool,
    pub(super) servers: Servers,
}

/// The servers that a trial needs. Each variant is a cluster of its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Servers {
    /// The lab's API servers, which share one member of etcd.
    SharedEtcd,
    /// The lab's API servers, each with its own member.
    StackedEtcd,
    /// As on kubeadm: complete kube-apiservers without a shutdown delay, each with its own member.
    Kubeadm,
}

pub(super) struct Episode {
    pub(super) fault: Fault,
    pub(super) begin: u64,
    /// [`None`]: the fault lasts for longer than the observation.
    pub(super) end: Option<u64>,
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    /// A fault from the crate `lab`, on these servers. A server that was killed or terminated is
    /// started again when the fault ends.
    Server(lab::fault::Fault, &'static [Target]),
    /// The apiserver runs for only `slice_ms` in each period. That would still be enough for a few
    /// clients, so it also gets extra load: `connections_per_second`, which bypass the balancers.
    Starved {
        apiserver: usize,
        slice_ms: u64,
        period_ms: u64,
        connections_per_second: u32,
    },
    /// Each `fsync` of the first apiserver's etcd member, a follower, takes this many ms longer.
    SlowDisk(u64),
    /// The first apiserver loses this percentage of its packets in each direction.
    LossyApiserver(u8),
    /// These nodes lose this percentage of their packets in each direction.
    LossyLinks(&'static [usize], u8),
    /// The network drops the packets from nodes that match this expression of nftables.
    Blocked(&'static str),
    /// The balancer on this node gets SIGTERM, and is not started again.
    BalancerTerminated(usize),
    /// The balancers are restarted, on one node after another.
    BalancersRestarted,
    BalancersFrozen,
    /// The balancers on the nodes are killed, and started again when the fault ends.
    BalancersKilled,
}

pub(super) fn rolling_restart() -> Trial {
    trial("a rolling restart")
        .during(0..8, Server(Terminated, FIRST))
        .during(15..23, Server(Terminated, &[Apiserver(1)]))
        .during(30..38, Server(Terminated, &[Apiserver(2)]))
        .observed_for(50)
}

pub(super) fn all() -> Vec<Trial> {
    let hang = Server(Suspended, FIRST);
    let starved = |apiserver, period_ms, connections_per_second| Starved {
        apiserver,
        slice_ms: 20,
        period_ms,
        connections_per_second,
    };
    // Its pauses delay pings, but are too short to make them late. The period must not divide a
    // second, or the pings of some nodes would miss every pause.
    let slowed = Starved {
        apiserver: 0,
        slice_ms: 150,
        period_ms: 520,
        connections_per_second: 1,
    };
    vec![
        trial("an apiserver is killed").at(0, Server(Killed, FIRST)),
        trial("an apiserver is unreachable").at(0, Server(Unreachable, FIRST)),
        trial("an apiserver hangs").at(0, hang).with_pods(),
        trial("the nodes are quiet during a hang")
            .at(0, hang)
            .without_requests(),
        trial("two apiservers hang, 15 s apart")
            .at(0, hang)
            .at(15, Server(Suspended, &[Apiserver(1)]))
            .observed_for(35),
        trial("an apiserver stalls for 3 s, again and again").at(0, starved(0, 3_000, 1)),
        trial("an apiserver runs for 20 ms in each 400 ms").at(0, starved(0, 400, 100)),
        trial("two apiservers are starved, 15 s apart")
            .at(0, starved(0, 400, 100))
            .at(15, starved(1, 400, 100))
            .with_pods()
            .observed_for(40),
        trial("an apiserver starves gradually")
            .during(0..30, slowed)
            .at(30, starved(0, 400, 100))
            .with_pods()
            .observed_for(65),
        // The clients of all balancers under test together overload the two remaining apiservers.
        // So the fault is milder in a run with fewer balancers.
        trial("one apiserver is away, and two are unevenly overloaded")
            .at(0, Server(Killed, FIRST))
            .at(0, starved(1, 200, 1))
            .at(0, starved(2, 100, 1))
            .observed_for(40),
        // Random loss costs a lease only after several unlucky retransmissions in a row.
        trial("30% of an apiserver's packets are lost")
            .at(0, LossyApiserver(30))
            .observed_for(40),
        trial("the node's own link loses 20%")
            .at(0, LossyLinks(WORKERS, 20))
            .with_clients_on(WORKERS)
            .observed_for(40),
        trial("one apiserver loses etcd")
            .at(0, Server(EtcdLost, FIRST))
            .with_pods(),
        trial("one etcd member's disk needs 1.5 s to sync")
            .on(Servers::StackedEtcd)
            .at(0, SlowDisk(1_500))
            .with_pods()
            .observed_for(40),
        trial("one etcd member's disk needs 0.15 s to sync")
            .on(Servers::StackedEtcd)
            .at(0, SlowDisk(150)),
        trial("a control-plane host is gone")
            .at(0, Server(Unreachable, FIRST))
            .at(0, LossyLinks(&[0], 100))
            .with_clients_on(&[1, 2, 3, 4])
            .with_pods(),
        // Only a complete kube-apiserver has the shutdown hook that waits for etcd, and keeps the
        // port open meanwhile. The machine is off after a pod's default grace period.
        trial("a control-plane node reboots")
            .on(Servers::Kubeadm)
            .at(0, Server(Terminated, &[Apiserver(0), Etcd(0)]))
            .at(0, BalancerTerminated(0))
            .at(30, Server(Unreachable, FIRST))
            .at(30, LossyLinks(&[0], 100))
            .with_clients_on(&[1, 2, 3, 4])
            .with_pods()
            .observed_for(50),
        trial("the load balancer is killed").at(0, Server(Killed, &[LoadBalancer])),
        trial("the load balancer is unreachable")
            .at(0, Server(Unreachable, &[LoadBalancer]))
            .with_pods(),
        trial("an apiserver shuts down gracefully").at(0, Server(Terminated, FIRST)),
        // Each apiserver has a shutdown delay of 5 s, and a grace period of 8 s.
        rolling_restart(),
        trial("an apiserver pauses for 3 s").during(0..3, hang),
        trial("no apiserver is reachable for 5 s").during(0..5, Server(Unreachable, APISERVERS)),
        trial("no network for 3 s")
            .during(0..3, Server(Unreachable, APISERVERS))
            .during(0..3, Server(Unreachable, &[LoadBalancer]))
            .during(0..3, Blocked(UDP)),
        // As with a full conntrack table.
        trial("no new flow passes for two minutes")
            .during(0..120, Blocked("tcp flags syn"))
            .without_requests()
            .observed_for(135),
        trial("no network for 8 s")
            .during(0..8, Server(Unreachable, APISERVERS))
            .during(0..8, Server(Unreachable, &[LoadBalancer]))
            .during(0..8, Blocked(UDP)),
        trial("etcd is frozen for 15 s").during(0..15, Server(Suspended, &[Etcd(0)])),
        trial("the balancer on the node is restarted").at(0, BalancersRestarted),
        trial("the balancer is restarted 2 s into a hang")
            .at(0, hang)
            .at(2, BalancersRestarted),
        trial("the balancer on the node pauses for 7 s").during(0..7, BalancersFrozen),
        // Each balancer gets the supervision of prismesh's unit: `RestartSec` is 1 s, and
        // `WatchdogSec` and `TimeoutAbortSec` are 6 s together.
        trial("the balancer on the node is killed").during(0..1, BalancersKilled),
        trial("the balancer on the node is frozen")
            .at(0, BalancersFrozen)
            .during(6..7, BalancersKilled),
    ]
}

fn trial(name: &'static str) -> Trial {
    Trial {
        name,
        episodes: Vec::new(),
        // A leader loses its lease at most 12 s after a fault has begun.
        seconds: 20,
        clients: &[0, 1, 2, 3, 4],
        has_requests: true,
        has_pods: false,
        servers: Servers::SharedEtcd,
    }
}

impl Trial {
    fn on(self, servers: Servers) -> Trial {
        Trial { servers, ..self }
    }

    fn at(mut self, begin: u64, fault: Fault) -> Trial {
        let end = None;
        self.episodes.push(Episode { fault, begin, end });
        self
    }

    fn during(mut self, seconds: Range<u64>, fault: Fault) -> Trial {
        let (begin, end) = (seconds.start, Some(seconds.end));
        self.episodes.push(Episode { fault, begin, end });
        self
    }

    fn observed_for(self, seconds: u64) -> Trial {
        Trial { seconds, ..self }
    }

    fn with_clients_on(self, clients: &'static [usize]) -> Trial {
        Trial { clients, ..self }
    }

    fn without_requests(mut self) -> Trial {
        self.has_requests = false;
        self
    }

    fn with_pods(mut self) -> Trial {
        self.has_pods = true;
        self
    }

    /// Whether a fault only slows something down. A balancer may then decide by how well the
    /// apiservers did in the recent past, so the trial needs a time without faults first.
    pub(super) fn needs_history(&self) -> bool {
        let mut faults = self.episodes.iter().map(|episode| episode.fault);
        faults.any(|fault| {
            matches!(
                fault,
                Starved { .. } | LossyApiserver(_) | LossyLinks(_, ..100)
            )
        })
    }

    pub(super) fn hits(&self, target: Target) -> bool {
        self.episodes.iter().any(|episode| match episode.fault {
            Server(_, targets) => targets.contains(&target),
            Starved { apiserver, .. } => Apiserver(apiserver) == target,
            SlowDisk(_) | LossyApiserver(_) => FIRST == [target],
            _ => false,
        })
    }

    /// The duration of the longest temporary fault, in seconds; 0 if there is none.
    pub(super) fn longest_passing_fault(&self) -> u64 {
        let seconds = |episode: &Episode| Some(episode.end? - episode.begin);
        self.episodes.iter().filter_map(seconds).max().unwrap_or(0)
    }
}
