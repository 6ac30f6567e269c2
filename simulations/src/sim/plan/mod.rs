//! What a run does, as data: a cluster, its faults, and the duration. A plan can be read from a
//! file, and shrunk while its run still fails.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use crate::sim::model::state::{Mode, Ms, Traffic};
use crate::span;

mod describe;
pub(crate) mod file;
mod plan_serde;
pub(crate) mod setup;
mod shrink;
pub(crate) mod validate;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Plan {
    pub(crate) cluster: Cluster,
    #[serde(default)]
    pub(crate) steps: Vec<Step>,
    #[serde(with = "span")]
    pub(crate) lasts: Ms,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub(crate) struct Cluster {
    /// Round trips between zones in ms, as a square matrix. One zone: one row with one number.
    #[serde(deserialize_with = "plan_serde::round_trips")]
    pub(crate) zones: Vec<Vec<u32>>,
    /// Maximum deviation of a packet's delay, as a share of it.
    pub(crate) jitter: f64,
    /// In a file one entry may stand for several nodes: `count: 3`.
    #[serde(deserialize_with = "plan_serde::nodes")]
    pub(crate) nodes: Vec<Node>,
    /// Nodes start at random times within this span.
    #[serde(with = "span")]
    pub(crate) stagger: Ms,
    /// Zone of the load balancer, which is then in each node's configuration; [`None`]: there is
    /// none.
    pub(crate) balancer: Option<usize>,
    /// The configuration names the load balancer by its DNS name.
    pub(crate) by_name: bool,
    /// Number of control planes that each node has as gossip seeds.
    pub(crate) seeds: usize,
    /// Interval at which a client of each node opens a connection, in ms; 0: never.
    #[serde(with = "span")]
    pub(crate) fresh_every: Ms,
    pub(crate) kubelets: bool,
    /// Each of the first so many nodes has a client that renews a leader's lease every 2 s.
    pub(crate) leaders: usize,
    /// Each of the first so many workers has such a client in a pod instead, which dials any apiserver
    /// directly. The agents look after it if `config` has `steer-pods` and `service-endpoints`.
    pub(crate) pods: usize,
    /// Connections that the clients of each worker keep open; a tenth of them is renewed per
    /// minute.
    pub(crate) steady: usize,
    /// Connections that the clients of each worker keep open and never renew.
    pub(crate) lasting: usize,
    /// The same without HTTP/2, as those of `kubectl exec`.
    pub(crate) execs: usize,
    /// Clients of each worker whose connections end while bytes wait for one of the ends.
    pub(crate) pausing: usize,
    /// Clients of each worker that pause for 8.5 s inside each request.
    pub(crate) stalling: usize,
    /// Each worker has clients with long exchanges: watches, uploads, long requests, kept
    /// connections.
    pub(crate) exchanges: bool,
    /// Each client of `exchanges` has a twin that does the same without prismesh, directly at the
    /// endpoint that prismesh chose.
    pub(crate) direct_clients: bool,
    /// Machines have only IPv6 addresses.
    pub(crate) ipv6_only: bool,
    /// Additional prismesh configuration of all nodes, as YAML.
    pub(crate) config: String,
}

impl Default for Cluster {
    fn default() -> Cluster {
        Cluster {
            zones: vec![vec![2]],
            jitter: 0.1,
            nodes: Vec::new(),
            stagger: 500,
            balancer: None,
            by_name: false,
            seeds: 3,
            fresh_every: 500,
            kubelets: true,
            leaders: 0,
            pods: 0,
            steady: 0,
            lasting: 0,
            execs: 0,
            pausing: 0,
            stalling: 0,
            exchanges: false,
            direct_clients: false,
            ipv6_only: false,
            config: String::new(),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Node {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    /// The node runs an apiserver.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) control_plane: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) zone: usize,
    /// The node has an IPv4 and an IPv6 address.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) dual_stack: bool,
    /// The node's gossip is behind a NAT, which forgets a flow after 30 s of silence. Its apiserver
    /// is reached directly.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) nat: bool,
    /// The node starts with a `join` step, and not at the beginning.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) later: bool,
    /// Additional prismesh configuration, as YAML.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) config: String,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A fault or another change, and when it happens.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Step {
    #[serde(with = "span")]
    pub(crate) at: Ms,
    /// In ms; [`None`]: permanent, or over at once.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "span::maybe::serialize"
    )]
    pub(crate) lasts: Option<Ms>,
    #[serde(flatten)]
    pub(crate) what: Fault,
}

/// Node names. A `*` at the end matches any rest. In a file a single name needs no list.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct NodeNames(Vec<String>);

impl Deref for NodeNames {
    type Target = Vec<String>;

