//! One client, from its accepted connection to its end.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout_at};

use super::ProxyState;
use super::attempt::Attempt;
use super::clients::{ConnectionPermit, ForwardingGuard};
use super::dial::Dials;
use super::forward::{ConnectionStats, ForwardResult, forward};
use super::loop_guard::LoopEntry;
use super::race::{ClientContext, Race, RaceOutcome};
use super::replay_buffer::ReplayBuffer;
use super::stats::RejectReason;
use crate::engine::event::ResetReason;
use crate::engine::{Endpoint, policy};
use crate::world::{BoxFuture, Stream};

/// The upstream that has won, and the bytes that the client has sent so far.
type Found = Result<(Attempt, ReplayBuffer), Hangup>;

/// How the connection of a client without an upstream ends.
enum Hangup {
    /// With a FIN.
    Close,
    Reset,
}

/// A connection whose bytes are only forwarded from now on.
struct Established<'p> {
    endpoint: Endpoint,
    stats: Arc<ConnectionStats>,
    forwarding: BoxFuture<'static, ForwardResult>,
    _listed: ForwardingGuard<'p>,
}

pub(super) async fn serve(
    shared: &Arc<ProxyState>,
    client: Box<dyn Stream>,
    permit: &ConnectionPermit,
) {
    let mut reset_requested = pin!(permit.reset_requested().fuse());
    // Boxed, so that the memory of the search is freed before forwarding, which can last for days.
    let Some(mut connection) =
        Box::pin(establish(shared, client, permit, &mut reset_requested)).await
    else {
        return;
    };
    tokio::select! {
        biased;
        result = &mut connection.forwarding => {
            if result == ForwardResult::Abandoned {
                shared.stats.count_rejection(RejectReason::Abandoned);
            }
            if let (ForwardResult::Reset, Some(Some(reason))) = (result, connection.stats.reset_reason()) {
                shared.count_upstream(connection.endpoint, |counts| *counts.resets.entry(reason).or_default() += 1);
            }
        }
        reason = reset_requested => {
            shared.stats.count_rejection(reason);
            connection.stats.request_reset(None);
            // `forward` owns the sockets, and must run once more to reset them.
            connection.forwarding.await;
        }
    }
}

/// Finds an upstream, and passes on what was buffered until then. [`None`] if the client's
/// connection has ended before an upstream answered.
async fn establish<'p>(
    shared: &Arc<ProxyState>,
    mut client: Box<dyn Stream>,
    permit: &'p ConnectionPermit,
    reset_requested: &mut (impl Future<Output = RejectReason> + Unpin),
) -> Option<Established<'p>> {
    let found = tokio::select! {
        biased;
        reason = &mut *reset_requested => reject(shared, reason),
        found = find_upstream(shared, &mut client, permit) => found,
    };
    let (
        Attempt {
            candidate,
            mut stream,
            answer,
            forwarded,
            ..
        },
        buffer,
    ) = match found {
        Ok(found) => found,
        Err(Hangup::Close) => return None,
        Err(Hangup::Reset) => {
            client.reset_on_drop();
            return None;
        }
    };
    let (endpoint, first_bytes) = (candidate.endpoint, answer.unwrap_or_default());
    permit.protect();
    let mut stats = ConnectionStats::new(shared.clock);
    stats.is_http2 = buffer.offers_http2();
    let stats = Arc::new(stats);
    let listed = permit.forwarding(endpoint, stats.clone());
    if shared.is_distrusted(endpoint) {
        stats.request_reset(Some(ResetReason::TrustWithdrawn));
    }
    // Each branch falls through to `forward`, which carries out a requested reset.
    tokio::select! {
        biased;
        () = stats.reset_requested() => {}
        sent = send_buffered(&mut client, &mut stream, &stats, &first_bytes, (&buffer, forwarded)) => if sent.is_err() {
            stats.request_reset(None);
        },
        reason = reset_requested => {
            shared.stats.count_rejection(reason);
            stats.request_reset(None);
        }
    }
    Some(Established {
        endpoint,
        forwarding: Box::pin(forward(client, stream, stats.clone())),
        stats,
        _listed: listed,
    })
}

