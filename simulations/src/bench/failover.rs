//! The suite `failover`. Each fault gets a new cluster of real API servers. All balancers run side by side on each of its nodes,
//! with equal clients, so the same fault hits them at the same moment.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::Options;
use super::balancer::{Balancer, Instance, Kind};
use super::results::Results;
use lab::cluster::{Cluster, ClusterConfig};
use lab::kubernetes::{WIDGETS, create_widget, define_widgets, update_widget, wait_until_served};
use lab::load::{LoadGenerator, LoadOptions};
use lab::netns::Blackhole;
use lab::request_log::{Request, RequestLog};
use lab::testing::{millis, secs, wait_until};
use lab::watcher::Watcher;

pub(super) const FAILED: &str = "failed before the first byte";
pub(super) const FAILED_LATER: &str = "failed after the first byte";
pub(super) const SLOWEST: &str = "slowest answer, s";
pub(super) const STILL_SILENT: &str = "watches silent at the end";

const LOAD: LoadOptions = LoadOptions { interval: millis(200), timeout: secs(30), retries: false };
const WATCHES_PER_NODE: usize = 5;
/// That of KubePrism.
const LONGEST_CHECK_INTERVAL: Duration = secs(20);
const WIDGET: &str = "bench";
/// A request that takes longer than this counts as hit by the fault.
pub(super) const SLOW: Duration = millis(400);
/// A watch gets five events a second. Without one for this long it counts as silent.
const SILENT: Duration = secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Killed,
    Silent,
    Hung,
    HostGone,
    Stopped,
    LoadBalancerKilled,
    LoadBalancerSilent,
    AllSilent,
    EtcdFrozen,
}

const FAULTS: [(&str, Fault); 9] = [
    ("an apiserver is killed", Fault::Killed),
    ("an apiserver is silent", Fault::Silent),
    ("an apiserver hangs", Fault::Hung),
    ("a control-plane host is gone", Fault::HostGone),
    ("an apiserver stops with 5 s notice", Fault::Stopped),
    ("the load balancer is killed", Fault::LoadBalancerKilled),
    ("the load balancer is silent", Fault::LoadBalancerSilent),
    ("all apiservers are silent for 5 s", Fault::AllSilent),
    ("etcd is frozen for 25 s", Fault::EtcdFrozen),
];

pub(super) async fn run(options: &Options, balancers: &[Balancer], kubernetes: &Path, results: &mut Results) -> Result<()> {
    for round in 0..options.rounds() {
        let selected = FAULTS.into_iter().filter(|(name, _)| options.begins(round, name));
        for (name, fault) in selected.take(options.full_or_smoke(FAULTS.len(), 1)) {
            let (mut cluster, _writer) = start_cluster(&balancers[0].program, kubernetes).await?;
            let mut groups = Vec::new();
            for balancer in balancers.iter().filter(|balancer| balancer.kind != Kind::Compared) {
                groups.push(Group::start(balancer, &cluster).await?);
            }
            start_clients(&cluster, &mut groups, fault).await?;
            // The rounds meet the periodic health checks of the peers at different points of their interval.
            sleep(secs(4) + LONGEST_CHECK_INTERVAL.mul_f64(round as f64 / options.rounds() as f64)).await;
            let began = Instant::now();
            let _blackholes = fault.inject(&mut cluster).await?;
            sleep_until(began + options.full_or_smoke(secs(40), secs(3))).await;
            groups.iter_mut().flat_map(|group| &mut group.generators).for_each(LoadGenerator::stop);
            let watches: Vec<_> = groups.iter().map(|group| group.watch_figures(began)).collect();
            wait_until(2 * LOAD.timeout, async || groups.iter().all(|group| group.log.pending() == 0)).await;
            cluster.unexpected_exit().map_or(Ok(()), |exit| Err(anyhow::anyhow!(exit)))?;
            groups.iter_mut().flat_map(|group| &mut group.instances).try_for_each(Instance::check_running)?;
            for (group, watches) in groups.iter().zip(watches) {
                let figures = request_figures(&group.log.since(group.started), began).into_iter().chain(watches);
                results.add(name, &group.name, figures.map(|(figure, value)| (figure, Some(value))));
            }
        }
    }
    Ok(())
}

/// Returns the cluster, and the task that gives its watches events.
async fn start_cluster(prismesh: &Path, kubernetes: &Path) -> Result<(Cluster, AbortOnDropHandle<()>)> {
    let config = ClusterConfig {
        prismesh: Some(prismesh.to_owned()),
        kubernetes: Some(kubernetes.to_owned()),
        ..ClusterConfig::default()
    };
    let mut cluster = Cluster::prepare(config)?;
    cluster.start_servers().await?;
    // Faults of one apiserver hit the first.
    let writer = cluster.client(cluster.apiservers.last().context("an apiserver")?.addr, WIDGETS)?;
    define_widgets(&writer).await?;
    create_widget(&writer, WIDGET, 1).await?;
    for apiserver in &cluster.apiservers {
        wait_until_served(&writer.with_addr(apiserver.addr)).await?;
    }
    Ok((cluster, AbortOnDropHandle::new(tokio::spawn(update_widget(WIDGET, vec![writer], secs(1))))))
}

