//! A cluster under load: three control-plane nodes and two workers. Each node opens ten TLS
//! connections per second, and keeps two watches. The proxy forwards one watch by copying and the
//! other with `splice`, so each fault hits both data paths.
//!
//! Each method `check_*` adds a guarantee and its measured value to the test's [`Checks`].

use std::time::Duration;

use anyhow::Result;
use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::{Fault, Target};
use lab::load::{LoadGenerator, LoadOptions};
use lab::request_log::{Request, RequestLog, duration_quantile};
use lab::status::admin_page;
use lab::time::{TIMEOUT, allowed, is_strict, millis, secs, time_until, wait_until};
use lab::watcher::{End, Stream, Watcher};
use tokio::time::{Instant, sleep, sleep_until};

use super::checks::{Checks, strict_or_ordinary};

/// Interval between two requests of a load generator. Each node has two generators.
const REQUEST_INTERVAL: Duration = millis(200);
const REQUEST_TIMEOUT: Duration = secs(30);
/// Limit for starting a new watch after one has ended.
const RECONNECT_TIMEOUT: Duration = secs(1);
/// A request that takes at most this much longer than usual is not late.
pub(crate) const NOT_LATE: Duration = millis(50);
/// The state of an apiserver on a node whose agent does not answer.
const NO_ANSWER: &str = "no answer";

pub(crate) fn with_redirect() -> ClusterConfig {
    ClusterConfig {
        redirect: true,
        ..ClusterConfig::default()
    }
}

/// One request generator and one watch on a node. Each node has two of these: one with a small
/// watch, and one with a large watch.
struct NodeClients {
    node: usize,
    log: RequestLog,
    generator: Option<LoadGenerator>,
    watcher: Watcher,
    /// The watch at the time of the fault.
    before: Option<Stream>,
}

impl NodeClients {
    /// The apiserver that served the watch at the time of the fault.
    fn server_before(&self) -> Option<&str> {
        self.before.as_ref()?.server.as_deref()
    }
}

pub(crate) struct LoadedCluster {
    pub(crate) cluster: Cluster,
    clients: Vec<NodeClients>,
    /// The time of the fault. All times in the methods count from it.
    fault: Instant,
    /// The median duration of requests before the fault.
    usual: Duration,
}

impl LoadedCluster {
    /// Starts a cluster, and loads it until the usual duration of a request is known.
    pub(crate) async fn start() -> Result<LoadedCluster> {
        LoadedCluster::start_with(with_redirect()).await
    }

    pub(crate) async fn start_with(config: ClusterConfig) -> Result<LoadedCluster> {
        let cluster = Cluster::start(config).await?;
        let options = LoadOptions {
            interval: REQUEST_INTERVAL,
            timeout: REQUEST_TIMEOUT,
            retries: false,
        };
        let mut clients = Vec::new();
        for (node, watch) in
            (0..cluster.nodes.len()).flat_map(|node| [(node, "/watch"), (node, "/large-watch")])
        {
            let log = RequestLog::default();
            let watcher =
                Watcher::start(cluster.client(Target::Node(node), watch)?.offering_http2());
            let generator = LoadGenerator::start(
                cluster.client(Target::Node(node), "/api/v1/nodes")?,
                options,
                log.clone(),
            );
            clients.push(NodeClients {
                node,
                log,
                generator: Some(generator),
                watcher,
                before: None,
            });
        }
        sleep(strict_or_ordinary(secs(10), secs(3))).await;
        // The tests break api-1, so it must serve a watch. Even its own node's agent uses another
        // apiserver if api-1 answers a ClientHello late, so restart a watch until one is on api-1.
        let client = cluster.client(Target::Node(0), "/watch")?;
        let is_watched = async || {
            let servers: Option<Vec<String>> = clients
                .iter()
                .map(|clients| clients.watcher.current()?.server)
                .collect();
            let Some(servers) = servers else { return false };
            let is_watched = servers.iter().any(|server| server == "api-1");
            if !is_watched {
                clients[0].watcher = Watcher::start(client.offering_http2());
            }
            is_watched
        };
        wait_until("all watches run, one of them on api-1", TIMEOUT, is_watched).await?;
        for agent in cluster.nodes.iter().flat_map(|node| &node.agent) {
            let splices = async || {
                admin_page(agent.admin, "/metrics").await.is_ok_and(|page| {
                    page.contains("prismesh_max_pipes 0\n")
                        || !page.contains("prismesh_spliced_bytes_total 0\n")
                })
            };
            agent
                .wait_until("the agent splices", TIMEOUT, splices)
                .await?;
        }
        Ok(LoadedCluster {
            cluster,
            clients,
            fault: Instant::now(),
            usual: Duration::ZERO,
        })
    }

