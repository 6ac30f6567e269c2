//! Client of a running agent's admin port.
//!
//! Any user can bind that port while the agent restarts. So the client sends a request only after the
//! kernel has shown who has accepted this very connection. Even then, the agent is less trusted than
//! root: an answer may make a command refuse, but is never written unchecked.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::admin::Status;
use crate::agent::runtime::runtime;
use crate::config::{Config, Settings, Sources};
use crate::report::output::{Failure, print_error};
use crate::report::user::{NOT_ENABLED, Setup, agent_users};
use crate::world::address::dialable;
use crate::world::real;
use crate::world::real::socket_table::peer_user;

/// An agent on this machine answers within milliseconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The part of that time in which the agent has to accept the connection.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum size of an answer: a few hundred bytes a node for a very large cluster.
const MAX_ANSWER_BYTES: usize = 64 * 1024 * 1024;

/// Options that select the agent.
#[derive(Debug, Args)]
pub(crate) struct AgentOptions {
    /// The agent's admin address [default: as configured, else 127.0.0.1:7446] [env:
    /// PRISMESH_ADMIN]
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<String>,

    /// The agent's configuration file [default: /var/lib/prismesh-root/agent.yaml, else
    /// /etc/prismesh/config.yaml] [env: PRISMESH_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Options of the commands that print a status.
#[derive(Debug, Args)]
pub(crate) struct StatusOptions {
    #[command(flatten)]
    pub(crate) agent: AgentOptions,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// No program listens on the admin port.
#[derive(Debug, thiserror::Error)]
#[error("{0}; is it running, and is this its admin port (--admin)?")]
pub(crate) struct NoAgent(std::io::Error);

#[derive(Debug, thiserror::Error)]
#[error("the agent at {0} did not answer within {seconds} s", seconds = ANSWER_TIMEOUT.as_secs())]
struct NoAnswer(SocketAddr);

/// An answer as JSON, with fields that this version does not know, and parsed.
pub(crate) struct ParsedResponse<T> {
    pub(crate) json: serde_json::Value,
    pub(crate) parsed: T,
}

pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> anyhow::Result<ParsedResponse<T>> {
    let json: serde_json::Value = serde_json::from_slice(body)?;
    let parsed = T::deserialize(&json)?;
    Ok(ParsedResponse { json, parsed })
}

impl StatusOptions {
    pub(crate) fn status(&self) -> Result<ParsedResponse<Status>, Failure> {
        self.get("/status")
    }

    pub(crate) fn get<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<ParsedResponse<T>, Failure> {
        // These commands only print, and may ask the agent of another machine.
        let client = AdminClient {
            checks_owner: false,
            ..self.agent.client()
        };
        runtime()?.block_on(async {
            match client.get(path).await {
                Err(Failure::Runtime(error))
                    if (error.is::<NoAgent>() || error.is::<NoAnswer>()) && self.agent.admin.is_none() =>
                {
                    let remedy = match Setup::of(&client.sources).await {
                        Setup::Missing => NOT_ENABLED,
                        Setup::DaemonSet(_) => "read the log of this node's pod of prismesh",
                        Setup::Own => "read its log, and restart it (`systemctl restart prismesh`, or replace its pod)",
                    };
                    Err(anyhow!("unprotected: {error}; {remedy}").into())
                }
                answer => answer,
            }
        })
    }
}

impl AgentOptions {
    pub(crate) fn client(&self) -> AdminClient {
        let flags = Settings {
            admin: self.admin.clone(),
            ..Settings::default()
        };
        AdminClient::new(Sources::from_process(self.config.clone(), flags))
    }
}

/// A client of the agent that these sources configure.
pub(crate) struct AdminClient {
    pub(crate) sources: Sources,
    checks_owner: bool,
}

impl AdminClient {
    pub(crate) fn new(sources: Sources) -> AdminClient {
        AdminClient {
            sources,
            checks_owner: true,
        }
    }

