//! Client of a running agent's admin port.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;

use super::output::{Failure, print_error, printable};
use crate::admin::Status;
use crate::config::{Config, Layer, Origin, Setting, Sources};
use crate::world::address::dialable;
use crate::world::real;

/// An agent on this machine answers within milliseconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of an answer: a few hundred bytes a node for a very large cluster.
const MAX_ANSWER_BYTES: usize = 64 * 1024 * 1024;

/// Options that select the agent.
#[derive(Debug, Args)]
pub(super) struct AgentOptions {
    /// The agent's admin address [default: as configured, else 127.0.0.1:7446] [env:
    /// PRISMESH_ADMIN]
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<String>,

    /// The agent's configuration file [default: /etc/prismesh/config.yaml if it exists] [env:
    /// PRISMESH_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Options of the commands that print a status.
#[derive(Debug, Args)]
pub(super) struct StatusOptions {
    #[command(flatten)]
    pub(super) agent: AgentOptions,

    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

/// An answer as JSON, with fields that this version does not know, and parsed.
pub(super) struct ParsedResponse<T> {
    pub(super) json: serde_json::Value,
    pub(super) parsed: T,
}

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> anyhow::Result<ParsedResponse<T>> {
    let json: serde_json::Value = serde_json::from_slice(body)?;
    let parsed = T::deserialize(&json)?;
    Ok(ParsedResponse { json, parsed })
}

impl StatusOptions {
    pub(super) fn status(&self) -> Result<ParsedResponse<Status>, Failure> {
        runtime()?.block_on(self.agent.client().status())
    }
}

impl AgentOptions {
    pub(super) fn client(&self) -> AdminClient {
        let mut flags = Layer::default();
        if let Some(admin) = &self.admin {
            flags.set(
                Setting::Admin,
                &Origin::Flag(Setting::Admin),
                [admin.as_str()],
            );
        }
        AdminClient(Sources::from_process(self.config.clone(), flags))
    }
}

/// A client of the agent that these sources configure.
pub(super) struct AdminClient(pub(super) Sources);

impl AdminClient {
    pub(super) async fn status(&self) -> Result<ParsedResponse<Status>, Failure> {
        let request = Request::get("/status")
            .body(Full::default())
            .context("cannot build the request")?;
        let (admin, body) = self.send(request, "did not return its status").await?;
        Ok(parse(&body).with_context(|| {
            format!("the server at {admin} is not a prismesh agent of a compatible version")
        })?)
    }

    pub(super) async fn metrics(&self) -> Result<String, Failure> {
        let request = Request::get("/metrics")
            .body(Full::default())
            .context("cannot build the request")?;
        let (_, body) = self.send(request, "did not return its metrics").await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Hands the agent a signed item. `command` is `forget` or `drain`.
    pub(super) async fn post(&self, command: &str, item: &[u8]) -> Result<(), Failure> {
        let request =
            Request::post(format!("/{command}")).header(CONTENT_TYPE, "application/octet-stream");
        let request = request
            .body(Full::from(item.to_vec()))
            .context("cannot build the request")?;
        self.send(request, "rejected the request").await?;
        Ok(())
    }

    /// As [`send_to`]. An agent keeps running after a mistake in its configuration file, so the
    /// address without that file is tried too.
    async fn send(
        &self,
        request: Request<Full<Bytes>>,
        failed: &str,
    ) -> Result<(SocketAddr, Bytes), Failure> {
        static WARNING: Once = Once::new();
        let error = match Config::admin_of(&self.0, &real::Files).await {
            Err(error) if self.0.file.as_ref().is_some_and(|file| file.exists()) => error,
            admin => return send_to(dialable(admin?), request, failed).await,
        };
        let admin = dialable(
            Config::admin_of(
                &Sources {
                    file: None,
                    ..self.0.clone()
                },
                &real::Files,
            )
            .await?,
        );
        // Silence at a guessed address does not show that no agent runs.
        let Ok(answer) = send_to(admin, request, failed).await else {
            return Err(error.into());
        };
        WARNING.call_once(|| {
            print_error(&printable(&format!(
                "warning: using the agent at {admin}, in spite of {error}"
            )));
        });
        Ok(answer)
    }
}

/// Returns the address of the agent and the body of its answer. `failed` completes the sentence
/// "the agent at ADDRESS ..." for a status other than 200.
async fn send_to(
    admin: SocketAddr,
    request: Request<Full<Bytes>>,
    failed: &str,
) -> Result<(SocketAddr, Bytes), Failure> {
    let (code, body) = match tokio::time::timeout(ANSWER_TIMEOUT, exchange(admin, request)).await {
        Ok(answer) => answer.with_context(|| format!("cannot connect to the agent at {admin}"))?,
        Err(_) => {
            return Err(anyhow!(
                "the agent at {admin} did not answer within {} s",
                ANSWER_TIMEOUT.as_secs()
            )
            .into());
        }
    };
    if code != StatusCode::OK {
        let reason = printable(String::from_utf8_lossy(&body).trim());
        return Err(anyhow!("the agent at {admin} {failed} ({code}): {reason}").into());
    }
    Ok((admin, body))
}

async fn exchange(
    admin: SocketAddr,
    mut request: Request<Full<Bytes>>,
) -> anyhow::Result<(StatusCode, Bytes)> {
    let stream = TcpStream::connect(admin).await.map_err(|error| {
        anyhow!("{error}; is it running, and is this its admin port (--admin)?")
    })?;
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

/// A runtime with one thread, also for the agent: one thread forwards more than a node needs, and
/// waking a second thread costs CPU (docs/decisions/0010-data-path.md).
pub(super) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let build = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
    };
    // The first runtime loads the code from the disk, which would take too long for `BEATS`.
    drop(build());
    build()
        .inspect(|_| _ = *real::BEATS)
        .context("cannot start the runtime")
}

#[cfg(test)]
pub(super) mod testing {
    use crate::admin::status::UpstreamStatus;
    use crate::admin::{PeerStatus, Status};
    use crate::engine::Endpoint;
    use crate::engine::event::{AgentState, HealthState, Role};

    /// A live node without further details.
    pub(in crate::cli) fn peer(name: &str, role: Role) -> PeerStatus {
        PeerStatus {
            node: format!("id-{name}"),
            name: name.to_owned(),
            role,
            core: role == Role::ControlPlane,
            agent: AgentState::Running,
            apiserver: None,
            address: "10.0.0.1:7447".parse().unwrap(),
            alive: true,
            rtt_ms: None,
            last_heard_s: None,
            generation: 7,
            endpoints: Vec::new(),
            version: None,
            keys: Vec::new(),
            full_keyring: None,
            connections: None,
            away_s: None,
        }
    }

    /// An eligible endpoint without further details.
    pub(in crate::cli) fn upstream(endpoint: Endpoint, state: HealthState) -> UpstreamStatus {
        UpstreamStatus {
            endpoint,
            state,
            sources: Vec::new(),
            rtt_ms: None,
            cluster_connections: None,
            connections: 0,
            best: false,
            eligible: true,
            drained: false,
            readiness_unknown: false,
            reason: String::new(),
            unreachable: false,
            reasons: Vec::new(),
        }
    }

    /// The status of a worker that knows these nodes.
    pub(in crate::cli) fn status(peers: Vec<PeerStatus>) -> Status {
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
            drains: Vec::new(),
            notes: Vec::new(),
        }
    }
}
