//! The agent's end of the Unix socket that the root service and privileged commands connect to.
//!
//! A command requests the status or a pause, and gets one response. The root service stays connected, and each
//! side sends a report on connecting and after each change. Reports carry the full state, so
//! reconnecting is enough to resynchronise after either side restarts. On a control-plane node, the root
//! service also sends a sample of the apiserver's CPU each second.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::warn;

use crate::admin::Backend as _;
use crate::agent::reporting::root_problems::{RootReport, has_root_service};
use crate::agent::shared::SharedState;
use crate::config::HostPort;
use crate::engine::event::{CpuSample, PodOrders};
use crate::gossip::ActionKind;
use crate::protection::verdict::{Finding, Level};
use crate::world::real::{Link, uptime};
use crate::world::{ANSWER_TIMEOUT, Store as _};

const MAX_CONNECTIONS: usize = 16;
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The pause before the agent tries again to create its socket. A reload ends it early.
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Keeps the agent from spinning while it lacks a file descriptor for a new connection.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(100);
/// How often an unused socket is created anew. This bounds how long a deleted socket file cuts off
/// the root service.
const SOCKET_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// How often orders for pods are repeated. Keep this well below the 3 s after which the root
/// service discards them.
const ORDER_REPEAT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    Status,
    Report(Box<RootReport>),
    CpuSample(CpuSample),
    /// Zero seconds end a pause. The answer is a `Result` with the order's generation, or the reason for a refusal.
    Pause {
        seconds: u32,
    },
}

/// The agent's message to the root service, which treats it as untrusted input.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AgentReport {
    /// The machine's [`uptime`] when this report was sent, so that the root service can detect a
    /// stale report.
    pub(crate) sent: Option<Duration>,
    pub(crate) orders: PodOrders,
    /// An apiserver has answered its last probe with 401 or 403.
    pub(crate) is_probe_refused: bool,
    /// The [`uptime`] until which no working connection may be reset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) paused_until: Option<Duration>,
}

/// Listens on the Unix socket if the node has a root service, or can order a pause. While not listening,
/// tries again periodically and after each configuration reload.
pub(super) async fn run(
    shared: Arc<SharedState>,
    orders: watch::Receiver<PodOrders>,
    mut reloads: watch::Receiver<Vec<HostPort>>,
) -> ! {
    let mut connections = JoinSet::new();
    loop {
        let config = shared.config.load_full();
        if has_root_service(&config) || config.is_control_plane() && config.gossip.is_some() {
            let Err(error) = listen(&shared, &orders, &mut connections).await;
            let (level, caller) = match has_root_service(&config) {
                true => (Level::Degraded, "the root service"),
                false => (Level::Protected, "`prismesh pause`"),
            };
            let path = Link::path(&config.state_dir);
            let reason = format!("cannot listen for {caller} at {}: {error}", path.display());
            let problem = Finding::new(level, &reason, "check the disk and the directory's owner");
            if shared
                .conditions
                .lock()
                .socket_problem
                .replace(problem)
                .is_none()
            {
                warn!("{reason}");
            }
        }
        let retry = shared.world.clock.next_tick(LISTEN_RETRY_DELAY);
        let _ = timeout_at(retry, reloads.changed()).await;
    }
}

async fn listen(
    shared: &Arc<SharedState>,
    orders: &watch::Receiver<PodOrders>,
    connections: &mut JoinSet<io::Result<()>>,
) -> io::Result<!> {
    let state_dir = shared.config.load().state_dir.clone();
    let users = [0, rustix::process::geteuid().as_raw()];
    let mut listener = Link::listen(&state_dir).await?;
    shared.conditions.lock().socket_problem = None;
    loop {
        let renewal = Instant::now() + SOCKET_RENEWAL_INTERVAL;
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                // Keep the listener, because a new one may be impossible to create.
                let Ok((stream, _)) = accepted else {
                    sleep(ACCEPT_ERROR_PAUSE).await;
                    continue;
                };
                if let Ok(link) = Link::new(stream, &users, MAX_REQUEST_BYTES) {
                    connections.spawn(serve(link, shared.clone(), orders.clone()));
                }
                yield_now().await;
            }
            Some(_) = connections.join_next() => {}
            // Recreate the socket while nothing is connected, in case its file was deleted.
            () = sleep_until(renewal), if connections.is_empty() => match Link::listen(&state_dir).await {
                Ok(renewed) => listener = renewed,
                // The old socket works as long as its file exists, also on a read-only disk.
                Err(error) => {
                    let file = shared.store.access(&Link::path(&state_dir)).await;
                    if file.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                        return Err(error);
                    }
                }
            },
        }
    }
}

