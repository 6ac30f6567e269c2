//! What the admin port serves: the state of all parts of the agent, read when a request asks for
//! it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;

use super::cluster_view;
use super::counters::Counters;
use super::root_problems::RootReport;
use super::timeline::Timeline;
use crate::admin::cluster::ClusterView;
use crate::admin::status::{PeerStatus, RedirectStatus, Status};
use crate::admin::{self, Unavailable};
use crate::agent::driver::{Command, EngineStatus};
use crate::agent::state::retrying_store::RetryingStore;
use crate::config::{Config, Listen};
use crate::engine::event::{HealthState, Role};
use crate::engine::{Moment, Routing};
use crate::gossip::Gossip;
use crate::names::Unresolved;
use crate::protection::verdict::{Finding, Level};
use crate::proxy::Proxy;
use crate::support::metrics::{Metrics, label_values};
use crate::support::mutex::Mutex;
use crate::support::panics;
use crate::world::real::ProcessStats;
use crate::world::{BoxFuture, World};

/// Builds a query for the policy engine's task, given the channel for the reply.
type Query<T> = fn(oneshot::Sender<T>) -> Command;

/// The addresses at which this agent listens, with the ports that were really bound.
#[derive(Debug)]
pub(crate) struct BoundAddresses {
    pub(crate) proxy: Vec<SocketAddr>,
    pub(crate) admin: SocketAddr,
    pub(crate) gossip: Option<SocketAddr>,
}

label_values! {
    /// A resource that the agent has not obtained yet. The agent keeps serving clients without it.
    pub(crate) enum WaitingFor {
        Address = "address",
        AdminPort = "admin_port",
        GossipPort = "gossip_port",
        Keyring = "keyring",
        NodeName = "node_name",
        ProxyPort = "proxy_port",
    }
}

/// Current problems and redirect states, which the agent's tasks record here for the verdict,
/// `/status` and the metrics.
#[derive(Debug)]
pub(crate) struct Conditions {
    pub(crate) reload_failures: u64,
    /// Why the configuration was rejected, at the start or by the last reload.
    pub(crate) reload_error: Option<String>,
    /// The resources that the agent still lacks, each with a message for the operator.
    pub(crate) waiting: BTreeMap<WaitingFor, String>,
    pub(crate) redirects: Vec<RedirectStatus>,
    pub(crate) redirect_expiries: u64,
    /// The number of open Unix socket connections from the root service. Two can overlap when the
    /// service restarts.
    pub(crate) root_links: usize,
    /// Why the agent cannot listen for the root service.
    pub(crate) socket_problem: Option<String>,
    pub(crate) root: RootReport,
    /// The error text for `/readyz` until the node first protects its clients; `None` from then on.
    pub(crate) not_yet_protected: Option<String>,
    pub(crate) unprotected_since: Option<Moment>,
}

impl Conditions {
    pub(crate) fn new() -> Conditions {
        Conditions {
            reload_failures: 0,
            reload_error: None,
            waiting: BTreeMap::new(),
            redirects: Vec::new(),
            redirect_expiries: 0,
            root_links: 0,
            socket_problem: None,
            root: RootReport::default(),
            not_yet_protected: Some("the agent is starting".to_owned()),
            unprotected_since: None,
        }
    }

    /// Lists the problems to show in the node's verdict: root service errors, a rejected
    /// configuration and missing resources. A missing gossip keyring is left out, because a cluster
    /// may run without one.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.root.findings.clone();
        if let Some(problem) = &self.socket_problem {
            findings.push(Finding::degraded(
                problem,
                "check the disk and the directory's owner",
            ));
        }
        if let Some(error) = &self.reload_error {
            findings.push(Finding::degraded(
                format!("the configuration was rejected, and the last good configuration is in force: {error}"),
                "correct the file, and the agent loads it again",
            ));
        }
        for (what, reason) in &self.waiting {
            if *what != WaitingFor::Keyring {
                findings.push(Finding::degraded(reason, "run `prismesh doctor`"));
            }
        }
        findings
    }
}