    /// To be called at the time of a fault. Records the usual duration of a request, and the watch
    /// of each node.
    pub(crate) fn mark_fault(&mut self) {
        self.fault = Instant::now();
        let before: Vec<Request> = self
            .clients
            .iter()
            .flat_map(|clients| clients.log.all())
            .collect();
        self.usual = duration_quantile(&before, 0.5);
        for clients in &mut self.clients {
            clients.before = clients.watcher.current();
        }
    }

    /// Sets the time of the fault to now. Call it once the fault has taken effect: until then, the
    /// failing server can still accept a request, which would wrongly count as sent after the
    /// fault.
    pub(crate) fn restart_clock(&mut self) {
        self.fault = Instant::now();
    }

    /// Begins a fault of these targets. All times count from when it has taken effect.
    pub(crate) fn begin(&mut self, targets: &[Target], fault: Fault) -> Result<()> {
        self.mark_fault();
        targets
            .iter()
            .try_for_each(|target| self.cluster.begin(*target, fault))?;
        self.restart_clock();
        Ok(())
    }

    /// Removes the clients of a node that fails as a whole.
    pub(crate) fn remove_clients(&mut self, node: usize) {
        self.clients.retain(|clients| clients.node != node);
    }

    /// Sleeps until this time after the fault.
    pub(crate) async fn sleep_until(&self, after: Duration) {
        sleep_until(self.fault + after).await;
    }

    /// Waits for a condition. Returns its time after the fault, or [`None`] if that would be more
    /// than `timeout`.
    pub(crate) async fn wait_until(
        &self,
        timeout: Duration,
        condition: impl AsyncFn(&LoadedCluster) -> bool,
    ) -> Option<Duration> {
        time_until(timeout.saturating_sub(self.fault.elapsed()), async || {
            condition(self).await
        })
        .await
        .map(|_| self.fault.elapsed())
    }

    /// Starts no more requests. Waits for the pending ones, and until every node has a watch again.
    /// Then checks what holds after every fault: no request has failed, and all watches work.
    pub(crate) async fn finish(&mut self, checks: &mut Checks) {
        LoadGenerator::finish(
            self.clients
                .iter_mut()
                .filter_map(|clients| clients.generator.take())
                .collect(),
        )
        .await;
        time_until(allowed(RECONNECT_TIMEOUT), async || self.all_watch()).await;
        self.check_no_request_failed(checks);
        self.check_all_watch(checks);
    }

    /// The requests that began at this time after the fault, or later.
    pub(crate) fn requests(&self, after: Duration) -> Vec<Request> {
        self.clients
            .iter()
            .flat_map(|clients| clients.log.since(self.fault + after))
            .collect()
    }

    /// The requests of one node that began at least `after` after the fault.
    pub(crate) fn requests_of(&self, node: usize, after: Duration) -> Vec<Request> {
        let of_node = self.clients.iter().filter(|clients| clients.node == node);
        of_node
            .flat_map(|clients| clients.log.since(self.fault + after))
            .collect()
    }