/// Starts the clients once every balancer knows all apiservers, and checks that they work.
async fn start_clients(cluster: &Cluster, groups: &mut [Group], fault: Fault) -> Result<()> {
    let apiservers: Vec<_> = cluster.apiservers.iter().map(|apiserver| apiserver.addr).collect();
    for node in 0..cluster.nodes.len() {
        wait_until(secs(60), async || cluster.considers_ready(node, &apiservers).await)
            .await
            .context("gossip has not converged")?;
    }
    for group in &mut *groups {
        // The clients of a host that is gone are gone too.
        for instance in group.instances.iter().skip(usize::from(fault == Fault::HostGone)) {
            let (get, watch) = (format!("{WIDGETS}/{WIDGET}"), format!("{WIDGETS}?watch=true"));
            group.generators.push(LoadGenerator::start(instance.client(0).with_path(&get), LOAD, group.log.clone()));
            for _ in 0..WATCHES_PER_NODE {
                group.watchers.push(Watcher::start(instance.client(0).with_path(&watch)));
                sleep(millis(10)).await;
            }
        }
    }
    let all_watch = async || groups.iter().flat_map(|group| &group.watchers).all(|watcher| watcher.current().is_some());
    wait_until(secs(60), all_watch).await.context("not all watches have started")?;
    Ok(())
}

impl Fault {
    /// Returns when a temporary fault is over. Addresses stay silent until the result is dropped.
    async fn inject(self, cluster: &mut Cluster) -> Result<Vec<Blackhole>> {
        let silence = |addrs: &[IpAddr]| addrs.iter().copied().map(Blackhole::start).collect::<Result<Vec<_>>>();
        let apiservers: Vec<IpAddr> = cluster.apiservers.iter().map(|apiserver| apiserver.addr.ip()).collect();
        match self {
            Fault::Killed => cluster.apiservers[0].process()?.kill(),
            Fault::Silent => return silence(&apiservers[..1]),
            Fault::Hung => cluster.apiservers[0].process()?.suspend()?,
            Fault::HostGone => return silence(&[cluster.nodes[0].ip, apiservers[0]]),
            Fault::Stopped => cluster.apiservers[0].process()?.terminate()?,
            Fault::LoadBalancerKilled => cluster.load_balancer = None,
            Fault::LoadBalancerSilent => return silence(&[cluster.load_balancer_addr().ip()]),
            Fault::AllSilent => {
                let _blackholes = silence(&apiservers)?;
                sleep(secs(5)).await;
            }
            Fault::EtcdFrozen => {
                let etcd = cluster.etcd.as_mut().context("etcd runs")?;
                etcd.suspend()?;
                sleep(secs(25)).await;
                etcd.resume()?;
            }
        }
        Ok(Vec::new())
    }
}

/// One balancer on all nodes, and its clients.
struct Group {
    name: String,
    started: Instant,
    instances: Vec<Instance>,
    log: RequestLog,
    generators: Vec<LoadGenerator>,
    watchers: Vec<Watcher>,
}

impl Group {
    async fn start(balancer: &Balancer, cluster: &Cluster) -> Result<Group> {
        let mut instances = Vec::new();
        for node in &cluster.nodes {
            instances.push(balancer.start(cluster, node, 0).await?);
        }
        let (name, log) = (balancer.name.clone(), RequestLog::default());
        Ok(Group { name, started: Instant::now(), instances, log, generators: Vec::new(), watchers: Vec::new() })
    }

    fn watch_figures(&self, fault: Instant) -> [(&'static str, f64); 3] {
        let now = Instant::now();
        let is_silent = |watcher: &&Watcher| watcher.longest_gap(now - SILENT, now) >= SILENT;
        let is_lost = |watcher: &&Watcher| is_silent(watcher) || watcher.current().is_none_or(|stream| stream.dialled > fault);
        let longest = self.watchers.iter().map(|watcher| watcher.longest_gap(fault, now)).max().unwrap_or_default();
        [
            ("watches lost", self.watchers.iter().filter(is_lost).count() as f64),
            ("longest silence of a watch, s", longest.as_secs_f64()),
            (STILL_SILENT, self.watchers.iter().filter(is_silent).count() as f64),
        ]
    }
}

/// Evaluates the requests that had not ended when the fault began.
fn request_figures(all: &[Request], fault: Instant) -> [(&'static str, f64); 5] {
    let requests = || all.iter().filter(|request| request.began + request.took() >= fault);
    let failed = |before| requests().filter_map(Request::error).filter(|error| error.before_first_byte == before).count() as f64;
    let slowest = requests().filter(|request| request.succeeded()).map(Request::took).max().unwrap_or_default();
    let last_hit = requests().filter(|request| !request.succeeded() || request.took() > SLOW).map(|request| request.began).max();
    [
        ("requests", requests().count() as f64),
        (FAILED, failed(true)),
        (FAILED_LATER, failed(false)),
        (SLOWEST, slowest.as_secs_f64()),
        ("clients hit for, s", last_hit.map_or(0.0, |began| began.saturating_duration_since(fault).as_secs_f64())),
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
            let error =
                |before_first_byte| RequestError { before_first_byte, reset: true, retry_after: None, message: String::new() };
            let result = failure.map(error).map_or(Ok(ApiResponse { server: None }), Err);
            Request { began: start + secs(began), ended: Some((start + secs(ended), result)), retried: false }
        };
        let all = [
            request(0, 9, None),
            request(9, 11, Some(false)),
            request(12, 42, Some(true)),
            request(13, 15, None),
            request(20, 20, None),
        ];
        assert_eq!(request_figures(&all, start + secs(10)).map(|(_, value)| value), [4.0, 1.0, 1.0, 2.0, 3.0]);
    }
}
