//! Draws faults that end, or that a cluster can survive, so that the plan stays valid.

use std::collections::BTreeSet;

use crate::sim::model::state::{Mode, Ms, Traffic};
use crate::sim::plan::setup::Setup;
use crate::sim::plan::{Cluster, Fault, Hostility, Node, NodeNames, Step, named};

use super::super::trust::INTRUDER;

/// Time of the state directory's copy that is restored, in ms: all agents have been up for a while.
const SNAPSHOT: Ms = 8_000;
/// Interval between the steps of a key rotation, in ms: all nodes have finished the step before.
const ROTATION_INTERVAL: Ms = 7_000;
/// The file of a new CA reaches all nodes within this time, in ms.
const FILES_ARRIVE: Ms = 8_000;

/// A fault that is being drawn.
pub(super) struct DrawnFault<'a> {
    pub(super) setup: &'a Setup,
    pub(super) cluster: &'a mut Cluster,
    /// Nodes and other parts that already have a fault. The end of one fault would also undo a
    /// second fault of the same part.
    pub(super) taken: &'a mut BTreeSet<String>,
    /// Suffix for the names of this fault's draws.
    pub(super) name: String,
    pub(super) at: Ms,
    pub(super) lasts: Ms,
}

/// The steps of a fault; [`None`] if it is not possible in this cluster.
pub(super) type Kind = fn(&mut DrawnFault<'_>) -> Option<Vec<Step>>;

pub(super) const KINDS: &[Kind] = &[
    |it| it.apiserver(),
    |it| it.apiserver(),
    |it| it.at_control_plane(|of| Fault::Drain { of }),
    |it| it.at_control_plane(|of| Fault::Expired { of }),
    |it| it.flaps(),
    |it| it.impostor(),
    |it| it.family(),
    |it| it.at_node(|of| Fault::Machine { of }),
    |it| it.at_node(|of| Fault::AgentKilled { of }),
    |it| it.stops_agent(|of| Fault::Stall { of }),
    |it| it.stops_agent(|of| Fault::AgentRestart { of }),
    |it| it.stops_agent(|of| Fault::LaterBuild { of }),
    |it| it.joins(),
    |it| it.leaves(),
    |it| it.readdress(),
    |it| it.state_lost(),
    |it| it.state_restored(),
    |it| it.cloned(),
    |it| it.configured(),
    |it| it.load_balancer(),
    |it| it.load_balancer_blind(),
    |it| it.load_balancer_moves(),
    |it| it.dns(),
    |it| it.new_ca(),
    |it| it.new_key(),
    |it| it.hostile(),
    |it| it.partition(),
    |it| it.partition(),
    |it| {
        it.of_packets(|it, of| Fault::Loss {
            of,
            share: it.share("lost", 1, 50),
        })
    },
    |it| {
        it.of_packets(|it, of| {
            let ms = u32::try_from(it.number("ms", 1, 80)).unwrap_or(1);
            Fault::Latency {
                of,
                to: NodeNames::default(),
                ms,
            }
        })
    },
    |it| {
        it.of_packets(|it, of| Fault::Disorder {
            of,
            share: it.share("out of order", 5, 50),
        })
    },
    |it| {
        it.of_packets(|it, of| Fault::Mtu {
            of,
            bytes: it.choose("bytes", &[300, 600, 1_000, 1_199]),
        })
    },
    |it| {
        it.of_packets(|it, of| Fault::Jitter {
            of,
            share: it.share("jitter", 10, 90),
        })
    },
    |it| {
        it.of_packets(|it, of| Fault::ClockJump {
            of,
            by: it.choose("by", &[-18_000_000, -5_000, 5_000, 18_000_000]),
        })
    },
];

const MODES: &[Mode] = &[
    Mode::Refusing,
    Mode::Dropping,
    Mode::Hung,
    Mode::Slow(200),
    Mode::Slow(700),
    Mode::NotReady,
    Mode::Overloaded,
    Mode::EtcdFrozen,
    Mode::DeniesReadyz(403),
];

impl DrawnFault<'_> {
    fn draw_name(&self, what: &str) -> String {
        format!("{what} {}", self.name)
    }

    fn number(&self, what: &str, from: u64, to: u64) -> u64 {
        self.setup.draw.number(&self.draw_name(what), from, to)
    }

    fn choose<T: Clone>(&self, what: &str, of: &[T]) -> T {
        self.setup.draw.choose(&self.draw_name(what), of)
    }

    fn chance(&self, what: &str, share: f64) -> bool {
        self.setup.draw.chance(&self.draw_name(what), share)
    }

    /// A number of percent, as a share.
    fn share(&self, what: &str, from: u64, to: u64) -> f64 {
        self.number(what, from, to) as f64 / 100.0
    }

    /// Reserves a node or another part; [`None`] if it has a fault already.
    fn claim(&mut self, name: impl Into<String>) -> Option<NodeNames> {
        let name = name.into();
        self.taken.insert(name.clone()).then(|| named(name))
    }

    fn control_plane(&mut self) -> Option<NodeNames> {
        let name = self
            .setup
            .control_plane(&self.initial(), &self.draw_name("which control plane"));
        self.claim(name)
    }

    fn node(&mut self) -> Option<NodeNames> {
        let name = self.setup.any_node(&self.initial(), &self.draw_name("who"));
        self.claim(name)
    }

    fn worker(&mut self) -> Option<NodeNames> {
        let name = self
            .setup
            .worker(&self.initial(), &self.draw_name("which worker"));
        self.claim(name)
    }

    /// One to half of the nodes.
    fn some(&self) -> NodeNames {
        let names = self.initial().names();
        let count =
            usize::try_from(self.number("how many", 1, names.len() as u64 / 2)).unwrap_or(1);
        let places = self
            .setup
            .draw
            .sample(&self.draw_name("some"), count, names.len());
        places
            .into_iter()
            .map(|place| names[place].clone())
            .collect()
    }

    /// The cluster without nodes that join later.
    fn initial(&self) -> Cluster {
        let nodes = self
            .cluster
            .nodes
            .iter()
            .filter(|node| !node.later)
            .cloned()
            .collect();
        Cluster {
            nodes,
            ..self.cluster.clone()
        }
    }

    /// Reserves `this`, which cannot happen in the same run as `other`.
    fn exclude(&mut self, other: &str, this: &str) -> Option<()> {
        (!self.taken.contains(other)).then(|| {
            self.taken.insert(this.to_owned());
        })
    }

    /// Agents that stop would miss a step of a file rotation.
    fn agents_stop(&mut self) -> Option<()> {
        self.exclude("files are handed round", "processes halt")
    }

    fn files_rotate(&mut self) -> Option<()> {
        self.exclude("processes halt", "files are handed round")
    }

    fn lasting(&self, what: Fault) -> Step {
        Step {
            at: self.at,
            lasts: Some(self.lasts),
            what,
        }
    }

    fn at_once(&self, what: Fault) -> Step {
        Step {
            at: self.at,
            lasts: None,
            what,
        }
    }
}

