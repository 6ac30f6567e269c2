//! The state that the agent's tasks share: handles to its parts, and its current problems.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use super::driver::{Command, EngineStatus};
use super::reporting::counters::Counters;
use super::reporting::root_problems::RootReport;
use super::reporting::timeline::Timeline;
use super::state::retrying_store::RetryingStore;
use crate::admin::status::RedirectStatus;
use crate::admin::{self, Unavailable};
use crate::config::{Config, Listen};
use crate::engine::event::CpuSample;
use crate::engine::{Endpoint, Event, Moment, Routing};
use crate::gossip::{ActionKind, Gossip, Pause};
use crate::names::Unresolved;
use crate::protection::headroom::Shortage;
use crate::protection::verdict::Finding;
use crate::proxy::Proxy;
use crate::support::metrics::label_values;
use crate::support::mutex::Mutex;
use crate::world::World;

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
    /// Why the configuration could not be applied, at the start or by the last reload.
    pub(crate) reload_error: Option<String>,
    /// The resources that the agent still lacks, each with a message for the operator.
    pub(crate) waiting: BTreeMap<WaitingFor, String>,
    pub(crate) redirects: Vec<RedirectStatus>,
    pub(crate) redirect_expiries: u64,
    /// The number of open Unix socket connections from the root service. Two can overlap when the
    /// service restarts.
    pub(crate) root_links: usize,
    /// Why the agent cannot listen for the root service and for commands.
    pub(crate) socket_problem: Option<Finding>,
    pub(crate) root: RootReport,
    /// The error text for `/readyz` until the node first protects its clients; `None` from then on.
    pub(crate) not_yet_protected: Option<String>,
    pub(crate) unprotected_since: Option<Moment>,
    pub(crate) shortage: Shortage,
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
            shortage: Shortage::default(),
        }
    }

    /// Lists the problems to show in the node's verdict: root service errors, a rejected
    /// configuration and missing resources. A missing gossip keyring is left out, because a cluster
    /// may run without one.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.root.findings.clone();
        findings.extend(self.root.check_build());
        findings.extend(self.socket_problem.clone());
        if let Some(error) = &self.reload_error {
            findings.push(Finding::degraded(
                format!("the configuration cannot be applied, and the last good configuration is in force: {error}"),
                "correct this, and the agent loads it again",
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

/// Handles to the parts of a running agent.
pub(crate) struct SharedState {
    pub(crate) addresses: BoundAddresses,
    pub(crate) world: World,
    pub(crate) config: ArcSwap<Config>,
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) proxy: Proxy,
    pub(crate) gossip: Arc<OnceLock<Gossip>>,
    pub(crate) pause: watch::Sender<Pause>,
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

impl SharedState {
    pub(crate) fn cpu_sink(&self) -> impl Fn(CpuSample) + use<> {
        let events = self.events.clone();
        // The next sample follows in a second, so a full queue may drop this one.
        move |sample| _ = events.try_send(Event::CpuSampled(sample))
    }

    /// Tells the control-plane nodes what has happened to so many connections.
    pub(crate) fn record(&self, kind: ActionKind, connections: u32) {
        if let Some(gossip) = self.gossip.get() {
            gossip.record(kind.into(), connections);
        }
    }

    /// Returns the generation of the order.
    pub(crate) fn pause_for(&self, seconds: u32) -> Result<u32, &'static str> {
        let gossip = self
            .gossip
            .get()
            .ok_or("gossip does not run on this node, so no other node would hear the command")?;
        if !self.config.load().is_control_plane() {
            return Err("this node is a worker; run the command on a control-plane node");
        } else if !gossip.survey(|survey| survey.own.has_signing_keyring) {
            return Err(
                "this node lacks the signing keyring; run the command on another control-plane node",
            );
        }
        let reported = gossip.survey(|survey| {
            let peers = survey.peers.iter();
            peers.map(|peer| peer.record.pause.generation).max()
        });
        let own = Endpoint::from(self.config.load().apiservers[0]).tag();
        self.pause.send_modify(|pause| {
            pause.give(Instant::now(), reported.unwrap_or(0), seconds);
            pause.giver = own.0;
        });
        Ok(self.pause.borrow().order(Instant::now()).generation)
    }

    /// For how long resets are still paused; [`None`] if they are not.
    pub(crate) fn paused_for(&self) -> Option<Duration> {
        self.pause.borrow().left(Instant::now())
    }

    pub(crate) async fn engine_status(&self) -> Result<EngineStatus, Unavailable> {
        self.ask_in_time(Command::Explain).await
    }

    /// Queries the task that runs the policy engine. Fails after `HEALTH_TIMEOUT`.
    pub(crate) async fn ask_in_time<T>(&self, command: Query<T>) -> Result<T, Unavailable> {
        let answer = timeout(admin::HEALTH_TIMEOUT, self.ask_driver(command)).await;
        answer.unwrap_or(Err(Unavailable::DriverStuck))
    }

    /// Queries the task that runs the policy engine, without a timeout.
    pub(super) async fn ask_driver<T>(&self, command: Query<T>) -> Result<T, Unavailable> {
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
        let lacks = |ip: IpAddr| {
            !ip.is_unspecified()
                && !(ip.is_ipv4() && ip.is_loopback())
                && matches!(self.world.datagram.is_own_address(ip), Ok(false))
        };
        let missing = all.filter(move |addr| lacks(addr.ip()));
        missing.map(|addr| {
            format!(
                "this machine does not have the listen address {addr}: it is served once it does"
            )
        })
    }
}
