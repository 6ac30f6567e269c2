//! Serves one client connection from accept to close.
//!
//! The session reads the ClientHello before it dials anything, so port scans never reach an
//! apiserver. A client that does not speak TLS is forwarded too.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, timeout_at};

use super::attempt::Attempt;
use super::clients::ConnectionPermit;
use super::dial::Dials;
use super::forward::{ConnectionStats, ForwardResult, PIPES, Pair};
use super::handover::{ClientConnection, Route, Side};
use super::observer::Observer;
use super::race::{ClientContext, Race, RaceOutcome};
use super::redials::{Admission, Turn};
use super::replay_buffer::ReplayBuffer;
use super::stats::RejectReason;
use super::{ProxyState, passthrough};
use crate::engine::Endpoint;
use crate::protection::redirect::CLIENT_WAIT_TIMEOUT;
use crate::world::Stream;

/// Time for a client to send a complete ClientHello, counted from accept. A client that does not
/// speak TLS is rejected unless an upstream answers it within this time.
pub(super) const CLIENT_HELLO_TIMEOUT: Duration = Duration::from_secs(10);

type Found = Result<Server, Hangup>;

enum Server {
    /// The apiserver or load balancer that was chosen for the client, and the upstreams that were
    /// available at that time.
    Upstream(Attempt, Vec<Endpoint>),
    /// The address that the client dialled, for a connection not meant for this cluster. Nothing
    /// has been written to the stream yet.
    Passthrough(Endpoint, Box<dyn Stream>),
}

/// What to do with a client connection for which no upstream was found.
enum Hangup {
    /// Close gracefully, with a FIN.
    Close,
    Reset,
    /// Pass the connection to the new agent process, because this one is restarting.
    Handover,
}

/// A client connection that has its upstream, so that only forwarding remains.
struct Established {
    route: Route,
    stats: Arc<ConnectionStats>,
    pair: Pair,
    turn: Option<Turn>,
}

/// Serves a connection until it ends, or until a restart passes it to the new agent process.
pub(super) async fn serve(
    shared: &Arc<ProxyState>,
    connection: Box<ClientConnection>,
    permit: &ConnectionPermit,
) {
    let mut reset_requested = pin!(permit.reset_requested().fuse());
    // Boxed, so that the large `establish` future is freed before forwarding, which can last for
    // days.
    let (stats, mut forwarding) =
        match Box::pin(establish(shared, *connection, permit, &mut reset_requested)).await {
            Some(established) => (
                established.stats.clone(),
                Box::pin(established.forward(shared, permit)),
            ),
            None => return,
        };
    tokio::select! {
        biased;
        () = &mut forwarding => {}
        reason = reset_requested => {
            shared.stats.count_rejection(reason);
            stats.request_reset(None);
            // `request_reset` only signals the `forwarding` future, which owns the sockets. Await
            // that future, so that it resets them.
            forwarding.await;
        }
    }
}

impl Established {
    fn new(shared: &ProxyState, pair: Pair, route: Route) -> Established {
        let mut stats = ConnectionStats::new(shared.clock);
        stats.is_http2 = route.is_http2;
        stats.available.clone_from(&route.available);
        stats.inherited_age = route.inherited_age;
        Established {
            route,
            stats: Arc::new(stats),
            pair,
            turn: None,
        }
    }

    async fn forward(mut self, shared: &ProxyState, permit: &ConnectionPermit) {
        let (endpoint, stats) = (self.route.endpoint, &self.stats);
        // Register the connection, so that it can be evicted or rebalanced. Skip
        // connections that are not meant for this cluster.
        let _listed =
            (!self.route.is_passthrough).then(|| permit.forwarding(endpoint, stats.clone()));
        let mut observer = Observer::new(shared, &self.route, stats, self.turn.take());
        let result = tokio::select! {
            // Poll `forward` first, so that a pending reset is carried out before an agent restart
            // pauses the connection.
            biased;
            result = self.pair.forward(&PIPES, stats, |cx, client, end| {
                observer.look(cx, client, stats, end);
            }) => Some(result),
            () = shared.clients.handover.cancelled() => None,
        };
        match (result, stats.reset_reason()) {
            (Some(ForwardResult::Abandoned), _) => {
                shared.stats.count_rejection(RejectReason::Abandoned);
            }
            (Some(ForwardResult::Reset), Some(Some(reason))) => {
                shared.count_upstream(endpoint, |counts| {
                    *counts.resets.entry(reason).or_default() += 1;
                });
            }
            (Some(_), _) => {}
            (None, _) => {
                let [client, upstream] = self.pair.pause();
                self.route.inherited_age = stats.age();
                let upstream = Some((upstream, self.route));
                shared
                    .paused
                    .lock()
                    .push(ClientConnection { client, upstream });
            }
        }
    }
}

