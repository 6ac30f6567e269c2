//! A pair of equal clients. One connects through prismesh, and the certificate that it receives
//! shows which apiserver prismesh chose. The other one uses a direct connection to the same
//! apiserver. The choice is not known in advance, so direct connections to all apiservers are
//! started at the same moment, and those to the others are dropped.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::client::{Client, Connection};
use lab::netns::Namespace;
use lab::status::admin_page;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::exchange::{self, SMALL_RECEIVE_BUFFER};
use super::exemption::exemption;
use super::faults::OutageLog;
use super::trial::{ApiserverKind, ClientKind, Pair};
use super::vip::HOLDER;

/// client-go gives up a connection or a TLS handshake after this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const NO_END: &str = "it did not end";

/// What a pair has to know about its trial.
#[derive(Clone)]
pub(crate) struct TrialContext {
    pub(crate) apiservers: ApiserverKind,
    pub(crate) began: Instant,
    /// The time after `began` at which a client that is still running counts as failed.
    pub(crate) deadline: Duration,
    pub(crate) proxied: Client,
    /// A client for each apiserver.
    pub(crate) direct: Vec<Client>,
    /// The certificate of each apiserver.
    pub(crate) certificates: Vec<rustls::pki_types::CertificateDer<'static>>,
    pub(crate) admin: SocketAddr,
    pub(crate) node: Arc<Namespace>,
    pub(crate) outages: OutageLog,
}

/// How a client ended.
#[derive(Clone, Debug)]
pub(crate) struct ClientResult {
    /// The client's own address, if it was connected.
    pub(crate) local: Option<SocketAddr>,
    /// When the client ended, after the start of the trial.
    pub(crate) at: Duration,
    pub(crate) result: Result<String, String>,
}

impl ClientResult {
    pub(crate) fn hangs(&self) -> bool {
        self.result.as_ref().is_err_and(|error| error == NO_END)
    }
}

/// How both clients of a pair ended.
#[derive(Clone, Debug)]
pub(crate) struct PairResult {
    pub(crate) pair: Pair,
    /// When both started to connect.
    pub(crate) connected: Duration,
    pub(crate) proxied: ClientResult,
    /// The local port of the `proxied` client. It is known even if the TLS handshake failed.
    pub(crate) port: u16,
    /// Whether the client of prismesh was redirected to the agent; [`None`] if its connection ended
    /// too early to tell.
    pub(crate) was_redirected: Option<bool>,
    /// The connection of the client of prismesh was refused, and so was a direct connection to the
    /// VIP's holder right afterwards.
    pub(crate) found_port_closed: bool,
    /// The results of the direct clients, each with the index of its apiserver: only the apiserver
    /// that prismesh chose, or all apiservers if it chose none.
    pub(crate) direct: Vec<(usize, ClientResult)>,
    /// The node's sockets, and the agent's status and metrics, just after the client of prismesh
    /// failed.
    pub(crate) diagnostics: Option<String>,
}

/// Runs both clients to their end.
pub(crate) async fn run(pair: Pair, context: TrialContext) -> PairResult {
    sleep_until(context.began + pair.start).await;
    let connected = context.began.elapsed();
    let connecting: Vec<JoinHandle<Result<Connection>>> = context
        .direct
        .clone()
        .into_iter()
        .map(|client| tokio::spawn(async move { connect(client, pair.kind, &mut 0).await }))
        .collect();
    let mut port = 0;
    let proxied = match connect(context.proxied.clone(), pair.kind, &mut port).await {
        Ok(connection) => connection,
        Err(error) => {
            return without_connection(pair, &context, connected, port, &error, connecting).await;
        }
    };
    let Some(chosen) = context.apiserver_of(&proxied) else {
        let error = anyhow::anyhow!("the certificate belongs to none of the apiservers");
        return without_connection(pair, &context, connected, port, &error, connecting).await;
    };
    let was_redirected = context.agent_has_client(port).await;
    let mut direct = None;
    for (index, task) in connecting.into_iter().enumerate() {
        if index == chosen {
            direct = Some(task);
        } else {
            task.abort();
        }
    }
    let direct = match direct {
        Some(task) => join(task).await,
        None => Err(anyhow::anyhow!("there is no such apiserver")),
    };
    let proxied = async {
        let result = context.exchange(pair, Ok(proxied)).await;
        let is_exempt = || {
            exemption(
                &context.outages.outages(),
                pair.kind,
                chosen,
                connected,
                result.at,
            )
            .is_some()
        };
        let diagnostics = if result.result.is_err() && !is_exempt() {
            Some(context.diagnostics(port).await)
        } else {
            None
        };
        (result, diagnostics)
    };
    let ((proxied, diagnostics), direct) = tokio::join!(proxied, context.exchange(pair, direct));
    PairResult {
        pair,
        connected,
        proxied,
        port,
        was_redirected,
        found_port_closed: false,
        direct: vec![(chosen, direct)],
        diagnostics,
    }
}