/// Handles to the parts of a running agent, from which it answers requests to the admin port.
pub(crate) struct AdminBackend {
    pub(crate) addresses: BoundAddresses,
    pub(crate) world: World,
    pub(crate) config: ArcSwap<Config>,
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) proxy: Proxy,
    pub(crate) gossip: Arc<OnceLock<Gossip>>,
    pub(crate) routing: watch::Receiver<Arc<Routing>>,
    pub(crate) unresolved: watch::Receiver<Unresolved>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) timeline: Arc<Mutex<Timeline>>,
    pub(crate) conditions: Mutex<Conditions>,
    /// Whether an apiserver has answered its last probe with 401 or 403.
    pub(crate) is_probe_refused: watch::Sender<bool>,
    /// Triggers an immediate recomputation of the verdict.
    pub(crate) verdict_wanted: Notify,
    pub(crate) rejections: Arc<admin::Rejections>,
    pub(crate) store: Arc<RetryingStore>,
}

impl AdminBackend {
    pub(crate) async fn engine_status(&self) -> Result<EngineStatus, Unavailable> {
        self.ask_in_time(Command::Explain).await
    }

    /// Queries the task that runs the policy engine. Fails after `HEALTH_TIMEOUT`.
    pub(crate) async fn ask_in_time<T>(&self, command: Query<T>) -> Result<T, Unavailable> {
        let answer = timeout(admin::HEALTH_TIMEOUT, self.ask_driver(command)).await;
        answer.unwrap_or(Err(Unavailable::DriverStuck))
    }

    /// Queries the task that runs the policy engine, without a timeout.
    async fn ask_driver<T>(&self, command: Query<T>) -> Result<T, Unavailable> {
        let (reply, answer) = oneshot::channel();
        // Ignore a failed send: it drops `reply`, so the next line returns `DriverEnded`.
        let _ = self.commands.send(command(reply)).await;
        answer.await.map_err(|_| Unavailable::DriverEnded)
    }

    /// Returns a message for each listen address that is not currently assigned to this machine.
    pub(crate) fn missing_addresses(&self) -> impl Iterator<Item = String> {
        let BoundAddresses {
            proxy,
            admin,
            gossip,
        } = &self.addresses;
        // Skip loopback addresses unless they are configured explicitly: systemd's socket unit
        // binds `::1` even if IPv6 is disabled, which is harmless.
        let config = self.config.load_full();
        let proxy = proxy.iter().filter(move |addr| {
            let is_asked_for = |listen: &Listen| listen.is_explicit && listen.addr == **addr;
            !addr.ip().is_loopback() || config.listen.iter().any(is_asked_for)
        });
        let all = proxy.chain([admin]).chain(gossip);
        // All of 127.0.0.0/8 is local, although only 127.0.0.1 is assigned to an interface.
        let has = |ip: IpAddr| {
            ip.is_unspecified()
                || (ip.is_ipv4() && ip.is_loopback())
                || admin::Backend::has_address(self, ip)
        };
        let missing = all.filter(move |addr| !has(addr.ip()));
        missing.map(|addr| {
            format!(
                "this machine does not have the listen address {addr}: it is served once it does"
            )
        })
    }

    /// Returns the ids of this node's gossip keys, and the list of peers. Peers are sorted by role
    /// (control plane first), then by name.
    fn keys_and_peers(&self) -> (Vec<String>, Vec<PeerStatus>) {
        let Some(gossip) = self.gossip.get() else {
            return Default::default();
        };
        gossip.survey(|mut survey| {
            survey
                .peers
                .sort_by_key(|peer| (!peer.record.is_control_plane(), &peer.record.name));
            let keys = survey.own.keys.iter().map(ToString::to_string).collect();
            (keys, survey.peers.into_iter().map(Into::into).collect())
        })
    }
}