/// Finds an upstream, unless the connection was inherited with one from the previous agent process.
/// Returns [`None`] if the connection ends, or the agent restarts, before an upstream answers.
async fn establish(
    shared: &Arc<ProxyState>,
    ClientConnection { client, upstream }: ClientConnection,
    permit: &ConnectionPermit,
    reset_requested: &mut (impl Future<Output = RejectReason> + Unpin),
) -> Option<Established> {
    if let Some((upstream, route)) = upstream {
        if route.is_passthrough {
            // Ignore the result: a connection inherited from the previous agent process is kept
            // even if it exceeds the limit on passthrough connections.
            permit.mark_passthrough();
        }
        return Some(Established::new(shared, Pair::new(client, upstream), route));
    }
    let (mut buffer, mut client) = (ReplayBuffer::new(client.unsent), client.stream);
    let mut turn = None;
    let found = tokio::select! {
        biased;
        reason = reset_requested => reject(shared, reason),
        found = find_upstream(shared, &mut client, &mut buffer, permit, &mut turn) => found,
    };
    let (winner, available) = match found {
        Ok(Server::Upstream(winner, available)) => (winner, available),
        Ok(Server::Passthrough(endpoint, server)) => {
            let client = Side::new(client, buffer.bytes_from(0).to_vec());
            let pair = Pair::new(client, Side::new(server, Vec::new()));
            let route = Route {
                endpoint,
                is_http2: false,
                hello_bytes: None,
                is_passthrough: true,
                available: None,
                inherited_age: Duration::ZERO,
            };
            return Some(Established::new(shared, pair, route));
        }
        Err(Hangup::Close) => return None,
        Err(Hangup::Reset) => {
            client.reset_on_drop();
            return None;
        }
        Err(Hangup::Handover) => {
            let connection = ClientConnection::of_client(client, buffer.bytes_from(0).to_vec());
            shared.paused.lock().push(connection);
            return None;
        }
    };
    permit.protect();
    let client = Side::new(client, buffer.bytes_from(winner.forwarded).to_vec());
    let upstream = Side::new(winner.stream, winner.answer.unwrap_or_default());
    let route = Route {
        endpoint: winner.candidate.endpoint,
        is_http2: buffer.offers_http2(),
        hello_bytes: Some(buffer.received()),
        is_passthrough: false,
        available: Some(available),
        inherited_age: Duration::ZERO,
    };
    let answered = upstream.unsent.len();
    let mut established = Established::new(shared, Pair::new(client, upstream), route);
    established.turn = turn;
    established.stats.count_to_client(answered);
    established.stats.count_to_upstream(winner.forwarded);
    Some(established)
}

/// Reads the ClientHello, and tries upstreams until one answers. If the connection is not meant for
/// this cluster, dials its original destination instead.
async fn find_upstream(
    shared: &Arc<ProxyState>,
    client: &mut Box<dyn Stream>,
    buffer: &mut ReplayBuffer,
    permit: &ConnectionPermit,
    turn: &mut Option<Turn>,
) -> Found {
    // Read the original destination right away, because a conntrack flush can erase it.
    let destination = passthrough::destination(shared, &**client);
    let hello_deadline = permit.accepted_at + CLIENT_HELLO_TIMEOUT;
    while buffer.is_partial_hello() {
        let read = timeout_at(hello_deadline, buffer.read_more(client));
        match shared.clients.handover.run_until_cancelled(read).await {
            Some(Ok(Ok(true))) => {}
            Some(Ok(_)) => return Err(Hangup::Close),
            Some(Err(_)) => return reject(shared, RejectReason::Silent),
            None => return Err(Hangup::Handover),
        }
    }
    if let Some(destination) = destination {
        let dial = passthrough::dial(shared, &**client, destination, buffer.addressee(), permit);
        match shared.clients.handover.run_until_cancelled(dial).await {
            Some(Ok(None)) => {}
            Some(Ok(Some(server))) => return Ok(Server::Passthrough(destination, server)),
            Some(Err(reason)) => return reject(shared, reason),
            None => return Err(Hangup::Handover),
        }
    }
    shared.replay_budget.refill();
    let has_hello = buffer.has_complete_hello();
    let wait_deadline = Instant::now() + CLIENT_WAIT_TIMEOUT;
    let mut context = ClientContext {
        client,
        buffer,
        replays: 0,
        available: Vec::new(),
        wait_deadline,
    };
    if has_hello {
        permit.protect();
        *turn = wait_for_turn(shared, &mut context).await?;
    }
    let race = race_and_wait(shared, context);
    if has_hello {
        return race.await;
    }
    // The client does not speak TLS. Until an upstream answers, treat it like a client that has
    // sent nothing: `hello_deadline` still applies, and the proxy may reset it to make room for
    // another. Otherwise one byte would be enough to hold a connection slot.
    timeout_at(hello_deadline, race)
        .await
        .unwrap_or_else(|_| reject(shared, RejectReason::Silent))
}