    fn deref(&self) -> &Vec<String> {
        &self.0
    }
}

impl DerefMut for NodeNames {
    fn deref_mut(&mut self) -> &mut Vec<String> {
        &mut self.0
    }
}

impl From<Vec<String>> for NodeNames {
    fn from(names: Vec<String>) -> NodeNames {
        NodeNames(names)
    }
}

impl FromIterator<String> for NodeNames {
    fn from_iter<I: IntoIterator<Item = String>>(names: I) -> NodeNames {
        NodeNames(names.into_iter().collect())
    }
}

pub(crate) fn named(name: impl Into<String>) -> NodeNames {
    NodeNames(vec![name.into()])
}

/// Whether `pattern`, in which a `*` at the end matches any rest, matches `name`.
pub(crate) fn matches_name(pattern: &str, name: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(name == pattern, |prefix| name.starts_with(prefix))
}

/// What can happen to a cluster. Names and fields are the keys of plan files. Unless a variant says
/// otherwise it concerns the nodes in `of`, and is reverted when the step ends.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Fault {
    /// Apiservers behave as `mode` says. After a crash ([`Mode::Refusing`], [`Mode::Gone`]) they
    /// return as new processes.
    Apiserver { of: NodeNames, mode: Mode },
    /// Apiservers report for 5 s that they are not ready, then close, and return when the step
    /// ends.
    Drain { of: NodeNames },
    /// Apiservers close their ports at once, serve open connections for `serves_on` ms, and return
    /// when the step ends.
    GracefulStop {
        of: NodeNames,
        #[serde(with = "span")]
        serves_on: Ms,
    },
    /// An apiserver crashes and returns, each for half a period (in ms).
    Flap {
        of: NodeNames,
        #[serde(with = "span")]
        period: Ms,
    },
    /// Another program answers at an apiserver's address.
    Impostor { of: NodeNames, mode: Mode },
    /// On machines with IPv4 and IPv6: API packets from other machines to addresses of one family
    /// are dropped.
    Family { of: NodeNames, ipv6: bool },
    /// The load balancer behaves as `mode` says.
    Balancer { mode: Mode },
    /// The load balancer's health checks always succeed, so it continues to send connections to
    /// dead apiservers.
    BalancerChecksPass,
    /// DNS answers with an error, or not at all if `silent`.
    Dns { silent: bool },
    /// Machines lose power.
    Machine { of: NodeNames },
    /// Agents are suspended, as by SIGSTOP.
    Stall { of: NodeNames },
    /// Agents are killed, and started when the step ends.
    AgentKilled { of: NodeNames },
    /// Agents are stopped in an orderly way, and started when the step ends.
    AgentRestart { of: NodeNames },
    /// Agents restart as with `systemctl restart`: their connections and the proxy's listeners pass
    /// to the next agents, after a pause of 100 ms. The step needs no duration.
    AgentHandover { of: NodeNames },
    /// Nodes that are planned for later start, with their apiservers if they have one.
    Join { of: NodeNames },
    /// Nodes are shut down in an orderly way, for good.
    Leave { of: NodeNames },
    /// Machines reboot and return with other addresses, their apiservers included.
    Readdress { of: NodeNames },
    /// State directories are deleted. Agents notice at their next start.
    StateLost { of: NodeNames },
    /// State directories are restored to what they were at `from` ms.
    StateRestored {
        of: NodeNames,
        #[serde(with = "span")]
        from: Ms,
    },
    /// Machine `of` gets the state directory and the name of machine `from`.
    Cloned { of: String, from: String },
    /// Packets from some machines to others are dropped.
    Partition {
        from: NodeNames,
        /// Empty: all other machines.
        #[serde(default)]
        to: NodeNames,
        /// In the opposite direction as well.
        #[serde(default)]
        both: bool,
        /// Only this traffic; [`None`]: all.
        #[serde(default)]
        class: Option<Traffic>,
    },
    /// The kernels of these machines forbid new TCP connections to others, as a firewall rule does:
    /// dials fail at once, open connections continue.
    Forbid { of: NodeNames, to: NodeNames },
    /// Packets from and to these machines are lost with this probability.
    Loss { of: NodeNames, share: f64 },
    /// Packets between these machines and others take `ms` longer in each direction.
    Latency {
        of: NodeNames,
        /// Empty: all other machines.
        #[serde(default)]
        to: NodeNames,
        ms: u32,
    },
    /// Delays vary by this share.
    Jitter { of: NodeNames, share: f64 },
    /// Longer datagrams are dropped.
    Mtu { of: NodeNames, bytes: usize },
    /// Longer TCP segments are dropped without notice, as by a path MTU black hole.
    SegmentHole {
        from: NodeNames,
        to: NodeNames,
        bytes: usize,
    },
    /// Datagrams are duplicated and reordered with this probability.
    Disorder { of: NodeNames, share: f64 },
    /// Wall clocks jump by this many ms.
    ClockJump { of: NodeNames, by: i64 },
    /// Agents reload their configuration, with `config` in place of their node's additional
    /// configuration.
    Configure { of: NodeNames, config: String },
    /// Apiservers restart with certificates of a new CA.
    NewCa,
    /// A new CA exists. No apiserver presents its certificates yet.
    NextCa,
    /// Apiservers present certificates of the newest CA to new connections, without a restart.
    Reissue { of: NodeNames },
    /// Agents get the file of the newest CA.
    GiveCa {
        of: NodeNames,
        /// The file also contains the CA before it.
        #[serde(default)]
        old_too: bool,
    },
    /// Agents' CA files are deleted. Agents notice at their next start.
    LoseCa { of: NodeNames },
    /// One step of a gossip key rotation: `add`, `promote` or `remove`.
    Keyring { of: NodeNames, step: String },
    /// An administrator removes control planes from the cluster, at the agent of node `at`.
    RemoveMember { of: NodeNames, at: String },
    /// An administrator drains apiservers for this many seconds, at the agent of node `at`, and
    /// undrains them if the step ends earlier.
    AdminDrain {
        of: NodeNames,
        at: String,
        seconds: u32,
    },
    /// A machine with the gossip key attacks the cluster.
    Hostile { node: String, act: Hostility },
    /// Certificates of apiservers are outside their validity period. Connections that were verified
    /// before stay verified.
    Expired { of: NodeNames },
    /// Agents are replaced by a later build whose records this one cannot read.
    LaterBuild { of: NodeNames },
    /// The load balancer moves to another address, and its DNS name follows.
    BalancerMoves,
    /// The load balancer's DNS name resolves to the apiservers of these nodes, one node's at a
    /// time.
    RotatingName { of: NodeNames },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Hostility {
    ForgedEndpoint,
    /// The attacker announces a relay to the real apiservers, which passes all probes.
    Relay,
    ForgedReports,
    /// The attacker reports, several times in each Report, that the apiservers of its own zone are
    /// far away and all others near.
    FalseRoundTrips,
    RecordStorm,
    Oversize,
    /// The attacker has only a worker's keyring, and cannot sign.
    StolenWorkerKeyring,
    /// The same attacker also overhears all gossip, and draws at random how it tries to keep news
    /// from workers.
    Blinding,
}

impl Cluster {
    /// Node names, generated where a node has none.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut counts: BTreeMap<bool, usize> = BTreeMap::new();
        let name = |node: &Node| {
            let count = counts.entry(node.control_plane).or_default();
            *count += 1;
            if node.name.is_empty() {
                format!(
                    "{}-{count}",
                    if node.control_plane { "cp" } else { "worker" }
                )
            } else {
                node.name.clone()
            }
        };
        self.nodes.iter().map(name).collect()
    }

    pub(crate) fn control_planes(&self) -> usize {
        self.nodes.iter().filter(|node| node.control_plane).count()
    }
}

impl Node {
    /// A worker that starts with a step.
    pub(crate) fn joining(name: impl Into<String>) -> Node {
        Node {
            name: name.into(),
            later: true,
            ..Node::default()
        }
    }
}

impl Plan {
    pub(crate) fn new(cluster: Cluster, lasts: Ms) -> Plan {
        Plan {
            cluster,
            steps: Vec::new(),
            lasts,
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.cluster.names()
    }

    /// Adds a step that is permanent or over at once.
    #[must_use]
    pub(crate) fn step(mut self, at: Ms, what: Fault) -> Plan {
        self.steps.push(Step {
            at,
            lasts: None,
            what,
        });
        self
    }

    /// Adds a step that lasts for `lasts` ms.
    #[must_use]
    pub(crate) fn fault(mut self, at: Ms, lasts: Ms, what: Fault) -> Plan {
        self.steps.push(Step {
            at,
            lasts: Some(lasts),
            what,
        });
        self
    }
}