    pub(crate) async fn status(&self) -> Result<ParsedResponse<Status>, Failure> {
        self.get("/status").await
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<ParsedResponse<T>, Failure> {
        let request = Request::get(path)
            .body(Empty::new())
            .context("cannot build the request")?;
        let (admin, body) = self.send(request, "did not return its status").await?;
        Ok(parse(&body).with_context(|| {
            format!("the server at {admin} is not a prismesh agent of a compatible version")
        })?)
    }

    pub(crate) async fn metrics(&self) -> Result<String, Failure> {
        let request = Request::get("/metrics")
            .body(Empty::new())
            .context("cannot build the request")?;
        let (_, body) = self.send(request, "did not return its metrics").await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// As [`send_to`]. An agent keeps running after a mistake in its configuration file, so the
    /// address without that file is tried too.
    async fn send(
        &self,
        request: Request<Empty<Bytes>>,
        failed: &str,
    ) -> Result<(SocketAddr, Bytes), Failure> {
        static WARNING: Once = Once::new();
        let users = agent_users(&self.sources, Setup::of(&self.sources).await).await;
        let users = self.checks_owner.then_some(users);
        let error = match Config::admin_of(&self.sources, &real::Files).await {
            Err(error) if self.sources.file.as_ref().is_some_and(|file| file.exists()) => error,
            admin => return send_to(dialable(admin?), users, request, failed).await,
        };
        let admin = dialable(
            Config::admin_of(
                &Sources {
                    file: None,
                    ..self.sources.clone()
                },
                &real::Files,
            )
            .await?,
        );
        // Silence at a guessed address does not show that no agent runs.
        let Ok(answer) = send_to(admin, users, request, failed).await else {
            return Err(error.into());
        };
        WARNING.call_once(|| {
            print_error(&format!(
                "warning: using the agent at {admin}, in spite of {error}"
            ));
        });
        Ok(answer)
    }
}

/// Returns the address of the agent and the body of its answer. `failed` completes the sentence
/// "the agent at ADDRESS ..." for a status other than 200.
async fn send_to(
    admin: SocketAddr,
    users: Option<[u32; 3]>,
    request: Request<Empty<Bytes>>,
    failed: &str,
) -> Result<(SocketAddr, Bytes), Failure> {
    let (code, body) = match tokio::time::timeout(ANSWER_TIMEOUT, exchange(admin, users, request))
        .await
    {
        Ok(answer) => answer.with_context(|| format!("cannot connect to the agent at {admin}"))?,
        Err(_) => return Err(anyhow!(NoAnswer(admin)).into()),
    };
    if code != StatusCode::OK {
        let reason = String::from_utf8_lossy(&body);
        return Err(anyhow!("the agent at {admin} {failed} ({code}): {}", reason.trim()).into());
    }
    Ok((admin, body))
}

async fn exchange(
    admin: SocketAddr,
    users: Option<[u32; 3]>,
    mut request: Request<Empty<Bytes>>,
) -> anyhow::Result<(StatusCode, Bytes)> {
    let stream = TcpStream::connect(admin).await.map_err(NoAgent)?;
    if let Some(users) = users {
        let owner = owner_of_peer(&stream).await?;
        ensure!(
            users.contains(&owner),
            "the port belongs to user {owner}, which is not root, this user, or the owner of the agent's state \
             directory. Stop that program; if it is the agent, give its configuration with --config"
        );
    }
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let driver = tokio::spawn(connection);
    request
        .headers_mut()
        .insert(HOST, admin.to_string().parse()?);
    let answer = sender.send_request(request).await?;
    let code = answer.status();
    let body = Limited::new(answer.into_body(), MAX_ANSWER_BYTES)
        .collect()
        .await;
    driver.abort();
    Ok((code, body.map_err(|error| anyhow!(error))?.to_bytes()))
}

/// Waits until a process of this machine has accepted the connection, and returns its user.
async fn owner_of_peer(stream: &TcpStream) -> anyhow::Result<u32> {
    let deadline = Instant::now() + ACCEPT_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(user) = peer_user(stream.local_addr()?, stream.peer_addr()?) {
            return Ok(user);
        }
        sleep(Duration::from_millis(10)).await;
    }
    bail!(
        "no process of this machine has accepted the connection; this command needs a local agent"
    )
}

#[cfg(test)]
pub(crate) mod testing {
    use crate::admin::{PeerStatus, Status};
    use crate::engine::event::Role;

    /// A live node without further details.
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
            full_keyring: false,
            connections: None,
            away_s: None,
        }
    }

    /// The status of a worker that knows these nodes.
    pub(crate) fn status(peers: Vec<PeerStatus>) -> Status {
        Status {
            core: false,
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
            verdict: crate::engine::verdict::Verdict::default(),
        }
    }
}
