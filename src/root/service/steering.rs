//! Carries out the agent's orders for pods, and tells the agent about the pods' connections.
//!
//! The agent is not trusted. Whatever it says, pods are steered only to an address that the Service
//! lists, and whose certificate this service has just verified for the ClusterIP. Each [`Pod`] limits
//! its own resets.
//!
//! Each pod has a task, so that a pod that is slow delays no other pod.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::join_all;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::inputs::Reloads;
use super::problems::{Problems, Topic};
use crate::admin::status::PodStatus;
use crate::agent::pods::SOCKET;
use crate::config::{Config, DEFAULT_CA, MAX_FILE_BYTES};
use crate::engine::Endpoint;
use crate::engine::pods::{PodConnections, PodOrders};
use crate::engine::policy::{
    MAX_PROBE_GAP_IN_USE, MIN_PROBE_INTERVAL, PATH_CHECK_INTERVAL, POD_SEARCH_INTERVAL,
    POD_VISIT_INTERVAL, STEERING_EXPIRY,
};
use crate::engine::verdict::Finding;
use crate::probe::Trust;
use crate::report::output::print_error;
use crate::root::cluster::Cluster;
use crate::root::redirect::pods::{self, Outcome, Plan, Pod};
use crate::root::state;
use crate::root::user::Account;
use crate::support::text::list;
use crate::world::Store as _;
use crate::world::real::{self, Link, RealNet, SystemClock, Uptime, netlink};

/// The name of a pod's namespace; [`None`] for the node's own namespace.
type Name = Option<String>;

pub(super) async fn run(agent: Account, problems: &Problems, mut reloads: Reloads) -> Infallible {
    loop {
        let config = reloads.borrow_and_update().clone();
        let cluster_ip = config.as_ref().and_then(|config| config.steer_pods);
        let mut own_reloads = reloads.clone();
        let work = async {
            let (Some(config), Some(cluster_ip)) = (&config, cluster_ip) else {
                return pending().await;
            };
            let Err(error) = serve(agent, cluster_ip, config, problems, &mut own_reloads).await;
            problems.update::<()>(Topic::Pods, &Err(error));
            sleep(PATH_CHECK_INTERVAL).await;
        };
        // While the agent's file is wrong, the agent keeps its last setting too.
        let differs =
            |new: &Option<Config>| new.as_ref().is_some_and(|new| new.steer_pods != cluster_ip);
        tokio::select! {
            () = work => {}
            _ = reloads.wait_for(differs) => {
                problems.update(Topic::Pods, &Ok(()));
                problems.set_pods(None);
            }
        }
        if let Some(config) = &config {
            withdraw(config).await;
        }
    }
}

/// Ends all steering, and removes the tables that no connection needs.
pub(super) async fn withdraw(config: &Config) {
    let Some(cluster_ip) = config.steer_pods else {
        return;
    };
    let plan = Arc::new(Plan {
        apiservers: config.service_endpoints.clone(),
        ..Plan::new(cluster_ip)
    });
    let names = pods::names().unwrap_or_default().into_iter().map(Some);
    let visits = (names.chain([None])).map(async |name| Pod::new(name).visit(&plan).await);
    // A pod must not keep the service from stopping.
    let _ = timeout(POD_VISIT_INTERVAL, join_all(visits)).await;
}

async fn serve(
    agent: Account,
    cluster_ip: SocketAddr,
    config: &Config,
    problems: &Problems,
    reloads: &mut Reloads,
) -> Result<Infallible> {
    let path = Path::new(state::DIRECTORY).join(SOCKET);
    let listener =
        listen(&path, agent).with_context(|| format!("cannot listen at {}", path.display()))?;
    let (visited, mut outcomes) = mpsc::channel(1);
    let mut steering = Steering::new(cluster_ip, config, visited);
    let mut link: Option<Link> = None;
    let mut next_tick = Instant::now();
    let mut reported = PodConnections::new();
    loop {
        let mut is_report_due = false;
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _) = accepted.context("cannot accept the agent's connection")?;
                if stream.peer_cred().is_ok_and(|peer| peer.uid() == agent.user) {
                    link = Some(Link::new(stream));
                }
            }
            received = receive(&mut link) => {
                // The agent repeats its orders every second, and gets an answer each time.
                is_report_due = true;
                if received.is_err() {
                    link = None;
                }
                // A new agent knows nothing yet, and the orders of the last agent expire by themselves.
                if let Ok((sent, orders)) = received
                    && let Some(age) = sent.map_or(Some(Duration::ZERO), |sent| sent.elapsed())
                    && let Some(validity) = STEERING_EXPIRY.checked_sub(age)
                {
                    if steering.orders.watched.is_empty() {
                        next_tick = Instant::now();
                    }
                    steering.orders = orders;
                    steering.expiry.send_replace(Instant::now() + validity);
                }
            }
            Some((name, outcome)) = outcomes.recv() => steering.record(&name, outcome),
            Some(Ok((target, result))) = steering.verifications.join_next() => {
                steering.record_verification(target, result);
            }
            Ok(()) = reloads.changed() => {
                if let Some(config) = &*reloads.borrow() {
                    steering.configure(config);
                }
            }
            () = sleep_until(next_tick) => {
                problems.update(Topic::Pods, &steering.find_pods().and_then(|()| steering.assess()));
                steering.update_plan();
                next_tick = Instant::now() + steering.time_to_next_tick();
            }
        }
        steering.update_plan();
        problems.set_pods(Some(steering.status()));

        // The first connection that is found, and the first active client, cannot wait.
        let connections = steering.connections();
        let news =
            |all: &PodConnections| Vec::from_iter(all.iter().map(|(to, one)| (*to, one.is_active)));
        if is_report_due || news(&connections) != news(&reported) {
            link.take_if(|link| link.send(&connections).is_err());
            reported = connections;
        }
    }
}