/// Faults of apiservers and nodes.
impl DrawnFault<'_> {
    fn at_control_plane(&mut self, what: fn(NodeNames) -> Fault) -> Option<Vec<Step>> {
        let of = self.control_plane()?;
        Some(vec![self.lasting(what(of))])
    }

    fn at_node(&mut self, what: fn(NodeNames) -> Fault) -> Option<Vec<Step>> {
        let of = self.node()?;
        Some(vec![self.lasting(what(of))])
    }

    fn stops_agent(&mut self, what: fn(NodeNames) -> Fault) -> Option<Vec<Step>> {
        self.agents_stop()?;
        self.at_node(what)
    }

    fn apiserver(&mut self) -> Option<Vec<Step>> {
        let (of, mode) = (self.control_plane()?, self.choose("does", MODES));
        Some(vec![self.lasting(Fault::Apiserver { of, mode })])
    }

    fn impostor(&mut self) -> Option<Vec<Step>> {
        let (of, mode) = (
            self.control_plane()?,
            self.choose("answers", &[Mode::WrongCertificate, Mode::NotTls]),
        );
        Some(vec![self.lasting(Fault::Impostor { of, mode })])
    }

    fn flaps(&mut self) -> Option<Vec<Step>> {
        let (of, period) = (self.control_plane()?, self.number("period", 2_000, 6_000));
        self.lasts = self.lasts.max(2 * period);
        Some(vec![self.lasting(Fault::Flap { of, period })])
    }

    fn family(&mut self) -> Option<Vec<Step>> {
        self.dual_stack().then_some(())?;
        let (of, ipv6) = (self.control_plane()?, self.chance("IPv6", 0.5));
        Some(vec![self.lasting(Fault::Family { of, ipv6 })])
    }

    fn dual_stack(&self) -> bool {
        self.cluster.nodes.iter().any(|node| node.dual_stack)
    }

    fn joins(&mut self) -> Option<Vec<Step>> {
        let of = self.claim("newcomer")?;
        let control_plane = self.chance("a control plane joins", 0.5);
        self.cluster.nodes.push(Node {
            control_plane,
            ..Node::joining(&of[0])
        });
        Some(vec![self.at_once(Fault::Join { of })])
    }

    /// At most one node leaves, and never the last control plane.
    fn leaves(&mut self) -> Option<Vec<Step>> {
        self.agents_stop()?;
        let of = if self.initial().control_planes() > 1 {
            self.node()?
        } else {
            self.worker()?
        };
        self.claim("a leaving node")?;
        Some(vec![self.at_once(Fault::Leave { of })])
    }

    /// The machine returns with one address, so this needs a cluster with one family.
    fn readdress(&mut self) -> Option<Vec<Step>> {
        (!self.dual_stack()).then_some(())?;
        let of = self.node()?;
        Some(vec![self.at_once(Fault::Readdress { of })])
    }

    fn state_lost(&mut self) -> Option<Vec<Step>> {
        let of = self.node()?;
        let lost = Step {
            at: self.at + self.lasts / 2,
            ..self.at_once(Fault::StateLost { of: of.clone() })
        };
        Some(vec![self.lasting(Fault::AgentKilled { of }), lost])
    }

    fn state_restored(&mut self) -> Option<Vec<Step>> {
        self.agents_stop()?;
        let of = self.node()?;
        let restored = self.at_once(Fault::StateRestored {
            of: of.clone(),
            from: SNAPSHOT,
        });
        let restored = Step {
            at: self.at + self.lasts / 2,
            ..restored
        };
        Some(vec![self.lasting(Fault::AgentKilled { of }), restored])
    }

    fn cloned(&mut self) -> Option<Vec<Step>> {
        self.agents_stop()?;
        let from = self.worker()?;
        let workers = self.initial().nodes.len() - self.initial().control_planes();
        let of = (1..=workers).find_map(|number| self.claim(format!("worker-{number}")))?;
        Some(vec![self.at_once(Fault::Cloned {
            of: of[0].clone(),
            from: from[0].clone(),
        })])
    }

    /// The configuration names the control planes for a while.
    fn configured(&mut self) -> Option<Vec<Step>> {
        let of = self.node()?;
        let planes = self.initial().control_planes();
        let endpoints: Vec<String> = (1..=planes)
            .map(|number| format!("\"10.0.0.{number}:6443\""))
            .collect();
        let config = format!("static-endpoints: [{}]\n", endpoints.join(", "));
        Some(vec![self.lasting(Fault::Configure { of, config })])
    }
}

