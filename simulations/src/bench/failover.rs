//! The suite `failover`. Each fault gets a new cluster of real API servers. All balancers run side
//! by side on each of its nodes, with equal clients, so the same fault hits them at the same
//! moment.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::{Fault, Target};
use lab::kubernetes::{CHANGING_WIDGET, WIDGETS, keep_changing_widget};
use lab::load::{LoadGenerator, LoadOptions};
use lab::request_log::{Request, RequestLog};
use lab::time::{millis, secs, wait_until};
use lab::watcher::Watcher;
use tokio::time::{Instant, sleep, sleep_until};

use super::Options;
use super::balancer::{Balancer, Instance, Kind};
use super::results::Results;

pub(super) const FAILED: &str = "failed before the first byte";
pub(super) const FAILED_LATER: &str = "failed after the first byte";
pub(super) const SLOWEST: &str = "slowest answer, s";
pub(super) const STILL_SILENT: &str = "watches silent at the end";

const LOAD: LoadOptions = LoadOptions {
    interval: millis(200),
    timeout: secs(30),
    retries: false,
};
const WATCHES_PER_NODE: usize = 5;
/// KubePrism's interval of health checks, the longest of all balancers.
const LONGEST_CHECK_INTERVAL: Duration = secs(20);
/// A request that takes longer than this counts as hit by the fault.
pub(super) const SLOW: Duration = millis(400);
/// A watch gets five events a second. Without one for this long it counts as silent.
const SILENT: Duration = secs(2);

const FIRST: Target = Target::Apiserver(0);

/// The name, the fault and what it hits, and its duration if it ends before the measurement does.
type Case = (&'static str, Fault, &'static [Target], Option<Duration>);

const CASES: [Case; 9] = [
    ("an apiserver is killed", Fault::Killed, &[FIRST], None),
    ("an apiserver is silent", Fault::Unreachable, &[FIRST], None),
    ("an apiserver hangs", Fault::Suspended, &[FIRST], None),
    (
        "a control-plane host is gone",
        Fault::Unreachable,
        &[Target::Node(0), FIRST],
        None,
    ),
    (
        "an apiserver stops with 5 s notice",
        Fault::Terminated,
        &[FIRST],
        None,
    ),
    (
        "the load balancer is killed",
        Fault::Killed,
        &[Target::LoadBalancer],
        None,
    ),
    (
        "the load balancer is silent",
        Fault::Unreachable,
        &[Target::LoadBalancer],
        None,
    ),
    (
        "all apiservers are silent for 5 s",
        Fault::Unreachable,
        &[FIRST, Target::Apiserver(1), Target::Apiserver(2)],
        Some(secs(5)),
    ),
    (
        "etcd is frozen for 25 s",
        Fault::Suspended,
        &[Target::Etcd],
        Some(secs(25)),
    ),
];

pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    results: &mut Results,
) -> Result<()> {
    for round in 0..options.rounds() {
        let selected = CASES
            .into_iter()
            .filter(|(name, ..)| options.begins(round, name));
        for (name, fault, targets, duration) in selected.take(options.full_or_smoke(CASES.len(), 1))
        {
            let (prismesh, kubernetes) = (
                Some(balancers[0].program.clone()),
                Some(kubernetes.to_owned()),
            );
            let mut cluster = Cluster::prepare(ClusterConfig {
                prismesh,
                kubernetes,
                ..ClusterConfig::default()
            })?;
            cluster.start_servers().await?;
            // No fault of a single apiserver hits this one.
            let _writer =
                keep_changing_widget(&cluster, &[cluster.addr(Target::Apiserver(2))], secs(1))
                    .await?;
            let mut groups = Vec::new();
            for balancer in balancers
                .iter()
                .filter(|balancer| balancer.kind != Kind::Compared)
            {
                groups.push(Group::start(balancer, &cluster).await?);
            }
            start_clients(&cluster, &mut groups, targets).await?;
            // The rounds meet the periodic health checks of the peers at different points of their
            // interval.
            sleep(secs(4) + LONGEST_CHECK_INTERVAL.mul_f64(round as f64 / options.rounds() as f64))
                .await;
            let began = Instant::now();
            targets
                .iter()
                .try_for_each(|target| cluster.begin(*target, fault))?;
            if let Some(duration) = duration {
                sleep(duration).await;
                targets
                    .iter()
                    .try_for_each(|target| cluster.end(*target, fault))?;
            }
            sleep_until(began + options.full_or_smoke(secs(40), secs(3))).await;
            let watches: Vec<_> = groups
                .iter()
                .map(|group| group.watch_figures(began))
                .collect();
            LoadGenerator::finish(
                groups
                    .iter_mut()
                    .flat_map(|group| group.generators.drain(..))
                    .collect(),
            )
            .await;
            cluster.check_running()?;
            groups
                .iter_mut()
                .flat_map(|group| &mut group.instances)
                .try_for_each(Instance::check_running)?;
            for (group, watches) in groups.iter().zip(watches) {
                let figures = request_figures(&group.log.all(), began)
                    .into_iter()
                    .chain(watches);
                results.add(
                    name,
                    &group.name,
                    figures.map(|(figure, value)| (figure, Some(value))),
                );
            }
        }
    }
    Ok(())
}

/// Starts the clients once every balancer knows all apiservers, and checks that they work.
async fn start_clients(cluster: &Cluster, groups: &mut [Group], targets: &[Target]) -> Result<()> {
    for node in 0..cluster.nodes.len() {
        wait_until("gossip has converged", secs(60), async || {
            cluster.considers_all_ready(node).await
        })
        .await?;
    }
    for group in &mut *groups {
        // The clients of a host that is gone are gone too.
        for instance in group
            .instances
            .iter()
            .skip(usize::from(targets.contains(&Target::Node(0))))
        {
            let (get, watch) = (
                format!("{WIDGETS}/{CHANGING_WIDGET}"),
                format!("{WIDGETS}?watch=true"),
            );
            group.generators.push(LoadGenerator::start(
                instance.client(0).with_path(&get),
                LOAD,
                group.log.clone(),
            ));
            for _ in 0..WATCHES_PER_NODE {
                group
                    .watchers
                    .push(Watcher::start(instance.client(0).with_path(&watch)));
                sleep(millis(10)).await;
            }
        }
    }
    let all_watch = async || {
        groups
            .iter()
            .flat_map(|group| &group.watchers)
            .all(|watcher| watcher.current().is_some())
    };
    wait_until("all watches have started", secs(60), all_watch)
        .await
        .map(drop)
}

/// One balancer on all nodes, and its clients.
struct Group {
    name: String,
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
        Ok(Group {
            name,
            instances,
            log,
            generators: Vec::new(),
            watchers: Vec::new(),
        })
    }

    fn watch_figures(&self, fault: Instant) -> [(&'static str, f64); 3] {
        let now = Instant::now();
        let is_silent = |watcher: &&Watcher| watcher.longest_gap(now - SILENT, now) >= SILENT;
        let is_lost = |watcher: &&Watcher| {
            is_silent(watcher)
                || watcher
                    .current()
                    .is_none_or(|stream| stream.dialled > fault)
        };
        let longest = self
            .watchers
            .iter()
            .map(|watcher| watcher.longest_gap(fault, now))
            .max()
            .unwrap_or_default();
        [
            (
                "watches lost",
                self.watchers.iter().filter(is_lost).count() as f64,
            ),
            ("longest silence of a watch, s", longest.as_secs_f64()),
            (
                STILL_SILENT,
                self.watchers.iter().filter(is_silent).count() as f64,
            ),
        ]
    }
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
        ("requests", requests().count() as f64),
        (FAILED, failed(true)),
        (FAILED_LATER, failed(false)),
        (SLOWEST, slowest.as_secs_f64()),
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