/// Reads the ClientHello and races until an upstream answers.
async fn find_upstream(
    shared: &Arc<ProxyState>,
    client: &mut Box<dyn Stream>,
    permit: &ConnectionPermit,
) -> Found {
    let hello_deadline = permit.accepted_at + policy::CLIENT_HELLO_TIMEOUT;
    let mut buffer = ReplayBuffer::default();
    while buffer.is_partial_hello() {
        match timeout_at(hello_deadline, buffer.read_more(client)).await {
            Ok(Ok(true)) => {}
            Ok(_) => return Err(Hangup::Close),
            Err(_) => return reject(shared, RejectReason::Silent),
        }
    }
    shared.replay_budget.refill();
    let has_hello = buffer.has_complete_hello();
    let wait_deadline = Instant::now() + policy::CLIENT_WAIT_TIMEOUT;
    let race = race_and_wait(
        shared,
        ClientContext {
            client,
            buffer,
            replays: 0,
            wait_deadline,
            loop_entry: None,
        },
    );
    if has_hello {
        permit.protect();
        return race.await;
    }
    // A single stray byte looks like a protocol other than TLS. Such a client therefore counts as
    // silent, and can be evicted, until an upstream answers.
    timeout_at(hello_deadline, race)
        .await
        .unwrap_or_else(|_| reject(shared, RejectReason::Silent))
}

/// Races until an upstream answers. After each failed race the client waits in the queue.
async fn race_and_wait(shared: &Arc<ProxyState>, mut context: ClientContext<'_>) -> Found {
    let (mut slot, mut dials) = (None, Dials::new(&*shared.net));
    loop {
        // Read before the race, so that a release during the race is not missed.
        let releases = shared.wait_queue.releases();
        context.loop_entry = enter_loop_guard(shared, &mut context).await?;
        match Race::new(shared, &mut context, &mut dials).run().await {
            RaceOutcome::Won(winner) => return Ok((winner, context.buffer)),
            RaceOutcome::ClientClosed | RaceOutcome::UpstreamClosed => return Err(Hangup::Close),
            RaceOutcome::UpstreamReset => return Err(Hangup::Reset),
            RaceOutcome::NoUpstreamLeft => {}
        }
        context.loop_entry = None;
        // The client keeps its slot over all races, so that a full queue never rejects a client
        // that has already waited.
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
            () = closed_by_client(&mut context) => return Err(Hangup::Close),
            () = tokio::time::sleep_until(deadline) => return reject(shared, RejectReason::QueueTimeout),
            () = poll_fn(|cx| dials.poll_late(cx)) => {}
            () = slot.wait(releases) => {}
        }
    }
}

/// Registers the client's ClientHello with the loop guard, and waits until the race may start.
/// [`None`] for a client without a ClientHello.
async fn enter_loop_guard(
    shared: &Arc<ProxyState>,
    context: &mut ClientContext<'_>,
) -> Result<Option<LoopEntry>, Hangup> {
    if !context.buffer.has_complete_hello() {
        return Ok(None);
    }
    let (mut entry, is_loop) = shared.loop_guard.enter(context.buffer.complete_hello());
    if is_loop {
        shared.loop_guard.warn_once();
        shared.stats.count(|counts| counts.looped_connections += 1);
    }
    let deadline = context.wait_deadline;
    tokio::select! {
        biased;
        () = entry.acquire() => Ok(Some(entry)),
        () = closed_by_client(context) => Err(Hangup::Close),
        () = tokio::time::sleep_until(deadline) => reject(shared, RejectReason::QueueTimeout),
    }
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

/// Sends the upstream's first bytes to the client, and the rest of the client's bytes to the
/// upstream.
async fn send_buffered(
    client: &mut Box<dyn Stream>,
    upstream: &mut Box<dyn Stream>,
    stats: &ConnectionStats,
    first_bytes: &[u8],
    (buffer, forwarded): (&ReplayBuffer, usize),
) -> io::Result<()> {
    let rest = buffer.bytes_from(forwarded);
    stats.count_to_client(first_bytes.len());
    stats.count_to_upstream(forwarded + rest.len());
    // A failed write to the upstream is ignored: the upstream may have sent more data before it
    // closed, and `forward` will notice the close.
    tokio::join!(client.write_all(first_bytes), upstream.write_all(rest)).0
}