/// Faults of the load balancer, files, gossip and the network.
impl DrawnFault<'_> {
    fn load_balancer(&mut self) -> Option<Vec<Step>> {
        self.cluster.balancer?;
        self.claim("the load balancer")?;
        let mode = self.choose(
            "the balancer",
            &[Mode::Refusing, Mode::Dropping, Mode::Hung],
        );
        Some(vec![self.lasting(Fault::Balancer { mode })])
    }

    fn load_balancer_blind(&mut self) -> Option<Vec<Step>> {
        self.cluster.balancer?;
        self.claim("the health checks of the load balancer")?;
        Some(vec![self.lasting(Fault::BalancerChecksPass)])
    }

    fn load_balancer_moves(&mut self) -> Option<Vec<Step>> {
        self.needs_dns()?;
        self.claim("the load balancer")?;
        Some(vec![self.at_once(Fault::BalancerMoves)])
    }

    fn dns(&mut self) -> Option<Vec<Step>> {
        self.needs_dns()?;
        self.claim("DNS")?;
        let silent = self.chance("silent", 0.5);
        Some(vec![self.lasting(Fault::Dns { silent })])
    }

    /// Agents look up only the name of the load balancer.
    fn needs_dns(&self) -> Option<usize> {
        self.cluster.balancer.filter(|_| self.cluster.by_name)
    }

    /// The apiservers change at once, and the file reaches one node after the other.
    fn new_ca(&mut self) -> Option<Vec<Step>> {
        self.files_rotate()?;
        self.claim("the CA")?;
        let mut steps = vec![self.at_once(Fault::NewCa)];
        for name in self.all_names() {
            let after = self.number(&format!("the file reaches {name} in"), 1_000, FILES_ARRIVE);
            steps.push(Step {
                at: self.at + after,
                ..self.at_once(Fault::GiveCa {
                    of: named(name),
                    old_too: false,
                })
            });
        }
        Some(steps)
    }

    fn new_key(&mut self) -> Option<Vec<Step>> {
        self.files_rotate()?;
        self.claim("the key")?;
        let mut steps = Vec::new();
        for (turn, step) in ["add", "promote", "remove"].into_iter().enumerate() {
            for name in self.all_names() {
                let after = ROTATION_INTERVAL * turn as Ms
                    + self.number(&format!("{step} at {name} in"), 0, 2_000);
                let rotated = Fault::Keyring {
                    of: named(name),
                    step: step.to_owned(),
                };
                steps.push(Step {
                    at: self.at + after,
                    ..self.at_once(rotated)
                });
            }
        }
        Some(steps)
    }

    /// All nodes, also those that join later. No other node can join afterwards: it would miss the
    /// rotation.
    fn all_names(&mut self) -> Vec<String> {
        self.taken
            .extend(["newcomer".to_owned(), INTRUDER.to_owned()]);
        self.cluster.names()
    }

    fn hostile(&mut self) -> Option<Vec<Step>> {
        self.claim(INTRUDER)?;
        self.cluster.nodes.push(Node::joining(INTRUDER));
        let acts = [
            Hostility::ForgedEndpoint,
            Hostility::ForgedReports,
            Hostility::RecordStorm,
            Hostility::Oversize,
        ];
        let act = self.choose("means to", &acts);
        Some(vec![self.lasting(Fault::Hostile {
            node: INTRUDER.to_owned(),
            act,
        })])
    }

    fn partition(&mut self) -> Option<Vec<Step>> {
        let class = self.choose(
            "which packets",
            &[None, Some(Traffic::Api), Some(Traffic::Gossip)],
        );
        let both = self.chance("both ways", 0.5);
        let partition = Fault::Partition {
            from: self.some(),
            to: NodeNames::default(),
            both,
            class,
        };
        Some(vec![self.lasting(partition)])
    }

    fn of_packets(&mut self, what: fn(&DrawnFault<'_>, NodeNames) -> Fault) -> Option<Vec<Step>> {
        let of = self.some();
        Some(vec![self.lasting(what(self, of))])
    }
}
