//! Client of a running agent's admin port.
//!
//! Responses are untrusted and only displayed, because any local user can bind that port while the
//! agent restarts.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use clap::Args;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::admin::Status;
use crate::config::{AGENT_FILE, OPERATOR_FILE, Settings, Sources};
use crate::report::output::{Failure, print_error};
use crate::world::address::dialable;
use crate::world::real::runtime;
use crate::world::{ANSWER_TIMEOUT, real};

/// Maximum response size. It allows for very large clusters, at a few hundred bytes per node.
pub(crate) const MAX_ANSWER_BYTES: usize = 64 * 1024 * 1024;
/// The Helm chart's host directory. If it exists, prismesh has been installed on this node.
const CHART_VOLUME: &str = "/var/lib/prismesh-chart";

/// Options of the commands that print a status.
#[derive(Debug, Args)]
pub(crate) struct StatusOptions {
    /// The agent's admin address [default: as configured, else 127.0.0.1:7446]
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<String>,

    /// The agent's configuration file [default: /var/lib/prismesh-root/agent.yaml if it is readable,
    /// else /etc/prismesh/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

impl StatusOptions {
    pub(crate) fn status(&self) -> Result<Status, Failure> {
        self.get("/status")
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let flags = Settings {
            admin: self.admin.clone(),
            ..Settings::default()
        };
        let sources = Sources::from_process(self.config.clone(), flags);
        runtime()?.block_on(async { ask(admin_address(&sources).await?, path).await })
    }
}

/// The agent's admin address. An invalid configuration file is skipped with a warning, because the
/// agent may still be running.
pub(crate) async fn admin_address(sources: &Sources) -> Result<SocketAddr, Failure> {
    let mut admin = sources.admin(&real::Files).await;
    if let Err(error) = &admin
        && sources.file.as_deref().is_some_and(Path::exists)
    {
        print_error(&format!("warning: {error}"));
        let without_file = Sources {
            file: None,
            ..sources.clone()
        };
        admin = without_file.admin(&real::Files).await;
    }
    Ok(dialable(admin?))
}

/// Fetches `path` from the admin port, and parses it as JSON.
pub(crate) async fn ask<T: DeserializeOwned>(admin: SocketAddr, path: &str) -> Result<T, Failure> {
    let parsed = serde_json::from_str(&fetch(admin, path).await?);
    Ok(parsed.with_context(|| {
        format!("the server at {admin} is not a prismesh agent of a compatible version")
    })?)
}

pub(crate) async fn fetch(admin: SocketAddr, path: &str) -> Result<String, Failure> {
    let error = match timeout(ANSWER_TIMEOUT, exchange(admin, path)).await {
        Ok(Ok((StatusCode::OK, body))) => return Ok(body),
        Ok(Ok((code, body))) => {
            return Err(anyhow!("the agent at {admin} answered {code}: {}", body.trim()).into());
        }
        // Only a failed connect gives an `io::Error`. Other errors do not mean that the agent is
        // down: it resets requests when its admin port is flooded.
        Ok(Err(error)) if !error.is::<std::io::Error>() => {
            let doubt = "is this the agent's admin port (--admin)?";
            return Err(anyhow!("the request to {admin} failed: {error:#}; {doubt}").into());
        }
        Ok(Err(error)) => format!("cannot connect to the agent at {admin}: {error}"),
        Err(_) => format!(
            "the agent at {admin} did not answer within {} s",
            ANSWER_TIMEOUT.as_secs()
        ),
    };
    let files = [AGENT_FILE, OPERATOR_FILE, CHART_VOLUME];
    let remedy = if files.iter().any(|file| Path::new(file).exists()) {
        "Read its log, and restart it (`systemctl restart prismesh`, or replace its pod)"
    } else {
        "On a new node, run `prismesh enable`"
    };
    Err(anyhow!(
        "unprotected: {error}; is it running, and is this its admin port (--admin)? {remedy}"
    )
    .into())
}

async fn exchange(admin: SocketAddr, path: &str) -> anyhow::Result<(StatusCode, String)> {
    let stream = TokioIo::new(TcpStream::connect(admin).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let request = Request::get(path).header(HOST, admin.to_string());
    let answer = sender
        .send_request(request.body(Empty::<Bytes>::new())?)
        .await?;
    let code = answer.status();
    let body = Limited::new(answer.into_body(), MAX_ANSWER_BYTES)
        .collect()
        .await;
    let body = body.map_err(|error| anyhow!(error))?.to_bytes();
    Ok((code, String::from_utf8_lossy(&body).into_owned()))
}

#[cfg(test)]
pub(crate) mod testing {
    use crate::admin::{PeerStatus, Status};
    use crate::engine::event::Role;

    /// Test data: a live node with this name and role.
    pub(crate) fn peer(name: &str, role: Role) -> PeerStatus {
        PeerStatus {
            name: name.to_owned(),
            role,
            apiserver: None,
            address: "10.0.0.1:7447".parse().unwrap(),
            alive: true,
            endpoints: Vec::new(),
            version: "0.1.0".to_owned(),
            keys: Vec::new(),
            signing_keyring: false,
            connections: None,
            away_s: None,
            verdict: None,
            pause_generation: 0,
        }
    }

    /// The status of a worker that knows these nodes.
    pub(crate) fn status(peers: Vec<PeerStatus>) -> Status {
        Status {
            node: "me".to_owned(),
            role: Role::Worker,
            cluster: "c".to_owned(),
            cluster_size: 1,
            version: "0.1.0".to_owned(),
            listen: Vec::new(),
            admin: "127.0.0.1:7446".parse().unwrap(),
            gossip: None,
            seeds: Vec::new(),
            keys: Vec::new(),
            isolated: false,
            server_name: "kubernetes".to_owned(),
            started_s_ago: 1.0,
            upstreams: Vec::new(),
            peers,
            redirects: Vec::new(),
            pods: None,
            paused_s: None,
            pause_generation: 0,
            verdict: crate::protection::verdict::Verdict::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_port_that_speaks_no_http_is_doubted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap();
        let close = async { drop(listener.accept().await) };
        let (answer, ()) = tokio::join!(fetch(port, "/status"), close);
        let message = answer.unwrap_err().to_string();
        assert!(message.contains("--admin"), "{message}");
    }
}
