//! The demo's cluster and the clients on its nodes.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinSet;
use tokio::time::Instant;

use lab::client::Client;
use lab::cluster::{Cluster, Node};
use lab::fault::Target;
use lab::load::{LoadGenerator, LoadOptions};
use lab::request_log::RequestLog;
use lab::status::{Status, admin_page, sum_of};
use lab::watcher::Watcher;

/// client-go gives up a TLS handshake after this time.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two requests of one client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between two requests of a whole `ClientGroup`. In a large cluster, each client
/// therefore waits longer than `REQUEST_INTERVAL`.
const GROUP_REQUEST_INTERVAL: Duration = Duration::from_millis(25);

/// Clients that reach the API in the same way, one for each node.
pub(super) struct ClientGroup {
    pub(super) log: RequestLog,
    watchers: Vec<Watcher>,
    _generators: Vec<LoadGenerator>,
}

impl ClientGroup {
    fn start(
        clients: impl Iterator<Item = Result<Client>>,
        paths: &Paths,
        options: LoadOptions,
    ) -> Result<ClientGroup> {
        // Kubernetes' clients use HTTP/2, and the agent resets other connections much later.
        let clients = clients
            .map(|client| Ok(client?.offering_http2()))
            .collect::<Result<Vec<_>>>()?;
        let log = RequestLog::default();
        let watchers = clients
            .iter()
            .map(|client| Watcher::start(client.with_path(&paths.watch)))
            .collect();
        let generators = clients
            .iter()
            .map(|client| LoadGenerator::start(client.with_path(&paths.get), options, log.clone()))
            .collect();
        Ok(ClientGroup {
            log,
            watchers,
            _generators: generators,
        })
    }

    /// The longest time in `from..to` without a line on one of the watches.
    pub(super) fn longest_watch_gap(&self, from: Instant, to: Instant) -> Duration {
        self.watchers
            .iter()
            .map(|watcher| watcher.longest_gap(from, to))
            .max()
            .unwrap_or_default()
    }
}

/// The paths that clients request.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    pub(super) get: String,
    pub(super) watch: String,
}

impl Default for Paths {
    /// Paths that the lab's own apiservers serve.
    fn default() -> Paths {
        Paths {
            get: "/api/v1/nodes".to_owned(),
            watch: "/watch".to_owned(),
        }
    }
}

/// The cluster and its clients.
pub(super) struct Demo {
    pub(super) cluster: Cluster,
    /// Clients that connect to the agent on their node.
    pub(super) prismesh: ClientGroup,
    /// Clients that connect to the load balancer.
    pub(super) load_balancer: ClientGroup,
}

impl Demo {
    pub(super) fn start(cluster: Cluster, paths: &Paths) -> Result<Demo> {
        let nodes = cluster.nodes.len();
        let interval = REQUEST_INTERVAL.max(GROUP_REQUEST_INTERVAL * u32::try_from(nodes)?);
        let options = LoadOptions {
            interval,
            timeout: REQUEST_TIMEOUT,
            retries: true,
        };
        let prismesh = ClientGroup::start(
            (0..nodes).map(|node| cluster.client(Target::Node(node), "/")),
            paths,
            options,
        )?;
        let load_balancer = ClientGroup::start(
            (0..nodes).map(|_| cluster.client(Target::LoadBalancer, "/")),
            paths,
            options,
        )?;
        Ok(Demo {
            cluster,
            prismesh,
            load_balancer,
        })
    }

    /// The apiservers and the load balancer, with their names in the output.
    pub(super) fn endpoints(&self) -> Vec<(&str, SocketAddr)> {
        let apiservers = self.cluster.apiservers.iter();
        apiservers
            .map(|apiserver| (apiserver.name.as_str(), apiserver.listen))
            .chain([("LB", self.cluster.addr(Target::LoadBalancer))])
            .collect()
    }

    /// For each of [`Demo::endpoints`], the connections that the agents of these nodes have opened
    /// for clients so far.
    pub(super) async fn connections(&self, nodes: &[Node]) -> Result<Vec<f64>> {
        let mut metrics = String::new();
        for node in nodes {
            let page = admin_page(node.settings.admin, "/metrics").await?;
            let connected = page.lines().filter(|line| line.contains("\"connected\""));
            metrics.extend(connected.flat_map(|line| [line, "\n"]));
        }
        let count = |(_, addr): (&str, SocketAddr)| {
            let label = format!("\"{addr}\"");
            sum_of(&metrics, "prismesh_upstream_dials_total", &label).unwrap_or_default()
        };
        Ok(self.endpoints().into_iter().map(count).collect())
    }

    /// The status of every agent.
    pub(super) async fn statuses(&self) -> Result<Vec<Status>> {
        let requests: JoinSet<Result<Status>> = self
            .cluster
            .nodes
            .iter()
            .map(|node| Status::fetch(node.settings.admin))
            .collect();
        requests.join_all().await.into_iter().collect()
    }
}
