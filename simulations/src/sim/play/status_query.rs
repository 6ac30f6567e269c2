//! Queries the status and the metrics of agents over their modelled loopback.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use super::cluster::LiveCluster;
use crate::sim::model::state::{MachineId, Ms};
use crate::sim::model::world::host::Host;
use crate::sim::model::world::tcp::Owner;

/// Timeout of a query, as in `prismesh explain`.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

impl LiveCluster {
    /// Queries the status of a node's agent at a given time. Until then the run is the same as
    /// without the query.
    pub(crate) fn query(
        &self,
        name: &str,
        at: Ms,
    ) -> anyhow::Result<JoinHandle<Result<Vec<u8>, String>>> {
        let machine = self
            .names
            .iter()
            .position(|known| known == name)
            .with_context(|| {
                format!("there is no node {name:?}, only {}", self.names.join(", "))
            })?;
        let (node, host, sim) = (
            self.nodes[machine].clone(),
            self.plain_host(machine),
            self.sim.clone(),
        );
        Ok(tokio::spawn(async move {
            sim.until(at).await;
            let Ok(node) = node.try_lock() else {
                return Err("its agent is starting or stopping".to_owned());
            };
            let Some(admin) = node.admin() else {
                return Err("it runs no agent".to_owned());
            };
            drop(node);
            match timeout(TIMEOUT, page(&host, admin, "/status")).await {
                Err(_) => Err(format!(
                    "its agent did not answer within {} s",
                    TIMEOUT.as_secs()
                )),
                Ok(Err(error)) => Err(format!("its agent did not answer: {error}")),
                Ok(Ok(status)) => Ok(status),
            }
        }))
    }

    /// Gossip datagrams that each agent has dropped since its start, by reason.
    pub(crate) async fn gossip_drops(&self) -> BTreeMap<MachineId, BTreeMap<String, u64>> {
        let mut queries = JoinSet::new();
        for (machine, node) in self.nodes.iter().enumerate() {
            let (node, host) = (node.clone(), self.plain_host(machine));
            queries.spawn(async move {
                let admin = node.lock().await.admin()?;
                let metrics = timeout(TIMEOUT, page(&host, admin, "/metrics"))
                    .await
                    .ok()?
                    .ok()?;
                Some((machine, dropped(&String::from_utf8_lossy(&metrics))))
            });
        }
        queries.join_all().await.into_iter().flatten().collect()
    }
}

fn dropped(metrics: &str) -> BTreeMap<String, u64> {
    let counts = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("prismesh_gossip_dropped_total{reason=\""));
    counts
        .filter_map(|count| count.split_once("\"} "))
        .filter_map(|(why, count)| Some((why.to_owned(), count.parse().ok()?)))
        .collect()
}

async fn page(host: &Host, admin: SocketAddr, path: &str) -> io::Result<Vec<u8>> {
    let mut stream = host.dial(admin, Owner::Task).await?;
    stream
        .write_all(
            format!("GET {path} HTTP/1.1\r\nhost: {admin}\r\nconnection: close\r\n\r\n").as_bytes(),
        )
        .await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n");
    match end {
        Some(end) if answer.starts_with(b"HTTP/1.1 200 ") => Ok(answer.split_off(end + 4)),
        _ => Err(io::Error::other(
            String::from_utf8_lossy(&answer)
                .lines()
                .next()
                .unwrap_or("an empty answer")
                .to_owned(),
        )),
    }
}
