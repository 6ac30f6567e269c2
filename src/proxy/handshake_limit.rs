//! Limits the TLS handshakes that this node's clients have under way at the apiservers.
//!
//! After a reset, client-go dials once for each watch, uses the first connection that is ready, and
//! closes the others after their handshakes. If all nodes passed such bursts on, a leader's one
//! handshake and its renewal would wait behind thousands that no client needs.
//!
//! The proxy cannot tell which handshakes are needed, but their timing is a hint. ClientHellos that
//! follow each other closely form a *burst*, and a client needs only the first of its burst. The first
//! few of each burst are therefore *exempt*, which includes all single dials. Each later one holds a
//! *permit* until an upstream has answered it.
//!
//! docs/design/decisions/0024-handshake-limit.md has the alternatives and the measurements.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::support::mutex::Mutex;

/// A client goes on without a permit after this time, because it may need each of its connections.
/// That leaves it half of client-go's timeout for a handshake.
pub(super) const MAX_PERMIT_WAIT: Duration = Duration::from_secs(5);
/// A handshake gives its permit up after this time. Its upstream may hang, as one apiserver behind a
/// load balancer can, while other handshakes would succeed at once.
const MAX_PERMIT_HOLD: Duration = Duration::from_secs(2);
/// A ClientHello begins a new burst if none has arrived for this long. client-go needs less than a
/// millisecond for each.
const BURST_GAP: Duration = Duration::from_millis(5);
/// So many ClientHellos at the start of each burst are exempt. One would not be enough, because
/// independent clients form short bursts by chance: at 120 dials a second, 45% are not the first of
/// their burst, but only 4% are beyond the fourth.
const EXEMPT_PER_BURST: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct HandshakeLimit(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    permits: u32,
    taken: u32,
    waiting: BTreeMap<Rank, oneshot::Sender<()>>,
    /// The newest handshake.
    last: Option<(Instant, Rank)>,
    /// Whether the next permit goes to the highest rank instead of the lowest.
    admits_highest: bool,
    waits: u64,
}

/// The order in which handshakes get a permit. No two have the same rank.
///
/// Permits go to the lowest and the highest rank in turn. The highest is the end of the longest
/// burst, where a leader is if it has dialled just after a big client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// The start of each burst goes before the middle of any, so a leader that dials early in one
    /// burst does not wait for the whole of another.
    position_in_burst: u64,
    /// Among those, the newest goes first: the client of an older one may be served already.
    burst: Reverse<u64>,
}

/// A permit, or the claim to one while [`HandshakeLimit::acquire`] waits. Dropping it gives up either.
pub(super) struct Permit<'l> {
    limit: &'l HandshakeLimit,
    rank: Rank,
}

impl HandshakeLimit {
    /// Ranks a ClientHello that has just arrived. Returns [`None`] if it is exempt.
    pub(super) fn rank_arrival(&self) -> Option<Rank> {
        let rank = self.0.lock().next_rank();
        (rank.position_in_burst >= EXEMPT_PER_BURST).then_some(rank)
    }

    /// Waits for one of the node's `permits`. A rank can have only one [`Permit`] at a time.
    /// Cancel-safe.
    pub(super) async fn acquire(&self, rank: Rank, permits: u32) -> Permit<'_> {
        let (sender, admitted) = oneshot::channel();
        let permit = {
            let mut state = self.0.lock();
            state.permits = permits;
            state.waiting.insert(rank, sender);
            state.admit();
            if state.waiting.contains_key(&rank) {
                state.waits += 1;
            }
            Permit { limit: self, rank }
        };
        // This cannot fail, because only `admit` and dropping `permit` remove the sender.
        let _ = admitted.await;
        permit
    }

    /// How often [`acquire`](Self::acquire) has found no free permit.
    pub(super) fn waits(&self) -> u64 {
        self.0.lock().waits
    }
}

impl State {
    fn next_rank(&mut self) -> Rank {
        let now = Instant::now();
        let rank = match self.last {
            Some((at, last)) if now < at + BURST_GAP => Rank {
                position_in_burst: last.position_in_burst + 1,
                burst: last.burst,
            },
            Some((_, last)) => Rank {
                position_in_burst: 0,
                burst: Reverse(last.burst.0 + 1),
            },
            None => Rank::default(),
        };
        self.last = Some((now, rank));
        rank
    }

    fn admit(&mut self) {
        while self.taken < self.permits {
            let next = if self.admits_highest {
                self.waiting.pop_last()
            } else {
                self.waiting.pop_first()
            };
            let Some((_, client)) = next else {
                return;
            };
            self.admits_highest = !self.admits_highest;
            self.taken += 1;
            // If the client has just stopped waiting, its `Permit` is about to be dropped.
            let _ = client.send(());
        }
    }
}

impl Permit<'_> {
    /// Runs `handshake` to its end, and gives the permit up then or after `MAX_PERMIT_HOLD`.
    pub(super) async fn hold_during<T>(self, handshake: impl Future<Output = T>) -> T {
        let mut handshake = pin!(handshake);
        if let Ok(outcome) = timeout(MAX_PERMIT_HOLD, &mut handshake).await {
            return outcome;
        }
        drop(self);
        handshake.await
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.limit.0.lock();
        let claim = state.waiting.remove(&self.rank);
        if claim.is_none() {
            state.taken -= 1;
            state.admit();
        }
    }
}