impl admin::Backend for AdminBackend {
    fn healthy(&self) -> BoxFuture<'_, Result<(), Unavailable>> {
        Box::pin(async {
            self.ask_driver(Command::Explain).await?;
            if self.proxy.is_responsive().await {
                Ok(())
            } else {
                Err(Unavailable::AcceptLoopStuck)
            }
        })
    }

    fn ready(&self) -> Result<(), Unavailable> {
        if self.config.load().is_managed() {
            // Once ready, the agent's pod stays ready. Otherwise an API outage would make all pods
            // unready, and block the rollout of a fix.
            match self.conditions.lock().not_yet_protected.clone() {
                Some(verdict) => Err(Unavailable::NotYetProtected(verdict)),
                None => Ok(()),
            }
        } else if self.routing.borrow().has_answering_upstream() {
            Ok(())
        } else {
            Err(Unavailable::NoUpstream)
        }
    }

    fn status(&self) -> BoxFuture<'_, Result<Status, Unavailable>> {
        Box::pin(async {
            let engine = self.engine_status().await?;
            let config = self.config.load();
            let verdict = self.verdict(&engine);
            let pods = self.conditions.lock().root.pods;
            // Refresh the verdict that gossip and `/readyz` publish, so that they agree with this
            // response.
            self.verdict_wanted.notify_one();
            let (keys, peers) = self.keys_and_peers();
            let mut upstreams = engine.endpoints;
            for upstream in &mut upstreams {
                if upstream.state == HealthState::NotReady
                    && let Some(problem) = self.world.prober.validity_problem(upstream.endpoint)
                {
                    upstream.reason = problem;
                }
            }
            Ok(Status {
                node: config.node.clone(),
                role: role(&config),
                cluster: config.cluster.clone(),
                cluster_size: engine.cluster_size,
                version: env!("CARGO_PKG_VERSION").into(),
                listen: self.addresses.proxy.clone(),
                server_name: config.server_name.clone(),
                admin: self.addresses.admin,
                gossip: self
                    .gossip
                    .get()
                    .and_then(Gossip::advertised)
                    .or(self.addresses.gossip)
                    // If gossip started late, no bound address was recorded: use the configured
                    // one.
                    .or(self
                        .gossip
                        .get()
                        .and(config.gossip.as_ref())
                        .map(|gossip| gossip.listen.addr)),
                seeds: config
                    .gossip
                    .iter()
                    .flat_map(|gossip| &gossip.seeds)
                    .map(ToString::to_string)
                    .collect(),
                keys,
                isolated: self.gossip.get().and_then(Gossip::isolation).is_some(),
                started_s_ago: self.world.clock.now().since(Moment::START).as_secs_f64(),
                upstreams,
                peers,
                redirects: self.conditions.lock().redirects.clone(),
                pods,
                verdict,
            })
        })
    }

    fn cluster(&self) -> BoxFuture<'_, Result<ClusterView, Unavailable>> {
        Box::pin(async {
            let gossip = self.gossip.get().ok_or(Unavailable::NoGossip)?;
            let config = self.config.load_full();
            if !config.is_control_plane() {
                let names = self.keys_and_peers().1.into_iter().map(|peer| peer.name);
                return Err(Unavailable::NotControlPlane(names.collect()));
            }
            let engine = self.engine_status().await?;
            let verdict = self.verdict(&engine);
            gossip.set_verdict(verdict.level);
            let (timeline, now) = (self.timeline.lock(), self.world.clock.now());
            let mut view = gossip.survey(|survey| {
                cluster_view::build(&config.cluster, &survey, &engine.endpoints, &timeline, now)
            });
            // Gossip says that a node is degraded or unprotected, but not why. Add this node's
            // reason, which often applies to other nodes too.
            if verdict.level != Level::Protected {
                let text = format!("{} is {}", config.node, verdict.headline());
                view.findings
                    .push(admin::cluster::ClusterFinding::problem(text));
            }
            Ok(view.judged())
        })
    }

    fn metrics(&self) -> BoxFuture<'_, Result<Metrics, Unavailable>> {
        Box::pin(async {
            // Export process metrics only from a real agent, recognised by its panic hook.
            // Simulated agents share one process, so the figures would mislead.
            let process = if panics::survived().is_some() {
                ProcessStats::read().await
            } else {
                None
            };
            Ok(self.collect(&self.engine_status().await?, process))
        })
    }

    fn node_name(&self) -> String {
        self.config.load().node.clone()
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        self.world.datagram.is_own_address(ip)
    }
}

pub(crate) fn role(config: &Config) -> Role {
    if config.apiservers.is_empty() {
        Role::Worker
    } else {
        Role::ControlPlane
    }
}