fn listen(path: &Path, agent: Account) -> io::Result<UnixListener> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    chown(path, None, Some(agent.group))?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    Ok(listener)
}

async fn receive(link: &mut Option<Link>) -> io::Result<(Option<Uptime>, PodOrders)> {
    match link {
        Some(link) => link.receive().await,
        None => pending().await,
    }
}

struct Steering {
    ca: PathBuf,
    orders: PodOrders,
    /// When the orders expire.
    expiry: watch::Sender<Instant>,
    /// The token bucket for changes of the plan, as the time at which it is full again.
    changes_refilled: Instant,
    plan: watch::Sender<Arc<Plan>>,
    targets: BTreeMap<SocketAddr, Verification>,
    verifications: JoinSet<(SocketAddr, Result<Option<String>>)>,
    /// What was wrong with the last certificate of a target. This outlasts the fault.
    rejections: BTreeMap<SocketAddr, String>,
    pods: BTreeMap<Name, Tended>,
    visited: mpsc::Sender<(Name, Outcome)>,
    resets: u64,
    /// The resets that are not in the log yet.
    unlogged_resets: u64,
}

#[derive(Default)]
struct Verification {
    is_valid: bool,
    pending_since: Option<Instant>,
    ended: Option<Instant>,
}

struct Tended {
    found: Instant,
    outcome: Outcome,
    _task: AbortOnDropHandle<()>,
}

impl Steering {
    fn new(
        cluster_ip: SocketAddr,
        config: &Config,
        visited: mpsc::Sender<(Name, Outcome)>,
    ) -> Steering {
        let mut steering = Steering {
            ca: PathBuf::new(),
            orders: PodOrders::default(),
            expiry: watch::Sender::new(Instant::now()),
            changes_refilled: Instant::now(),
            plan: watch::Sender::new(Arc::new(Plan::new(cluster_ip))),
            targets: BTreeMap::new(),
            verifications: JoinSet::new(),
            rejections: BTreeMap::new(),
            pods: BTreeMap::new(),
            visited,
            resets: 0,
            unlogged_resets: 0,
        };
        steering.configure(config);
        steering
    }

    fn configure(&mut self, config: &Config) {
        self.ca = config.ca.clone().unwrap_or(DEFAULT_CA.into());
        let mut plan = Plan::clone(&self.plan.borrow());
        plan.apiservers.clone_from(&config.service_endpoints);
        (plan.apiservers).retain(|one| one.is_ipv4() == plan.cluster_ip.is_ipv4());
        let departed = Cluster::last_known().departed;
        plan.listed = plan.apiservers.iter().copied().collect();
        plan.listed.retain(|one| !departed.contains_key(one));
        self.targets.retain(|one, _| plan.listed.contains(one));
        self.rejections.retain(|one, _| plan.listed.contains(one));
        self.publish(self.confirm(plan));
    }

    fn update_plan(&mut self) {
        if Instant::now() >= *self.expiry.borrow() {
            self.orders = PodOrders::default();
        }
        // A result stays in use while the next verification runs, but not until the next fault.
        self.targets.retain(|_, last| {
            let age = last.ended.map(|then| then.elapsed());
            last.pending_since.is_some() || age < Some(MAX_PROBE_GAP_IN_USE + STEERING_EXPIRY)
        });
        let plan = Plan::clone(&self.plan.borrow());
        let is_needed = self.orders.avoided.iter().any(|avoided| {
            plan.listed.contains(&avoided.addr())
                || (self.pods.values()).any(|pod| pod.outcome.connections.contains_key(avoided))
        });
        for target in addresses(&self.orders.targets) {
            if is_needed && plan.listed.contains(&target) {
                self.verify_if_due(target, plan.cluster_ip);
            }
        }

        // Each change causes a visit of all pods. A change that has to wait follows at the next tick.
        let (plan, now) = (self.confirm(plan), Instant::now());
        let refilled = self.changes_refilled.max(now) + POD_SEARCH_INTERVAL;
        if plan != **self.plan.borrow() && refilled <= now + STEERING_EXPIRY {
            self.changes_refilled = refilled;
            self.publish(plan);
        }
    }

