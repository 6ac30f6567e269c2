//! Runs the same faults on real sockets and in the model, to compare them: five nodes, three of them control planes, each with
//! ten new connections per second and one that stays open.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};

use super::growth::Figures;
use crate::sim::model::log::{ClientConn, ClientKind};
use crate::sim::model::state::{Mode, Ms};
use crate::sim::plan::{self, Fault, Node, Plan, Step, named};
use crate::sim::play::run::RunResult;
use lab::cluster::{Cluster, ClusterConfig};
use lab::load::{LoadGenerator, LoadOptions};
use lab::request_log::{Request, RequestLog};
use lab::watcher::{Stream, Watcher};

/// Interval of new connections per node, in ms.
const CLIENT_INTERVAL: Ms = 100;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// When the fault begins in the model, in ms.
const FAULT_AT: Ms = 20_000;
/// How long connections are counted before the fault.
const QUIET: Duration = Duration::from_secs(3);
/// How long the consequences are observed.
const OBSERVED_FOR: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Row {
    BalancerDies,
    BalancerHangs,
    Killed,
    Hangs,
    Drains,
    Pauses,
    ComesBack,
    AllGone,
}

pub(crate) const NOT_COMPARED: &str = "Not compared: a silent address and a lost host, which need a network namespace on real sockets \
                            (`cargo test -p simulations --test faults` has one), and the restart of an agent, because the model cannot \
                            pass on a listening socket";

impl Row {
    pub(crate) const ALL: [Row; 8] =
        [Row::BalancerDies, Row::BalancerHangs, Row::Killed, Row::Hangs, Row::Drains, Row::Pauses, Row::ComesBack, Row::AllGone];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Row::BalancerDies => "the load balancer dies",
            Row::BalancerHangs => "the load balancer hangs",
            Row::Killed => "an apiserver is killed",
            Row::Hangs => "an apiserver hangs",
            Row::Drains => "an apiserver drains",
            Row::Pauses => "an apiserver pauses for 600 ms",
            Row::ComesBack => "an apiserver dies and returns after 3 s",
            Row::AllGone => "all apiservers are gone for 5 s",
        }
    }

    /// Duration of the fault, if it ends.
    fn lasts(self) -> Option<Duration> {
        match self {
            Row::Pauses => Some(Duration::from_millis(600)),
            Row::ComesBack => Some(Duration::from_secs(3)),
            Row::AllGone => Some(Duration::from_secs(5)),
            _ => None,
        }
    }

    pub(crate) fn plan(self) -> Plan {
        let node = |place: usize| Node { control_plane: place < 3, ..Node::default() };
        let cluster = plan::Cluster {
            zones: vec![vec![2]],
            jitter: 0.0,
            nodes: (0..5).map(node).collect(),
            balancer: Some(0),
            fresh_every: CLIENT_INTERVAL,
            ..plan::Cluster::default()
        };
        let what = match self {
            Row::BalancerDies => Fault::Balancer { mode: Mode::Refusing },
            Row::BalancerHangs => Fault::Balancer { mode: Mode::Hung },
            Row::Killed => Fault::Apiserver { of: named("cp-1"), mode: Mode::Refusing },
            Row::Hangs => Fault::Apiserver { of: named("cp-1"), mode: Mode::Hung },
            Row::Drains => Fault::Drain { of: named("cp-1") },
            Row::Pauses => Fault::Apiserver { of: named("cp-1"), mode: Mode::Hung },
            Row::ComesBack => Fault::Apiserver { of: named("cp-1"), mode: Mode::Refusing },
            Row::AllGone => Fault::Apiserver { of: named("cp-*"), mode: Mode::Refusing },
        };
        let steps = vec![Step { at: FAULT_AT, lasts: self.lasts().map(millis), what }];
        Plan { cluster, steps, lasts: FAULT_AT + millis(OBSERVED_FOR) }
    }

    fn begin_fault(self, cluster: &mut Cluster) -> anyhow::Result<()> {
        match self {
            Row::BalancerDies => cluster.load_balancer = None,
            Row::BalancerHangs => cluster.load_balancer.as_mut().context("there is no load balancer")?.suspend()?,
            Row::Killed | Row::ComesBack => cluster.apiservers[0].process()?.kill(),
            Row::Hangs | Row::Pauses => cluster.apiservers[0].process()?.suspend()?,
            Row::Drains => cluster.apiservers[0].process()?.terminate()?,
            Row::AllGone => {
                for apiserver in &mut cluster.apiservers {
                    apiserver.process()?.kill();
                }
            }
        }
        Ok(())
    }

    fn end_fault(self, cluster: &mut Cluster) -> anyhow::Result<()> {
        match self {
            Row::Pauses => cluster.apiservers[0].process()?.resume(),
            Row::ComesBack => cluster.start_apiserver(0),
            Row::AllGone => (0..cluster.apiservers.len()).try_for_each(|index| cluster.start_apiserver(index)),
            _ => Ok(()),
        }
    }
}

fn millis(span: Duration) -> Ms {
    u64::try_from(span.as_millis()).unwrap_or(Ms::MAX)
}

