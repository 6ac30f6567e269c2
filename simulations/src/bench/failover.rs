//! The suite `failover`. All balancers run side by side on each node of one cluster of real API
//! servers, with equal clients, so the same fault hits them at the same moment. Each fault gets new
//! balancers and new clients. The servers stay, because their start would take as long as the fault.

use std::any::Any;
use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use lab::client::Client;
use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::{Fault, Target};
use lab::kubernetes::{CHANGING_WIDGET, WIDGETS, WRITER_HOST, keep_changing_widget};
use lab::leaders::Leaders;
use lab::load::{LoadGenerator, LoadOptions};
use lab::network::{RandomLoss, exempt};
use lab::procfs::machine_cpu;
use lab::request_log::{Request, RequestLog};
use lab::starvation::Starvation;
use lab::time::{millis, secs, wait_until};
use lab::watcher::Watcher;
use tokio::time::{Instant, sleep, sleep_until};

use super::balancer::{Balancer, Instance};
use super::results::Results;
use super::{Options, progress};

const REQUESTS: &str = "requests";
pub(super) const FAILED: &str = "failed before the first byte";
pub(super) const FAILED_LATER: &str = "failed after the first byte";
pub(super) const FAILED_WRITES: &str = "failed writes";
pub(super) const LEADERS_LOST: &str = "leaders lost";
pub(super) const WATCHES_CUT: &str = "working watches cut";
pub(super) const SILENCE: &str = "longest silence of a watch, s";
const STILL_SILENT: &str = "watches silent at the end";

const WATCHES: usize = 3 * WATCHES_PER_APISERVER;
const LEADERS_PER_APISERVER: usize = 3;
const WATCHES_PER_APISERVER: usize = 5;
/// Limits the search for watches that reach each apiserver.
const MAX_WATCH_ATTEMPTS: usize = 400;
const REQUEST_INTERVAL: Duration = millis(500);
/// client-go's limit for a TLS handshake. The duration of a fault that ends is added to it.
const REQUEST_TIMEOUT: Duration = secs(10);
/// A leader loses its lease at most 12 s after the fault has begun.
const OBSERVATION: Duration = secs(20);
/// A request that takes longer than this counts as hit by the fault.
const SLOW: Duration = millis(400);
/// A watch gets five events a second. Without one for this long it counts as silent.
const SILENT: Duration = secs(2);
/// `RestartSec` of prismesh's unit. Every balancer gets the supervision of that unit.
const RESTART_DELAY: Duration = secs(1);
/// `WatchdogSec` and `TimeoutAbortSec` of that unit: a frozen process is killed after this time.
const WATCHDOG: Duration = secs(6);
/// The direct clients of the starved apiserver, which is fast enough for a few clients. The timeout
/// limits them to 1,000 connections.
const STARVING_LOAD: LoadOptions = LoadOptions {
    interval: millis(10),
    timeout: REQUEST_TIMEOUT,
    retries: false,
};
/// The peers of the first node listen on this host, which stands for the node's loopback.
const FIRST_LOOPBACK_HOST: u8 = 131;

