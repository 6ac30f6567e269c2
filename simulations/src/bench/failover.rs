//! The suite `failover`. All balancers use one cluster of real API servers, with equal clients, so the
//! same fault hits them at the same moment. Each trial gets new nodes and new clients.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use lab::client::Client;
use lab::cluster::Cluster;
use lab::kubernetes::{CHANGING_WIDGET, WIDGETS, WRITER_HOST, keep_changing_widget};
use lab::leaders::{Leaders, Placement};
use lab::load::{LoadGenerator, LoadOptions};
use lab::network::{PacketFilter, exempt};
use lab::procfs::machine_cpu;
use lab::request_log::{Request, RequestLog};
use lab::time::{millis, secs, wait_until};
use lab::watcher::Watcher;
use tokio::time::{Instant, sleep};

use super::balancer::{Balancer, installed};
use super::deployment::{Deployment, real_cluster};
use super::results::Results;
use super::stage::Stage;
use super::trials::{self, APISERVERS, NODES, Servers, Trial, UDP, WORKERS};
use super::{Options, matches_any, progress};

const LEADERS: Placement = Placement::Spread(3);
const WATCHES_PER_APISERVER: usize = 5;
const WATCHES: usize = APISERVERS.len() * WATCHES_PER_APISERVER;
/// The most watches that are opened in order to get `WATCHES_PER_APISERVER` on each apiserver. The
/// balancer chooses the apiserver, so some attempts are surplus.
const MAX_WATCH_ATTEMPTS: usize = 400;
/// Each request costs a TLS handshake. More of them leave a small machine no CPU for a failover.
const REQUEST_INTERVAL: Duration = secs(2);
/// client-go's limit for a TLS handshake. Each trial adds the duration of its longest temporary
/// fault.
const REQUEST_TIMEOUT: Duration = secs(10);
/// How long the cluster runs without a fault before a trial with starvation or packet loss. A
/// balancer may compare the apiservers' recent behaviour: see [`Trial::needs_history`].
const HISTORY: Duration = secs(30);
/// A request that takes longer than this counts as hit by the fault.
const SLOW: Duration = millis(400);
/// A watch gets five events a second. Without one for this long it counts as silent.
const SILENT: Duration = secs(2);

/// Runs one round.
pub(super) async fn run(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    results: &mut Results,
) -> Result<()> {
    let mut selected = trials::all();
    selected.retain(|trial| matches_any(&options.only, trial.name));
    selected.truncate(options.full_or_smoke(usize::MAX, 1));
    for servers in [Servers::SharedEtcd, Servers::StackedEtcd, Servers::Kubeadm] {
        let trials: Vec<_> = selected
            .iter()
            .filter(|trial| trial.servers == servers)
            .collect();
        if trials.is_empty() {
            continue;
        }
        let mut config = real_cluster(&balancers[0], kubernetes);
        config.stacked_etcd = servers != Servers::SharedEtcd;
        if servers == Servers::Kubeadm {
            config.kube_apiserver = Some(installed("kube-apiserver")?);
        }
        let cluster = Cluster::prepare(config)?;
        run_trials(options, balancers, kubernetes, cluster, trials, results).await?;
    }
    Ok(())
}

async fn run_trials(
    options: &Options,
    balancers: &[Balancer],
    kubernetes: &Path,
    mut cluster: Cluster,
    trials: Vec<&Trial>,
    results: &mut Results,
) -> Result<()> {
    // Never drop the packets of the client that causes the watch events. The apiservers then keep
    // sending while the nodes have no network, so their TCP retransmissions back off too.
    exempt(cluster.lab.subnet.ip(WRITER_HOST))?;
    for trial in trials {
        progress(&format!("  {}", trial.name));
        cluster.start_servers().await?;
        // Write the changes that cause watch events through an apiserver that this trial leaves
        // healthy. If there is none, use all in turn.
        let writers = match APISERVERS.iter().rfind(|target| !trial.hits(**target)) {
            Some(healthy) => vec![cluster.addr(*healthy)],
            None => cluster.apiserver_addrs(),
        };
        let _writer = keep_changing_widget(&cluster, &writers, secs(1)).await?;
        let blocked = options
            .block_udp
            .then(|| PacketFilter::start(None, &format!("{UDP} drop")));
        let _blocked = blocked.transpose()?;
        let with_pod = if trial.has_pods { WORKERS } else { &[] };
        let mut deployments = Vec::new();
        for (position, balancer) in balancers.iter().enumerate() {
            deployments
                .push(Deployment::start(balancer, &cluster, position, 0..NODES, with_pod).await?);
        }
        let mut stage = Stage {
            cluster: &mut cluster,
            deployments,
        };
        let measured = measure(options, &mut stage, kubernetes, trial, results);
        measured.await.context(trial.name)?;
        stage.repair(trial)?;
    }
    Ok(())
}