/// Figures of a run of [`Row::plan`].
pub(crate) fn figures(result: &RunResult) -> Figures {
    let fresh = result.log.clients.iter().filter(|client| client.kind == ClientKind::Fresh && client.hello.is_some());
    let fresh = fresh.filter(|client| client.opened >= FAULT_AT - millis(QUIET));
    let after = fresh.clone().filter(|client| client.opened >= FAULT_AT);
    let slowest = after.filter_map(|client| Some(client.first_byte? - client.opened)).max();
    let broken = result.endpoints(&result.machines(&named("cp-1")), FAULT_AT - 1);
    let open = result.log.upstreams.values().filter(|it| broken.contains(&it.to) && it.bytes < FAULT_AT);
    let cut = open.filter_map(|it| it.ended.map(|(at, _)| at)).filter(|at| (FAULT_AT..result.ended).contains(at)).max();
    let recovered_at = result.plan.steps.first().and_then(|step| Some(step.at + step.lasts?));
    let on_it = |client: &&ClientConn| {
        let upstream = client.upstream.and_then(|conn| result.log.upstreams.get(&conn));
        upstream.is_some_and(|upstream| broken.contains(&upstream.to))
    };
    let again = recovered_at.and_then(|recovered_at| {
        let later = fresh.clone().filter(|client| client.opened >= recovered_at).filter(on_it);
        later.filter_map(|client| client.first_byte).min().map(|at| at - recovered_at)
    });
    let (connections, failed) = (fresh.clone().count(), fresh.filter(|client| client.failed()).count());
    Measurement {
        connections,
        failed,
        slowest: slowest.map(Duration::from_millis),
        gone: cut.map(|at| Duration::from_millis(at - FAULT_AT)),
        again: again.map(Duration::from_millis),
    }
    .figures()
}

struct Measurement {
    connections: usize,
    failed: usize,
    /// Slowest first byte after the fault began.
    slowest: Option<Duration>,
    /// When the last connection from before the fault was gone, after it began.
    gone: Option<Duration>,
    /// When the first apiserver answered again, after the fault had ended.
    again: Option<Duration>,
}

impl Measurement {
    fn figures(self) -> Figures {
        let times = [
            ("slowest_after_ms", self.slowest.map(|it| it.as_secs_f64() * 1e3)),
            ("last_old_connection_gone_s", self.gone.map(|it| it.as_secs_f64())),
            ("used_again_after_s", self.again.map(|it| it.as_secs_f64())),
        ];
        let counts = [("connections", Some(self.connections as f64)), ("connections_failed", Some(self.failed as f64))];
        let all = counts.into_iter().chain(times);
        all.filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

/// Runs one fault on real sockets.
pub(crate) async fn real(row: Row) -> anyhow::Result<Figures> {
    let mut cluster = Cluster::start(ClusterConfig::default()).await?;
    let options = LoadOptions { interval: Duration::from_millis(CLIENT_INTERVAL), timeout: CLIENT_TIMEOUT, retries: false };
    let (began, mut tallies, mut watchers, mut generators) = (Instant::now(), Vec::new(), Vec::new(), Vec::new());
    for node in 0..cluster.nodes.len() {
        let requests_log = RequestLog::default();
        watchers.push(Watcher::start(cluster.agent_client(node, "/watch")?));
        generators.push(LoadGenerator::start(cluster.agent_client(node, "/api/v1/nodes")?, options, requests_log.clone()));
        tallies.push(requests_log);
    }
    sleep(QUIET).await;
    let broke = Instant::now();
    let before: Vec<Stream> = watchers.iter().filter_map(Watcher::current).collect();
    row.begin_fault(&mut cluster)?;
    let lasts = row.lasts().unwrap_or(OBSERVED_FOR);
    sleep(lasts).await;
    let recovered_at = Instant::now();
    row.end_fault(&mut cluster)?;
    sleep(OBSERVED_FOR - lasts).await;
    generators.iter_mut().for_each(LoadGenerator::stop);
    sleep(QUIET).await;
    let all: Vec<Request> = tallies.iter().flat_map(|requests_log| requests_log.since(began)).collect();
    let failed = all.iter().filter(|request| request.error().is_some_and(|it| it.before_first_byte || request.began >= broke));
    let slowest = all.iter().filter(|request| request.began >= broke).map(Request::took).max();
    let on_it = before.iter().filter(|stream| stream.server.as_deref() == Some("api-1"));
    let ends = on_it.filter_map(|old| {
        let streams = watchers.iter().flat_map(Watcher::streams);
        streams.filter(|stream| stream.dialled == old.dialled).find_map(|stream| stream.ended.map(|(at, _)| at))
    });
    let gone = ends.filter(|at| *at >= broke).map(|at| at - broke).max();
    let later = all.iter().filter(|request| request.began >= recovered_at && request.server() == Some("api-1"));
    let again = later.filter_map(|request| request.ended.as_ref()).map(|(at, _)| *at - recovered_at).min();
    let again = again.filter(|_| row.lasts().is_some());
    Ok(Measurement { connections: all.len(), failed: failed.count(), slowest, gone, again }.figures())
}