    fn time_to_next_tick(&self) -> Duration {
        let plan = self.plan.borrow();
        if plan.is_urgent() {
            POD_SEARCH_INTERVAL
        } else if plan.watched.is_empty() && self.orders.watched.is_empty() {
            PATH_CHECK_INTERVAL
        } else {
            POD_VISIT_INTERVAL
        }
    }

    /// Adds those orders to the plan that root can confirm.
    fn confirm(&self, mut plan: Plan) -> Plan {
        let orders = &self.orders;
        plan.watched = addresses(&orders.watched);
        plan.watched.retain(|one| plan.apiservers.contains(one));
        plan.avoided = &addresses(&orders.avoided) & &plan.watched;
        // Otherwise the first target to be verified would get all pods.
        let awaits_others = plan.targets.is_empty()
            && (self.targets.values().filter_map(|last| last.pending_since))
                .any(|since| since.elapsed() < POD_SEARCH_INTERVAL);
        plan.targets = Vec::from_iter(&addresses(&orders.targets) - &plan.avoided);
        let is_valid = |one: &SocketAddr| self.targets.get(one).is_some_and(|last| last.is_valid);
        plan.targets.retain(|one| !awaits_others && is_valid(one));
        let emptied = orders.emptied.iter().map(|(one, time)| (one.addr(), *time));
        plan.emptied = emptied.collect();
        plan.emptied.retain(|one, _| plan.avoided.contains(one));
        plan
    }

    fn publish(&self, plan: Plan) {
        let before = self.plan.borrow().clone();
        if *before == plan {
            return;
        }
        let steered = |plan: &Plan| {
            (!plan.targets.is_empty()).then(|| (plan.avoided.clone(), plan.targets.clone()))
        };
        match steered(&plan) {
            same if same == steered(&before) => {}
            Some((from, to)) => {
                print_error(&format!("steers pods from {} to {}", list(from), list(to)))
            }
            None => print_error("no longer steers pods"),
        }
        self.plan.send_replace(Arc::new(plan));
    }

    fn verify_if_due(&mut self, target: SocketAddr, cluster_ip: SocketAddr) {
        let last = self.targets.entry(target).or_default();
        let pause = if last.is_valid {
            MAX_PROBE_GAP_IN_USE
        } else {
            MIN_PROBE_INTERVAL
        };
        if last.pending_since.is_some() || last.ended.is_some_and(|then| then.elapsed() < pause) {
            return;
        }
        last.pending_since = Some(Instant::now());
        let ca = self.ca.clone();
        (self.verifications).spawn(async move { (target, verify(&ca, target, cluster_ip).await) });
    }

    /// `result` is an error if the apiserver has not answered, and otherwise says why pods would reject it.
    fn record_verification(&mut self, target: SocketAddr, result: Result<Option<String>>) {
        let Some(last) = self.targets.get_mut(&target) else {
            return;
        };
        let was_valid = last.is_valid || last.ended.is_none();
        *last = Verification {
            is_valid: matches!(result, Ok(None)),
            pending_since: None,
            ended: Some(Instant::now()),
        };
        match result {
            Ok(None) => drop(self.rejections.remove(&target)),
            Ok(Some(problem)) => drop(self.rejections.insert(target, problem)),
            Err(error) if was_valid => {
                print_error(&format!("steers no pod to {target}: {error:#}"))
            }
            Err(_) => {}
        }
    }

    fn find_pods(&mut self) -> Result<()> {
        let names = pods::names()
            .with_context(|| format!("cannot look for pods in {}", pods::DIRECTORY))?;
        let names: BTreeSet<Name> = names.into_iter().map(Some).chain([None]).collect();
        self.pods.retain(|name, _| names.contains(name));
        for name in names {
            let (plan, visited) = (&self.plan, &self.visited);
            self.pods.entry(name).or_insert_with_key(|name| Tended {
                found: Instant::now(),
                outcome: Outcome::default(),
                _task: AbortOnDropHandle::new(tokio::spawn(tend(
                    name.clone(),
                    plan.subscribe(),
                    self.expiry.subscribe(),
                    visited.clone(),
                ))),
            });
        }
        let count = std::mem::take(&mut self.unlogged_resets);
        if count > 0 {
            print_error(&format!("has reset connections of pods: {count}"));
        }
        Ok(())
    }