    /// A request has failed if it ended with an error before the upstream's first byte, or if it
    /// began after the fault and ended with any error.
    fn check_no_request_failed(&self, checks: &mut Checks) {
        let all: Vec<Request> = self
            .clients
            .iter()
            .flat_map(|clients| clients.log.all())
            .collect();
        let failed: Vec<String> = all
            .iter()
            .filter_map(|request| self.describe_failure(request))
            .collect();
        let first = failed
            .iter()
            .take(5)
            .cloned()
            .collect::<Vec<_>>()
            .join("; ");
        checks.add(
            failed.is_empty(),
            "no request failed",
            format!("{} of {} {first}", failed.len(), all.len()),
        );
    }

    fn describe_failure(&self, request: &Request) -> Option<String> {
        let began = format!(
            "{:+.3} s",
            request
                .began
                .saturating_duration_since(self.fault)
                .as_secs_f64()
        );
        match (&request.ended, request.error()) {
            (None, _) => Some(format!("{began}: no answer yet")),
            (_, Some(error)) if error.before_first_byte || request.began >= self.fault => {
                Some(format!("{began}, after {:?}: {error}", request.took()))
            }
            _ => None,
        }
    }

    /// Checks that no request took more than `late` longer than usual. Ignores requests that began
    /// before `after` had passed since the fault. Only a strict run makes this check.
    pub(crate) fn check_latency(&self, late: Duration, after: Duration, checks: &mut Checks) {
        if !is_strict() {
            return;
        }
        let slowest = self
            .requests(after)
            .iter()
            .map(|request| request.took().saturating_sub(self.usual))
            .max();
        let slowest = slowest.unwrap_or(Duration::MAX);
        let statement = format!("no request is more than {late:?} late from {after:?} on");
        checks.add(
            slowest <= late,
            &statement,
            format!("{slowest:.1?}, usual duration {:.1?}", self.usual),
        );
    }

    /// All watches continue, except those that `server` served at the time of the fault.
    pub(crate) fn check_other_watches(&self, server: Option<&str>, checks: &mut Checks) {
        let others = self
            .clients
            .iter()
            .filter(|clients| server.is_none() || clients.server_before() != server);
        let mut count = 0;
        let mut disturbed = Vec::new();
        for clients in others {
            count += 1;
            let name = self.node_name(clients);
            match (&clients.before, clients.watcher.current()) {
                (Some(before), Some(now)) if before.dialled == now.dialled => {}
                (Some(before), Some(_)) => {
                    disturbed.push(format!("{name} lost its watch on {:?}", before.server));
                }
                _ => disturbed.push(format!("{name} has none")),
            }
        }
        let measured = format!(
            "{} of {count} {}",
            count - disturbed.len(),
            disturbed.join("; ")
        );
        checks.add(disturbed.is_empty(), "other watches continue", measured);
    }

    /// Whether every watch that this apiserver served at the time of the fault has ended.
    pub(crate) fn have_watches_ended(&self, server: &str) -> bool {
        self.watch_ends(server).iter().all(Option::is_some)
    }

    /// Checks that each watch that `server` served at the time of the fault has ended between
    /// `earliest` and `latest` after the fault.
    pub(crate) fn check_watches_ended(
        &self,
        server: &str,
        earliest: Duration,
        latest: Duration,
        checks: &mut Checks,
    ) {
        let latest = allowed(latest);
        let ends = self.watch_ends(server);
        let in_time =
            |end: &Option<Duration>| end.is_some_and(|end| end >= earliest && end <= latest);
        let measured: Vec<String> = ends
            .iter()
            .map(|end| {
                end.map_or("not at all".to_owned(), |end| {
                    format!("{:.2} s", end.as_secs_f64())
                })
            })
            .collect();
        let statement = format!("watches on {server} end between {earliest:?} and {latest:?}");
        checks.add(
            !ends.is_empty() && ends.iter().all(in_time),
            &statement,
            measured.join(", "),
        );
    }