/// The client of prismesh was not connected. It is compared with the direct connections to all
/// apiservers.
async fn without_connection(
    pair: Pair,
    context: &TrialContext,
    connected: Duration,
    port: u16,
    error: &anyhow::Error,
    connecting: Vec<JoinHandle<Result<Connection>>>,
) -> PairResult {
    let proxied = context.failure(None, error);
    let found_port_closed = is_refusal(error)
        && connect(context.direct[HOLDER].clone(), pair.kind, &mut 0)
            .await
            .is_err_and(|error| is_refusal(&error));
    let mut direct = Vec::new();
    for (index, task) in connecting.into_iter().enumerate() {
        let connection = join(task).await;
        let at = context.began.elapsed();
        let result = connection
            .map(|_| "connected".to_owned())
            .map_err(|error| format!("{error:#}"));
        direct.push((
            index,
            ClientResult {
                local: None,
                at,
                result,
            },
        ));
    }
    PairResult {
        pair,
        connected,
        proxied,
        port,
        was_redirected: None,
        found_port_closed,
        direct,
        diagnostics: Some(context.diagnostics(port).await),
    }
}

fn is_refusal(error: &anyhow::Error) -> bool {
    let cause = error.root_cause().downcast_ref::<io::Error>();
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
}

async fn join(task: JoinHandle<Result<Connection>>) -> Result<Connection> {
    task.await.context("the client panicked")?
}

/// Sets `port` to the port that the kernel has chosen.
async fn connect(mut client: Client, kind: ClientKind, port: &mut u16) -> Result<Connection> {
    if kind == ClientKind::Http2Pings {
        client = client.offering_http2();
    }
    client.receive_buffer = (kind == ClientKind::SlowList).then_some(SMALL_RECEIVE_BUFFER);
    let socket = client.socket()?;
    let copy = TcpStream::from(socket.as_fd().try_clone_to_owned()?);
    let connection = timeout(CONNECT_TIMEOUT, client.connect_socket(socket)).await;
    *port = copy.local_addr()?.port();
    connection.with_context(|| format!("no handshake within {CONNECT_TIMEOUT:?}"))?
}

impl TrialContext {
    async fn agent_has_client(&self, port: u16) -> Option<bool> {
        let address = self.proxied.addr;
        let list = format!(
            "exec ss -4tnH '( src 127.0.0.1 dport = {port} ) or ( dst {address} sport = {port} )'"
        );
        let sockets = self.node.shell(&list).await.ok()?;
        if sockets.contains("127.0.0.1") {
            return Some(true);
        }
        sockets.contains("ESTAB").then_some(false)
    }

    fn apiserver_of(&self, connection: &Connection) -> Option<usize> {
        let presented = connection.get_ref().1.peer_certificates()?.first()?;
        self.certificates
            .iter()
            .position(|certificate| certificate == presented)
    }

    async fn exchange(&self, pair: Pair, connection: Result<Connection>) -> ClientResult {
        let connection = match connection {
            Ok(connection) => connection,
            Err(error) => return self.failure(None, &error),
        };
        let local = connection.get_ref().0.get_ref().local_addr().ok();
        let exchange = exchange::run(pair.kind, self.apiservers, connection, pair.duration);
        let result = timeout_at(self.began + self.deadline, exchange).await;
        match result.unwrap_or_else(|_| Err(anyhow::anyhow!(NO_END))) {
            Ok(result) => ClientResult {
                local,
                at: self.began.elapsed(),
                result: Ok(result),
            },
            Err(error) => self.failure(local, &error),
        }
    }

    fn failure(&self, local: Option<SocketAddr>, error: &anyhow::Error) -> ClientResult {
        ClientResult {
            local,
            at: self.began.elapsed(),
            result: Err(format!("{error:#}")),
        }
    }

    /// The kernel's view of a client's connection, and the agent's status.
    async fn diagnostics(&self, port: u16) -> String {
        let list = format!(
            "date -u +%T.%N; ss -tinoH sport = {port} or dport = {port}; conntrack -L | grep ={port} || true"
        );
        let sockets = self
            .node
            .shell(&list)
            .await
            .unwrap_or_else(|error| format!("{error:#}"));
        let status = admin_page(self.admin, "/status")
            .await
            .unwrap_or_else(|error| format!("{error:#}"));
        let metrics = admin_page(self.admin, "/metrics")
            .await
            .unwrap_or_else(|error| format!("{error:#}"));
        let resets: Vec<&str> = metrics
            .lines()
            .filter(|line| line.starts_with("prismesh_upstream_resets_total"))
            .collect();
        format!("{sockets}\nresets: {}\nstatus: {status}", resets.join(", "))
    }
}