async fn measure(
    options: &Options,
    stage: &mut Stage<'_, '_>,
    kubernetes: &Path,
    trial: &Trial,
    results: &mut Results,
) -> Result<()> {
    let start = async |(position, deployment): (usize, &Deployment<'_>)| {
        let name = format!("leaders-{position}");
        let clients = Clients::start(stage.cluster, deployment, kubernetes, &name, trial);
        clients.await.context(deployment.balancer.name.clone())
    };
    let mut all = try_join_all(stage.deployments.iter().enumerate().map(start)).await?;
    if trial.needs_history() {
        sleep(HISTORY).await;
    }
    // Wait for a random time, so that the fault begins at a random point between two lease
    // renewals, and between two health checks, which are up to 2 s apart.
    sleep(secs(1) + secs(2).mul_f64(rand::random())).await;
    for clients in &mut all {
        let lost = clients.leaders.incidents()?.lost_leases + clients.lost_in_pods()?.unwrap_or(0);
        ensure!(
            lost == 0,
            "{lost} leases were lost before the fault: is the machine starved?"
        );
    }

    let (began, cpu) = (Instant::now(), machine_cpu()?);
    let _faults = stage
        .play(trial, options.full_or_smoke(trial.seconds, 3))
        .await?;
    results.note_busy(began, cpu)?;

    for (clients, deployment) in all.iter_mut().zip(&stage.deployments) {
        results.add(trial.name, deployment.balancer, clients.figures(began)?);
        let in_pods = clients.lost_in_pods()?;
        let figure = in_pods.map(|lost| ("leaders in pods lost", lost as f64));
        results.add(trial.name, deployment.balancer, figure);
    }
    let generators = all
        .iter_mut()
        .flat_map(|clients| clients.generators.drain(..));
    LoadGenerator::finish(generators.collect()).await;
    for (clients, deployment) in all.iter().zip(&mut stage.deployments) {
        deployment.check_running()?;
        let figures = request_figures(&clients.log.all(), began);
        results.add(trial.name, deployment.balancer, figures);
    }
    stage.cluster.check_running()
}

/// The clients of one balancer.
struct Clients {
    leaders: Leaders,
    leaders_in_pods: Option<Leaders>,
    watchers: Vec<Watcher>,
    generators: Vec<LoadGenerator>,
    log: RequestLog,
}

impl Clients {
    async fn start(
        cluster: &Cluster,
        deployment: &Deployment<'_>,
        kubernetes: &Path,
        name: &str,
        trial: &Trial,
    ) -> Result<Clients> {
        let nodes = trial.clients.iter().map(|index| &deployment.nodes[*index]);
        let clients: Vec<_> = nodes.map(|node| &node.client).collect();
        let leaders = Leaders::start(cluster, kubernetes, name, &clients, LEADERS).await?;
        let pods: Vec<_> = deployment
            .nodes
            .iter()
            .flat_map(|node| &node.pod_client)
            .collect();
        let mut leaders_in_pods = None;
        if !pods.is_empty() {
            let name = format!("{name}-in-pods");
            let start = Leaders::start(cluster, kubernetes, &name, &pods, LEADERS);
            leaders_in_pods = Some(start.await?);
        }
        let watchers = spread_watches(&clients).await?;
        let (log, path) = (
            RequestLog::default(),
            format!("{WIDGETS}/{CHANGING_WIDGET}"),
        );
        let load = LoadOptions {
            interval: REQUEST_INTERVAL,
            timeout: REQUEST_TIMEOUT + secs(trial.longest_passing_fault()),
            retries: false,
        };
        let mut generators = Vec::new();
        if trial.has_requests {
            let start =
                |client: &&Client| LoadGenerator::start(client.with_path(&path), load, log.clone());
            generators.extend(clients.iter().map(start));
        }
        Ok(Clients {
            leaders,
            leaders_in_pods,
            watchers,
            generators,
            log,
        })
    }

    fn lost_in_pods(&mut self) -> Result<Option<usize>> {
        match &mut self.leaders_in_pods {
            Some(leaders) => Ok(Some(leaders.incidents()?.lost_leases)),
            None => Ok(None),
        }
    }

    /// What has happened to leaders and watches since the fault began.
    fn figures(&mut self, fault: Instant) -> Result<[(&'static str, f64); 6]> {
        let (incidents, now) = (self.leaders.incidents()?, Instant::now());
        let (mut ended, mut silent, mut longest) = (0.0, 0.0, Duration::ZERO);
        for watcher in &self.watchers {
            ended += f64::from(
                watcher
                    .current()
                    .is_none_or(|stream| stream.dialled > fault),
            );
            silent += f64::from(watcher.longest_gap(now - SILENT, now) >= SILENT);
            longest = longest.max(watcher.longest_gap(fault, now));
        }
        Ok([
            ("leaders lost", incidents.lost_leases as f64),
            ("failed writes", incidents.failed_writes as f64),
            ("relists", incidents.relists as f64),
            ("watches ended", ended),
            ("longest silence of a watch, s", longest.as_secs_f64()),
            ("watches silent at the end", silent),
        ])
    }
}

/// Starts watches through the clients in turn, until each apiserver has the same number. Otherwise
/// chance would decide how many watches a fault hits.
async fn spread_watches(clients: &[&Client]) -> Result<Vec<Watcher>> {
    let mut by_apiserver = HashMap::<_, usize>::new();
    // Keep surplus watches open until the end. Otherwise a balancer that prefers the apiserver with
    // the fewest connections would choose the same apiserver again.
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
        ("requests", requests().count() as f64),
        ("failed before the first byte", failed(true)),
        ("failed after the first byte", failed(false)),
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