    /// The watch that a node had at the time of the fault has ended between these times.
    pub(crate) fn check_watch_of_node_ended(
        &self,
        node: usize,
        earliest: Duration,
        latest: Duration,
        checks: &mut Checks,
    ) {
        let latest = allowed(latest);
        let end = self
            .clients
            .iter()
            .find(|clients| clients.node == node)
            .and_then(|clients| self.watch_end(clients));
        let statement = format!("its watch ends between {earliest:?} and {latest:?}");
        checks.add(
            end.is_some_and(|end| end >= earliest && end <= latest),
            &statement,
            format!("{end:.2?}"),
        );
    }

    /// The apiserver that serves the watch of a node.
    pub(crate) fn watched_server(&self, node: usize) -> Option<String> {
        self.clients
            .iter()
            .find(|clients| clients.node == node)?
            .watcher
            .current()?
            .server
    }

    fn watch_ends(&self, server: &str) -> Vec<Option<Duration>> {
        let its_clients = self
            .clients
            .iter()
            .filter(|clients| clients.server_before() == Some(server));
        its_clients.map(|clients| self.watch_end(clients)).collect()
    }

    fn watch_end(&self, clients: &NodeClients) -> Option<Duration> {
        let dialled = clients.before.as_ref()?.dialled;
        let stream = clients
            .watcher
            .streams()
            .into_iter()
            .find(|stream| stream.dialled == dialled)?;
        stream
            .ended
            .map(|(at, _)| at.saturating_duration_since(self.fault))
    }

    /// Every node has a watch, and no watch has lost a line.
    fn check_all_watch(&self, checks: &mut Checks) {
        let without = self
            .clients
            .iter()
            .filter(|clients| clients.watcher.current().is_none());
        let without: Vec<&str> = without.map(|clients| self.node_name(clients)).collect();
        checks.add(
            without.is_empty(),
            "every node has a watch",
            format!("{} have none {}", without.len(), without.join(", ")),
        );
        let streams = self
            .clients
            .iter()
            .flat_map(|clients| clients.watcher.streams());
        let corrupted: Vec<String> = streams
            .filter_map(|stream| match stream.ended {
                Some((_, End::Corrupted(error))) => Some(error),
                _ => None,
            })
            .collect();
        checks.add(
            corrupted.is_empty(),
            "no watch lost a line",
            format!("{} did {}", corrupted.len(), corrupted.join("; ")),
        );
    }

    /// Whether every node has a watch.
    pub(crate) fn all_watch(&self) -> bool {
        self.clients
            .iter()
            .all(|clients| clients.watcher.current().is_some())
    }

    /// Whether no agent considers this apiserver ready. All agents must answer.
    pub(crate) async fn is_ready_nowhere(&self, apiserver: usize) -> bool {
        self.states(apiserver)
            .await
            .iter()
            .all(|state| state != "ready" && state != NO_ANSWER)
    }

    /// Whether an apiserver has this state on all nodes. " or " separates several states.
    pub(crate) async fn has_state_everywhere(&self, apiserver: usize, state: &str) -> bool {
        self.states(apiserver)
            .await
            .iter()
            .all(|actual| state.split(" or ").any(|state| actual == state))
    }

    /// The state of an apiserver on each node with an agent.
    pub(crate) async fn states(&self, apiserver: usize) -> Vec<String> {
        let mut states = Vec::new();
        let addr = self.cluster.addr(Target::Apiserver(apiserver));
        for node in self
            .cluster
            .nodes
            .iter()
            .filter(|node| node.agent.is_some())
        {
            let state = node
                .status()
                .await
                .map(|status| status.state(addr).unwrap_or("unknown").to_owned());
            states.push(state.unwrap_or_else(|_| NO_ANSWER.to_owned()));
        }
        states
    }

    fn node_name(&self, clients: &NodeClients) -> &str {
        self.cluster
            .nodes
            .get(clients.node)
            .map_or("?", |node| node.name.as_str())
    }
}
