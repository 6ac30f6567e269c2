//! The demo's cluster and the clients on its nodes.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::script::Action;
use lab::client::Client;
use lab::cluster::{Apiserver, Cluster};
use lab::load::{LoadGenerator, LoadOptions};
use lab::request_log::RequestLog;
use lab::status::Status;
use lab::watcher::Watcher;

/// client-go gives up a TLS handshake after this time.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two requests of one client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between two requests of a group. In large clusters it makes the interval of each client longer.
const GROUP_REQUEST_INTERVAL: Duration = Duration::from_millis(25);

/// Clients that reach the API in the same way, one for each node.
pub struct ClientGroup {
    /// Their requests.
    pub log: RequestLog,
    watchers: Vec<Watcher>,
    _generators: Vec<LoadGenerator>,
}

impl ClientGroup {
    fn start(clients: impl Iterator<Item = Result<Client>>, paths: &Paths, options: LoadOptions) -> Result<ClientGroup> {
        let clients = clients.collect::<Result<Vec<_>>>()?;
        let log = RequestLog::default();
        let watchers = clients.iter().map(|client| Watcher::start(client.with_path(&paths.watch))).collect();
        let generators =
            clients.iter().map(|client| LoadGenerator::start(client.with_path(&paths.get), options, log.clone())).collect();
        Ok(ClientGroup { log, watchers, _generators: generators })
    }

    /// The longest time in `from..to` without a line on one of the watches.
    pub fn longest_watch_gap(&self, from: Instant, to: Instant) -> Duration {
        self.watchers.iter().map(|watcher| watcher.longest_gap(from, to)).max().unwrap_or_default()
    }
}

/// The paths that clients request.
#[derive(Clone, Debug)]
pub struct Paths {
    /// Path of short requests.
    pub get: String,
    /// Path of the watches.
    pub watch: String,
}

impl Default for Paths {
    /// Paths that the lab's own apiservers serve.
    fn default() -> Paths {
        Paths { get: "/api/v1/nodes".to_owned(), watch: "/watch".to_owned() }
    }
}

/// The cluster and its clients.
pub struct Demo {
    /// The control plane and the nodes.
    pub cluster: Cluster,
    /// Clients that connect to the agent on their node.
    pub prismesh: ClientGroup,
    /// Clients that connect to the load balancer.
    pub load_balancer: ClientGroup,
}

impl Demo {
    /// Starts the clients.
    pub fn start(cluster: Cluster, paths: &Paths) -> Result<Demo> {
        let nodes = cluster.nodes.len();
        let interval = REQUEST_INTERVAL.max(GROUP_REQUEST_INTERVAL * u32::try_from(nodes)?);
        let options = LoadOptions { interval, timeout: REQUEST_TIMEOUT, retries: true };
        let prismesh = ClientGroup::start((0..nodes).map(|node| cluster.agent_client(node, "/")), paths, options)?;
        let load_balancer = ClientGroup::start((0..nodes).map(|_| cluster.load_balancer_client("/")), paths, options)?;
        Ok(Demo { cluster, prismesh, load_balancer })
    }

    /// Breaks or repairs a part of the control plane.
    pub fn act(&mut self, action: Action) -> Result<()> {
        match action {
            Action::Nothing => Ok(()),
            Action::SuspendLoadBalancer => {
                self.cluster.load_balancer.as_mut().context("the load balancer is not running")?.suspend()
            }
            Action::KillLoadBalancer => {
                self.cluster.load_balancer = None;
                Ok(())
            }
            Action::StartLoadBalancer => self.cluster.start_load_balancer(),
            Action::Kill(index) => {
                self.apiserver(index)?.process = None;
                Ok(())
            }
            Action::Start(index) => self.cluster.start_apiserver(index),
            Action::Suspend(index) => self.apiserver(index)?.process()?.suspend(),
            Action::Resume(index) => self.apiserver(index)?.process()?.resume(),
            Action::Terminate(index) => self.apiserver(index)?.process()?.terminate(),
        }
    }

    fn apiserver(&mut self, index: usize) -> Result<&mut Apiserver> {
        self.cluster.apiservers.get_mut(index).context("no such apiserver")
    }

    /// The status of every agent that answers.
    pub async fn statuses(&self) -> Vec<Status> {
        let mut requests: JoinSet<Result<Status>> = self.cluster.nodes.iter().map(|node| Status::fetch(node.admin())).collect();
        let mut statuses = Vec::new();
        while let Some(status) = requests.join_next().await {
            statuses.extend(status.ok().and_then(Result::ok));
        }
        statuses
    }
}
