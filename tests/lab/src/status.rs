//! Reads the admin port of an agent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use http_body_util::{BodyExt, Limited};
use serde::Deserialize;
use tokio::net::TcpStream;

use super::client::{get_request, send_request};
use super::time::{allowed, timeout};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// The role of nodes with an apiserver.
const CONTROL_PLANE: &str = "control-plane";

/// The fields of `/status` that the lab reads. They are declared again here, so that a renamed
/// field fails a test.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Status {
    /// `control-plane` or `worker`.
    pub role: String,
    /// Number of nodes in the cluster, as this node knows it.
    pub cluster_size: u64,
    /// The endpoints, best first.
    pub upstreams: Vec<Upstream>,
    pub peers: Vec<OtherNode>,
    redirects: Vec<Redirect>,
}

#[derive(Clone, Debug, Deserialize)]
struct Redirect {
    state: String,
}

/// An endpoint in `/status`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Upstream {
    pub endpoint: String,
    pub state: String,
    /// Why the agent knows the endpoint.
    pub sources: Vec<String>,
    pub rtt_ms: Option<f64>,
    pub rtt_via_peer_ms: Option<f64>,
}

/// Another node in `/status`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct OtherNode {
    pub name: String,
    /// `control-plane` or `worker`.
    pub role: String,
    /// State of the node's apiserver, as the node's own agent reports it.
    pub apiserver: Option<String>,
    /// Whether gossip considers the node live.
    pub alive: bool,
}

impl Status {
    pub async fn fetch(admin: SocketAddr) -> Result<Status> {
        let text = admin_page(admin, "/status").await?;
        serde_json::from_str(&text)
            .with_context(|| format!("/status has an unexpected format: {text}"))
    }

    /// Number of control-plane nodes that the agent knows by gossip, live or not. Its own node
    /// counts too, if it is a control-plane node.
    pub fn control_plane_members(&self) -> usize {
        self.count_control_plane_members(|_| true)
    }

    /// Number of control-plane nodes that the agent considers live, itself included.
    pub fn live_control_plane_members(&self) -> usize {
        self.count_control_plane_members(|peer| peer.alive)
    }

    fn count_control_plane_members(&self, counts: impl Fn(&OtherNode) -> bool) -> usize {
        let others = self
            .peers
            .iter()
            .filter(|peer| peer.role == CONTROL_PLANE && counts(peer))
            .count();
        others + usize::from(self.role == CONTROL_PLANE)
    }

    /// Whether the agent's first redirect is active.
    pub fn is_redirecting(&self) -> bool {
        self.redirects
            .first()
            .is_some_and(|redirect| redirect.state == "active")
    }

    pub fn are_ready(&self, endpoints: &[SocketAddr]) -> bool {
        endpoints
            .iter()
            .all(|endpoint| self.state(*endpoint) == Some("ready"))
    }

    /// The health state of an endpoint; [`None`] if the agent does not know it.
    pub fn state(&self, endpoint: SocketAddr) -> Option<&str> {
        Some(&self.upstream(endpoint)?.state)
    }

    pub fn upstream(&self, endpoint: SocketAddr) -> Option<&Upstream> {
        let endpoint = endpoint.to_string();
        self.upstreams
            .iter()
            .find(|upstream| upstream.endpoint == endpoint)
    }
}

/// Fetches a page of an agent's admin port; an error unless the status code is 2xx.
pub async fn admin_page(admin: SocketAddr, path: &str) -> Result<String> {
    let exchange = async {
        let stream = TcpStream::connect(admin).await?;
        let mut request = get_request(path)?;
        request
            .headers_mut()
            .insert("host", admin.to_string().parse()?);
        send_request(stream, request, |body| async {
            let body = Limited::new(body, MAX_RESPONSE_BYTES)
                .collect()
                .await
                .map_err(anyhow::Error::from_boxed)?;
            Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
        })
        .await
    };
    timeout(allowed(RESPONSE_TIMEOUT), exchange)
        .await
        .with_context(|| format!("{admin}{path} did not answer"))?
}

/// The sum of all metrics whose line starts with `prefix` and contains `label`; [`None`] if there
/// is none.
pub async fn metric(admin: SocketAddr, prefix: &str, label: &str) -> Result<Option<f64>> {
    Ok(sum_of(&admin_page(admin, "/metrics").await?, prefix, label))
}

/// As [`metric`], in a page that was already fetched.
pub fn sum_of(metrics: &str, prefix: &str, label: &str) -> Option<f64> {
    let lines = metrics
        .lines()
        .filter(|line| line.starts_with(prefix) && line.contains(label));
    lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .reduce(|sum, value| sum + value)
}