#[derive(Clone, Copy)]
enum Case {
    /// The fault lasts for longer than the observation.
    Lasting(Fault, &'static [Target]),
    Passing(Fault, &'static [Target], Duration),
    /// The first apiserver has direct clients, and runs only for a slice of each period.
    Starved {
        slice: Duration,
        period: Duration,
    },
    /// The first apiserver loses this percentage of its packets in each direction.
    Lossy(u8),
    /// The balancers of one node after another are restarted.
    Restart,
    /// As [`Case::Restart`], this long after the first apiserver has begun to hang.
    RestartInHang(Duration),
    /// The balancers of all nodes freeze for this time. They are then killed, and started again.
    Crash(Duration),
}

const FIRST: Target = Target::Apiserver(0);
const APISERVERS: &[Target] = &[FIRST, Target::Apiserver(1), Target::Apiserver(2)];
const NETWORK: &[Target] = &[
    FIRST,
    Target::Apiserver(1),
    Target::Apiserver(2),
    Target::LoadBalancer,
    Target::Node(0),
    Target::Node(1),
    Target::Node(2),
    Target::Node(3),
    Target::Node(4),
];

const CASES: [(&str, Case); 18] = {
    use Case::{Crash, Lasting, Lossy, Passing, Restart, RestartInHang, Starved};
    use Fault::{EtcdLost, Killed, Suspended, Terminated, Unreachable};
    use Target::{Etcd, LoadBalancer, Node};
    [
        ("an apiserver is killed", Lasting(Killed, &[FIRST])),
        (
            "an apiserver is unreachable",
            Lasting(Unreachable, &[FIRST]),
        ),
        ("an apiserver hangs", Lasting(Suspended, &[FIRST])),
        (
            "an apiserver runs for 20 ms in each 400 ms",
            Starved {
                slice: millis(20),
                period: millis(400),
            },
        ),
        ("30% of an apiserver's packets are lost", Lossy(30)),
        ("one apiserver loses etcd", Lasting(EtcdLost, &[FIRST])),
        (
            "a control-plane host is gone",
            Lasting(Unreachable, &[Node(0), FIRST]),
        ),
        (
            "the load balancer is killed",
            Lasting(Killed, &[LoadBalancer]),
        ),
        (
            "the load balancer is unreachable",
            Lasting(Unreachable, &[LoadBalancer]),
        ),
        (
            "an apiserver shuts down gracefully",
            Lasting(Terminated, &[FIRST]),
        ),
        (
            "an apiserver pauses for 3 s",
            Passing(Suspended, &[FIRST], secs(3)),
        ),
        (
            "no apiserver is reachable for 5 s",
            Passing(Unreachable, APISERVERS, secs(5)),
        ),
        ("no network for 8 s", Passing(Unreachable, NETWORK, secs(8))),
        (
            "etcd is frozen for 15 s",
            Passing(Suspended, &[Etcd], secs(15)),
        ),
        ("the balancer on the node is restarted", Restart),
        (
            "the balancer is restarted 2 s into a hang",
            RestartInHang(secs(2)),
        ),
        ("the balancer on the node is killed", Crash(Duration::ZERO)),
        ("the balancer on the node is frozen", Crash(WATCHDOG)),
    ]
};

/// Saves the results after each round, so that a later error does not lose them.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    results: &mut Results,
    save: impl Fn(&Results) -> Result<()>,
) -> Result<()> {
    let mut cluster = Cluster::prepare(ClusterConfig {
        prismesh: Some(balancers[0].program.clone()),
        kubernetes: Some(kubernetes.to_owned()),
        redirect: true,
        ..ClusterConfig::default()
    })?;
    // Events go on while the nodes have no network, so the apiservers' kernels back off too.
    exempt(cluster.lab.subnet.ip(WRITER_HOST))?;
    for (node, host) in cluster.nodes.iter_mut().zip(FIRST_LOOPBACK_HOST..) {
        node.settings.proxy.set_ip(cluster.lab.subnet.ip(host));
    }
    let observation = options.full_or_smoke(OBSERVATION, secs(3));
    for round in 0..options.rounds() {
        let selected = CASES
            .into_iter()
            .filter(|(name, _)| options.begins(round, name));
        for (name, case) in selected.take(options.full_or_smoke(CASES.len(), 1)) {
            cluster.start_servers().await?;
            // No fault of a single apiserver hits this one.
            let writers = [cluster.addr(Target::Apiserver(2))];
            let _writer = keep_changing_widget(&cluster, &writers, secs(1)).await?;
            let groups = start_groups(&cluster, balancers, kubernetes, case).await;
            let groups = groups.context(name)?;
            let measured = measure(&mut cluster, groups, (name, case), observation, results);
            measured.await.context(name)?;
            case.repair(&mut cluster)?;
        }
        results.rounds = round + 1;
        if !results.figures.is_empty() {
            save(results)?;
        }
    }
    Ok(())
}

/// Starts the balancers. Starts their clients once they know all apiservers, and checks that the
/// clients work.
async fn start_groups<'b>(
    cluster: &Cluster,
    balancers: &'b [Balancer],
    kubernetes: &Path,
    case: Case,
) -> Result<Vec<Group<'b>>> {
    let mut started = Vec::new();
    for balancer in balancers {
        let mut instances = Vec::new();
        for node in &cluster.nodes {
            instances.push(balancer.install(cluster, node).await?);
        }
        started.push((balancer, instances));
    }
    for node in 0..cluster.nodes.len() {
        wait_until("gossip has converged", secs(60), async || {
            cluster.considers_all_ready(node).await
        })
        .await?;
    }
    let groups = started.into_iter().map(async |(balancer, instances)| {
        let group = Group::start(cluster, balancer, instances, kubernetes, case);
        group.await.context(balancer.name.clone())
    });
    let groups = try_join_all(groups).await?;
    // The fault meets renewals of leases, and checks of up to 2 s, at a random point of their intervals.
    sleep(secs(1) + secs(2).mul_f64(rand::random())).await;
    Ok(groups)
}