    fn record(&mut self, name: &Name, outcome: Outcome) {
        self.resets += outcome.resets;
        self.unlogged_resets += outcome.resets;
        if let Some(pod) = self.pods.get_mut(name) {
            pod.outcome = outcome;
        }
    }

    fn connections(&self) -> PodConnections {
        let mut sums = PodConnections::new();
        for pod in self.pods.values() {
            for (apiserver, usage) in &pod.outcome.connections {
                let sum = sums.entry(*apiserver).or_default();
                sum.connections += usage.connections;
                sum.is_active |= usage.is_active;
            }
        }
        sums
    }

    fn status(&self) -> PodStatus {
        let mut status = PodStatus {
            resets: self.resets,
            ..PodStatus::default()
        };
        for (_, pod) in self.pods.iter().filter(|(name, _)| name.is_some()) {
            if pod.outcome.is_steered {
                status.steered += 1;
            } else if pod.obstacle().is_some() {
                status.uncovered += 1;
            } else {
                status.untouched += 1;
            }
        }
        status
    }

    /// Only warnings, because any pod can cause some of them.
    fn assess(&self) -> Result<()> {
        if let Some((target, problem)) = self.rejections.first_key_value() {
            bail!(Finding::warning(
                format!(
                    "pods could not be steered to {target}, because they would reject it: {problem}"
                ),
                "give that apiserver a valid certificate for the ClusterIP, and restart the root service",
            ));
        }
        if self.pods.len() == 1 && netlink::has_peer_namespaces()? {
            bail!(Finding::warning(
                format!(
                    "no pod was found in {}, although this node has other networks",
                    pods::DIRECTORY
                ),
                "if pods with their own network run here, make the container runtime use that directory",
            ));
        }
        for (name, pod) in &self.pods {
            let example = match (name, pod.outcome.address) {
                (None, _) => "the pods in the node's network".to_owned(),
                (Some(_), Some(address)) => format!("the pod {address}"),
                (Some(name), None) => format!("the pod in the network namespace {name}"),
            };
            if let Some(obstacle) = pod.obstacle() {
                let reason = format!("some pods are not protected, such as {example}: {obstacle}");
                bail!(Finding::warning(
                    reason,
                    "run important controllers in other pods"
                ));
            }
            if pod.outcome.has_unknown_apiserver {
                bail!(Finding::warning(
                    format!(
                        "some pods can be steered but not reset, such as {example}: conntrack does not know their apiserver"
                    ),
                    "with Cilium, turn socketLB.hostNamespaceOnly off",
                ));
            }
        }
        Ok(())
    }
}

impl Tended {
    /// The network of a pod that has just started may not be complete.
    fn obstacle(&self) -> Option<&pods::Obstacle> {
        let obstacle = self.outcome.obstacle.as_ref();
        obstacle.filter(|_| self.found.elapsed() >= PATH_CHECK_INTERVAL)
    }
}

async fn tend(
    name: Name,
    mut plans: watch::Receiver<Arc<Plan>>,
    expiry: watch::Receiver<Instant>,
    visited: mpsc::Sender<(Name, Outcome)>,
) {
    let (mut pod, found) = (Pod::new(name.clone()), Instant::now());
    loop {
        let plan = plans.borrow_and_update().clone();
        // After a freeze of this process, the plan may be obsolete.
        if !plan.avoided.is_empty() && Instant::now() >= *expiry.borrow() {
            let _ = timeout(POD_SEARCH_INTERVAL, plans.changed()).await;
            continue;
        }
        let mut pause = pod.visit(&plan).await;
        // The init container of a service mesh may run later.
        if found.elapsed() < PATH_CHECK_INTERVAL {
            pause = pause.min(PATH_CHECK_INTERVAL);
        }
        let _ = visited.send((name.clone(), pod.outcome.clone())).await;
        let _ = timeout(pause, plans.changed()).await;
    }
}

/// Checks the certificate as a pod does, and returns what is wrong with it.
async fn verify(
    ca_file: &Path,
    target: SocketAddr,
    cluster_ip: SocketAddr,
) -> Result<Option<String>> {
    let ca = real::Files.read(ca_file, MAX_FILE_BYTES).await?;
    let name = cluster_ip.ip().to_string();
    let trust = Trust::of_client(Arc::new(SystemClock), ca_file, &ca, None, &name)?;
    let inspection = trust.inspect(&RealNet, target, None).await?;
    Ok(inspection.rejection.or(inspection.validity_problem))
}

fn addresses(endpoints: &BTreeSet<Endpoint>) -> BTreeSet<SocketAddr> {
    endpoints.iter().map(|endpoint| endpoint.addr()).collect()
}