async fn serve(
    mut link: Link,
    shared: Arc<SharedState>,
    orders: watch::Receiver<PodOrders>,
) -> io::Result<()> {
    let report = match timeout(ANSWER_TIMEOUT, link.receive()).await?? {
        Request::Report(report) => report,
        Request::Pause { seconds } => return link.send(&shared.pause_for(seconds)).await,
        _ => {
            return link
                .send(&shared.status().await.map_err(io::Error::other)?)
                .await;
        }
    };
    shared.conditions.lock().root_links += 1;
    store(&shared, *report);
    let Err(error) = exchange_reports(link, &shared, orders).await;
    // The root service has disconnected. Keep its last report, because the firewall rules that it
    // loaded stay in effect.
    shared.conditions.lock().root_links -= 1;
    shared.verdict_wanted.notify_one();
    Err(error)
}

async fn exchange_reports(
    mut link: Link,
    shared: &SharedState,
    mut orders: watch::Receiver<PodOrders>,
) -> io::Result<!> {
    let add_cpu_sample = shared.cpu_sink();
    let mut refusals = shared.is_probe_refused.subscribe();
    let mut pause = shared.pause.subscribe();
    loop {
        let paused_for = pause.borrow_and_update().left(Instant::now());
        let own = AgentReport {
            sent: uptime(),
            orders: orders.borrow_and_update().clone(),
            is_probe_refused: *refusals.borrow_and_update(),
            paused_until: paused_for.and_then(|left| Some(uptime()? + left)),
        };
        link.send(&own).await?;
        let repetition = Instant::now() + ORDER_REPEAT_INTERVAL;
        loop {
            // While pods must avoid an apiserver, resend `own` periodically. Otherwise the root
            // service assumes that the agent has frozen, and stops diverting pods from that
            // apiserver.
            let has_orders =
                !own.orders.avoided.is_empty() && shared.config.load().steer_pods.is_some();
            tokio::select! {
                request = link.receive() => match request? {
                    Request::Report(report) => store(shared, *report),
                    Request::CpuSample(sample) => add_cpu_sample(sample),
                    Request::Status | Request::Pause { .. } => return Err(io::ErrorKind::InvalidData.into()),
                },
                Ok(()) = orders.changed() => break,
                Ok(()) = refusals.changed() => break,
                Ok(()) = pause.changed() => break,
                () = sleep_until(repetition), if has_orders => break,
            }
        }
    }
}

fn store(shared: &SharedState, report: RootReport) {
    let resets = report.resets();
    let before = std::mem::replace(&mut shared.conditions.lock().root, report);
    shared.verdict_wanted.notify_one();
    // The first report counts what an earlier agent has recorded.
    let Some(gossip) = shared
        .gossip
        .get()
        .filter(|_| before != RootReport::default())
    else {
        return;
    };
    let kinds = [
        Some(ActionKind::ResetBypassing),
        Some(ActionKind::ResetLost),
        None,
    ];
    for (place, kind) in kinds.into_iter().enumerate() {
        let count = resets[place].saturating_sub(before.resets()[place]);
        match (u32::try_from(count).unwrap_or(u32::MAX), kind) {
            (0, _) => {}
            (count, Some(kind)) => gossip.record(kind.into(), count),
            (count, None) => gossip.record_in_pods(count),
        }
    }
}