async fn measure(
    cluster: &mut Cluster,
    mut groups: Vec<Group<'_>>,
    (name, case): (&str, Case),
    observation: Duration,
    results: &mut Results,
) -> Result<()> {
    for group in &mut groups {
        let (lost, name) = (group.leaders.incidents()?.lost_leases, &group.balancer.name);
        ensure!(
            lost == 0,
            "{name} lost {lost} leaders before the fault: is the machine starved?"
        );
    }
    let (began, cpu) = (Instant::now(), machine_cpu()?);
    let _fault = case.play(cluster, &mut groups).await?;
    // Random loss costs a lease only after several unlucky retransmissions in a row.
    let periods = if let Case::Lossy(_) = case { 2 } else { 1 };
    sleep_until(began + periods * observation).await;
    let cores = std::thread::available_parallelism()?.get() as f64;
    let used = machine_cpu()?.saturating_sub(cpu);
    let busy = (100.0 * used.div_duration_f64(began.elapsed()) / cores).round();
    progress(&format!("    the machine was {busy}% busy"));
    results.busiest = Some(results.busiest.unwrap_or_default().max(busy));
    let mut lasting_figures = Vec::new();
    for group in &mut groups {
        let incidents = group.leaders.incidents()?;
        let leaders = [
            (LEADERS_LOST, incidents.lost_leases as f64),
            (FAILED_WRITES, incidents.failed_writes as f64),
            ("relists", incidents.relists as f64),
        ];
        lasting_figures.push(leaders.into_iter().chain(group.watch_figures(began, case)));
    }
    let generators = groups
        .iter_mut()
        .flat_map(|group| group.generators.drain(..));
    LoadGenerator::finish(generators.collect()).await;
    cluster.check_running()?;
    for (group, lasting) in groups.iter_mut().zip(lasting_figures) {
        let mut instances = group.instances.iter_mut();
        instances.try_for_each(Instance::check_running)?;
        let figures = request_figures(&group.log.all(), began)
            .into_iter()
            .chain(lasting);
        let figures = figures.map(|(figure, value)| (figure, Some(value)));
        results.add(name, &group.balancer.name, figures);
    }
    Ok(())
}