/// Tries upstreams until one answers. Whenever all have failed, queues the client for a retry.
async fn race_and_wait(shared: &Arc<ProxyState>, mut context: ClientContext<'_>) -> Found {
    let (mut slot, mut dials) = (None, Dials::new(&*shared.net));
    loop {
        // Queued clients are woken periodically to try again. Read the number of wake-ups before
        // dialling, so that `slot.wait` does not miss one that happens during the dials.
        let releases = shared.wait_queue.releases();
        match Race::new(shared, &mut context, &mut dials).run().await {
            RaceOutcome::Won(winner) => return Ok(Server::Upstream(winner, context.available)),
            RaceOutcome::ClientClosed | RaceOutcome::UpstreamClosed => return Err(Hangup::Close),
            RaceOutcome::UpstreamReset => return Err(Hangup::Reset),
            RaceOutcome::Handover => return Err(Hangup::Handover),
            RaceOutcome::NoUpstreamLeft => {}
        }
        // Keep the queue slot across retries, so that a full queue never rejects a client that has
        // already waited.
        if slot.is_none() {
            slot = shared.wait_queue.reserve();
        }
        let Some(slot) = &slot else {
            return reject(shared, RejectReason::QueueFull);
        };
        shared.stats.count(|counts| counts.client_waits += 1);
        let deadline = context.wait_deadline;
        tokio::select! {
            biased;
            () = shared.clients.handover.cancelled() => return Err(Hangup::Handover),
            () = closed_by_client(&mut context) => return Err(Hangup::Close),
            () = tokio::time::sleep_until(deadline) => return reject(shared, RejectReason::QueueTimeout),
            () = poll_fn(|cx| dials.poll_late(cx)) => {}
            () = slot.wait(releases) => {}
        }
    }
}

/// Holds back a dial whose client has just lost a connection, and has enough handshakes under way.
async fn wait_for_turn(
    shared: &ProxyState,
    context: &mut ClientContext<'_>,
) -> Result<Option<Turn>, Hangup> {
    let (buffer, origin) = (&context.buffer, || context.client.origin());
    if !(buffer.is_exactly_one_hello() && buffer.offers_http2()) {
        return Ok(None);
    }
    let mut turn = match shared.redials.arrive(buffer.received(), origin) {
        Some(turn) if turn.must_wait() => turn,
        other => return Ok(other),
    };
    shared.stats.count(|counts| counts.handshake_waits += 1);
    let admission = tokio::select! {
        biased;
        // A handover frees all turns, so it must come first, or each waiting client would dial.
        () = shared.clients.handover.cancelled() => return Err(Hangup::Handover),
        admission = turn.wait() => admission,
        () = closed_by_client(context) => return Err(Hangup::Close),
    };
    if admission == Admission::Reset {
        shared.stats.count(|counts| counts.handshakes_spared += 1);
        return Err(Hangup::Reset);
    }
    Ok(Some(turn))
}

/// Completes when a waiting client closes its connection. Keeps what the client sends meanwhile.
async fn closed_by_client(context: &mut ClientContext<'_>) {
    if context.buffer.is_eof {
        return;
    }
    while let Ok(true) = context.buffer.read_more(context.client).await {}
}

fn reject<T>(shared: &ProxyState, reason: RejectReason) -> Result<T, Hangup> {
    shared.stats.count_rejection(reason);
    Err(if reason == RejectReason::Silent {
        Hangup::Close
    } else {
        Hangup::Reset
    })
}