impl Case {
    /// Begins the fault, and ends it unless it lasts. A lasting fault ends with [`Case::repair`], or
    /// when the result is dropped.
    async fn play(self, cluster: &mut Cluster, groups: &mut [Group<'_>]) -> Result<Box<dyn Any>> {
        let began = Instant::now();
        match self {
            Case::Lasting(fault, targets) | Case::Passing(fault, targets, _) => {
                for target in targets {
                    cluster.begin(*target, fault)?;
                }
                if let Case::Passing(.., duration) = self {
                    sleep_until(began + duration).await;
                    for target in targets {
                        cluster.end(*target, fault)?;
                    }
                }
            }
            Case::Starved { slice, period } => {
                let client = cluster.client(FIRST, WIDGETS)?;
                let load = LoadGenerator::start(client, STARVING_LOAD, RequestLog::default());
                let starvation = Starvation::start(cluster.process(FIRST)?, slice, period)?;
                return Ok(Box::new((load, starvation)));
            }
            Case::Lossy(percent) => {
                let instances = groups.iter().flat_map(|group| &group.instances);
                let machines = instances.flat_map(|instance| &instance.machine);
                let namespaces = machines.map(|machine| machine.namespace.clone()).collect();
                let loss = RandomLoss::start(cluster.addr(FIRST).ip(), percent, namespaces)?;
                return Ok(Box::new(loss));
            }
            Case::Restart => restart(cluster, groups).await?,
            Case::RestartInHang(delay) => {
                cluster.begin(FIRST, Fault::Suspended)?;
                sleep_until(began + delay).await;
                restart(cluster, groups).await?;
            }
            Case::Crash(frozen) => crash(cluster, groups, frozen).await?,
        }
        Ok(Box::new(()))
    }

    /// Leaves no trace of the fault in the servers, which may still have to become ready.
    fn repair(self, cluster: &mut Cluster) -> Result<()> {
        if let Case::Lasting(fault, targets) = self {
            for target in targets {
                cluster.end(*target, fault)?;
            }
            if fault == Fault::EtcdLost {
                // The clients of etcd have backed off for long.
                cluster.spawn(FIRST)?;
            }
        }
        if let Case::RestartInHang(_) = self {
            cluster.end(FIRST, Fault::Suspended)?;
        }
        // The load balancer remembers failed checks.
        cluster.process(Target::LoadBalancer)?.kill();
        Ok(())
    }

    /// Whether each watch would work during the fault or after it, if the balancer left it alone.
    fn spares_watches(self) -> bool {
        matches!(
            self,
            Case::Lasting(Fault::Terminated, _) | Case::Passing(..) | Case::Restart
        )
    }

    /// The clients of a host that is gone are gone too.
    fn spares_clients_of(self, node: usize) -> bool {
        !matches!(self, Case::Lasting(_, targets) if targets.contains(&Target::Node(node)))
    }

    fn load(self) -> LoadOptions {
        LoadOptions {
            interval: REQUEST_INTERVAL,
            timeout: match self {
                Case::Passing(.., duration) => REQUEST_TIMEOUT + duration,
                _ => REQUEST_TIMEOUT,
            },
            retries: false,
        }
    }
}

/// No balancer waits for the restart of another balancer.
async fn restart(cluster: &Cluster, groups: &mut [Group<'_>]) -> Result<()> {
    let restarts = groups.iter_mut().map(async |group| {
        for (node, instance) in cluster.nodes.iter().zip(&mut group.instances) {
            group.balancer.restart(cluster, node, instance).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(restarts).await.map(drop)
}

async fn crash(cluster: &Cluster, groups: &mut [Group<'_>], frozen: Duration) -> Result<()> {
    let began = Instant::now();
    for instance in groups.iter().flat_map(|group| &group.instances) {
        instance.freeze()?;
    }
    sleep_until(began + frozen).await;
    for instance in groups.iter_mut().flat_map(|group| &mut group.instances) {
        instance.kill();
    }
    sleep_until(began + frozen + RESTART_DELAY).await;
    for (index, node) in cluster.nodes.iter().enumerate() {
        for group in &mut *groups {
            let instance = &mut group.instances[index];
            group.balancer.respawn(cluster, node, instance)?;
        }
    }
    Ok(())
}

/// One balancer on all nodes, and its clients.
struct Group<'b> {
    balancer: &'b Balancer,
    instances: Vec<Instance>,
    leaders: Leaders,
    log: RequestLog,
    generators: Vec<LoadGenerator>,
    watchers: Vec<Watcher>,
}

impl<'b> Group<'b> {
    async fn start(
        cluster: &Cluster,
        balancer: &'b Balancer,
        instances: Vec<Instance>,
        kubernetes: &Path,
        case: Case,
    ) -> Result<Group<'b>> {
        let clients: Vec<_> = (0..instances.len())
            .filter(|node| case.spares_clients_of(*node))
            .map(|node| instances[node].client(0))
            .collect();
        let name = format!("leaders-{}", balancer.name.to_lowercase().replace(' ', "-"));
        let leaders =
            Leaders::start(cluster, kubernetes, &name, &clients, LEADERS_PER_APISERVER).await?;
        let watchers = spread_watches(&clients).await?;
        let (log, path) = (
            RequestLog::default(),
            format!("{WIDGETS}/{CHANGING_WIDGET}"),
        );
        let generators = clients
            .iter()
            .map(|client| LoadGenerator::start(client.with_path(&path), case.load(), log.clone()))
            .collect();
        Ok(Group {
            balancer,
            instances,
            leaders,
            log,
            generators,
            watchers,
        })
    }

    fn watch_figures(&self, fault: Instant, case: Case) -> [(&'static str, f64); 3] {
        let now = Instant::now();
        let is_silent = |watcher: &&Watcher| watcher.longest_gap(now - SILENT, now) >= SILENT;
        let has_ended = |watcher: &&Watcher| {
            let stream = watcher.current();
            stream.is_none_or(|stream| stream.dialled > fault)
        };
        let longest = self
            .watchers
            .iter()
            .map(|watcher| watcher.longest_gap(fault, now))
            .max()
            .unwrap_or_default();
        [
            (
                if case.spares_watches() {
                    WATCHES_CUT
                } else {
                    "watches ended"
                },
                self.watchers.iter().filter(has_ended).count() as f64,
            ),
            (SILENCE, longest.as_secs_f64()),
            (
                STILL_SILENT,
                self.watchers.iter().filter(is_silent).count() as f64,
            ),
        ]
    }
}

/// Starts watches through the clients in turn, until each apiserver has the same number. Otherwise
/// chance would decide how many watches a fault hits.
async fn spread_watches(clients: &[&Client]) -> Result<Vec<Watcher>> {
    let mut by_apiserver = HashMap::<_, usize>::new();
    // The surplus stays open for now, so that "least connections" chooses another apiserver.
    let (mut placed, mut surplus) = (Vec::new(), Vec::new());
    for client in clients.iter().cycle().take(MAX_WATCH_ATTEMPTS) {
        let client = client.with_path(&format!("{WIDGETS}?watch=true"));
        let watcher = Watcher::start(client.offering_http2());
        let has_started = async || watcher.current().is_some();
        wait_until("a watch has started", secs(60), has_started).await?;
        let Some(stream) = watcher.current() else {
            continue;
        };
        let count = by_apiserver.entry(stream.certificate).or_default();
        *count += 1;
        if *count <= WATCHES_PER_APISERVER {
            placed.push(watcher);
        } else {
            surplus.push(watcher);
        }
        if placed.len() == WATCHES {
            return Ok(placed);
        }
    }
    bail!("the watches are uneven: {:?}", by_apiserver.values())
}

/// Evaluates the requests that had not ended when the fault began.
fn request_figures(all: &[Request], fault: Instant) -> [(&'static str, f64); 5] {
    let requests = || {
        all.iter()
            .filter(|request| request.began + request.took() >= fault)
    };
    let failed = |before| {
        requests()
            .filter_map(Request::error)
            .filter(|error| error.before_first_byte == before)
            .count() as f64
    };
    let slowest = requests()
        .filter(|request| request.succeeded())
        .map(Request::took)
        .max()
        .unwrap_or_default();
    let last_hit = requests()
        .filter(|request| !request.succeeded() || request.took() > SLOW)
        .map(|request| request.began)
        .max();
    [
        (REQUESTS, requests().count() as f64),
        (FAILED, failed(true)),
        (FAILED_LATER, failed(false)),
        ("slowest answer, s", slowest.as_secs_f64()),
        (
            "clients hit for, s",
            last_hit.map_or(0.0, |began| {
                began.saturating_duration_since(fault).as_secs_f64()
            }),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use lab::client::{ApiResponse, RequestError};

    #[test]
    fn in_flight_requests_are_counted_separately() {
        let start = Instant::now();
        let request = |began, ended, failure: Option<bool>| {
            let error = |before_first_byte| RequestError {
                before_first_byte,
                reset: true,
                retry_after: None,
                message: String::new(),
            };
            let result = failure
                .map(error)
                .map_or(Ok(ApiResponse { server: None }), Err);
            Request {
                began: start + secs(began),
                ended: Some((start + secs(ended), result)),
                retried: false,
            }
        };
        let all = [
            request(0, 9, None),
            request(9, 11, Some(false)),
            request(12, 42, Some(true)),
            request(13, 15, None),
            request(20, 20, None),
        ];
        assert_eq!(
            request_figures(&all, start + secs(10)).map(|(_, value)| value),
            [4.0, 1.0, 1.0, 2.0, 3.0]
        );
    }
}
