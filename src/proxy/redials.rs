//! Spares the apiservers the dials that a client does not need after it has lost a connection.
//!
//! client-go then dials once for each watch. Go gives the first HTTP/2 connection to all waiting
//! requests, and ignores the errors of their own dials (`tryPutIdleConn` and `dialConnFor` in
//! net/http). It closes each further connection right after its handshake (`addConnIfNeeded`).
//!
//! So a client gets a [`Turn`] for each old connection that it has lost, and one more. Its other dials
//! wait for what it does with those connections:
//!
//! | the client | its waiting dials |
//! |---|---|
//! | closes one unused | take turns, the newest first |
//! | also closes such a later one unused, so it has a connection for them | are reset, unless resets are held back |
//! | uses more than it has lost, as parallel `curl` does | all go on |
//!
//! docs/design/decisions/0024-redials.md has the alternatives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::engine::policy::{MAX_REDIAL_WAIT, REDIAL_TIME};
use crate::support::mutex::Mutex;
use crate::world::Origin;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Client {
    pub(super) origin: Origin,
    /// The length of its ClientHello, which tells apart programs with different TLS libraries or
    /// settings. [`None`] matches any.
    pub(super) hello_bytes: Option<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Redials(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Removing a client lets all its dials go on.
    clients: BTreeMap<Client, Reconnection>,
    next_dial: u64,
}

/// A client that has lately lost old connections. Its dials have rising numbers.
#[derive(Debug)]
struct Reconnection {
    until: Instant,
    /// The lost connections that it has not replaced yet.
    missing: usize,
    under_way: BTreeSet<u64>,
    waiting: BTreeMap<u64, oneshot::Sender<Admission>>,
    /// The first dial after the last reset. An earlier one says nothing about those that wait now.
    first_of_round: u64,
    /// Whether it has closed a connection of this round unused.
    has_wasted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    GoOn,
    Reset,
}

/// A dial's place among those of its client. Dropping it makes room for another.
#[derive(Debug)]
pub(super) struct Turn {
    redials: Arc<Redials>,
    client: Client,
    dial: u64,
    /// [`None`] if the dial need not wait.
    admission: Option<oneshot::Receiver<Admission>>,
}

impl Redials {
    pub(super) fn record_loss(&self, client: Client) {
        let mut state = self.0.lock();
        state.expire();
        let until = Instant::now() + REDIAL_TIME;
        let reconnection = state.clients.entry(client).or_insert(Reconnection {
            until,
            missing: 0,
            under_way: BTreeSet::new(),
            waiting: BTreeMap::new(),
            first_of_round: 0,
            has_wasted: false,
        });
        reconnection.until = until;
        // The new turn is kept for the next dial, which is likely to be of the transport with this loss.
        reconnection.missing += 1;
    }

    /// Returns [`None`] if the dial's client has lost nothing. Calls `origin` only if it may have.
    pub(super) fn arrive(
        self: &Arc<Redials>,
        hello_bytes: usize,
        origin: impl FnOnce() -> Option<Origin>,
    ) -> Option<Turn> {
        let mut state = self.0.lock();
        state.expire();
        let mut similar = (state.clients.keys().copied())
            .filter(|client| client.hello_bytes.is_none_or(|bytes| bytes == hello_bytes))
            .peekable();
        similar.peek()?;
        let origin = origin()?;
        let client = similar.rfind(|client| client.origin == origin)?;

        let dial = state.next_dial;
        state.next_dial += 1;
        let reconnection = state.clients.get_mut(&client)?;
        let admission = if reconnection.has_room() {
            reconnection.under_way.insert(dial);
            None
        } else {
            let (sender, receiver) = oneshot::channel();
            reconnection.waiting.insert(dial, sender);
            Some(receiver)
        };
        Some(Turn {
            redials: self.clone(),
            client,
            dial,
            admission,
        })
    }
}

impl State {
    fn expire(&mut self) {
        self.clients
            .retain(|_, reconnection| Instant::now() < reconnection.until);
    }
}

impl Reconnection {
    fn has_room(&self) -> bool {
        self.under_way.len() <= self.missing
    }
}

impl Turn {
    pub(super) fn must_wait(&self) -> bool {
        self.admission.is_some()
    }

    /// Call this only once.
    pub(super) async fn wait(&mut self) -> Admission {
        let Some(admission) = &mut self.admission else {
            return Admission::GoOn;
        };
        let Ok(admission) = timeout(MAX_REDIAL_WAIT, admission).await else {
            self.redials.0.lock().clients.remove(&self.client);
            return Admission::GoOn;
        };
        admission.unwrap_or(Admission::GoOn)
    }

    /// The client uses this dial's connection.
    pub(super) fn was_needed(self) {
        let mut state = self.redials.0.lock();
        match self.reconnection(&mut state) {
            Some(Reconnection { missing: 0, .. }) => drop(state.clients.remove(&self.client)),
            Some(reconnection) => reconnection.missing -= 1,
            None => {}
        }
    }

    /// The client has closed this dial's connection unused. One such dial proves little: its program may
    /// have given up, or have dialled twice beside others that wait. So one that has waited must confirm it.
    pub(super) fn was_wasted(self) {
        let mut state = self.redials.0.lock();
        let next_dial = state.next_dial;
        if let Some(reconnection) = self.reconnection(&mut state)
            && self.dial >= reconnection.first_of_round
            && std::mem::replace(&mut reconnection.has_wasted, true)
            && self.must_wait()
        {
            reconnection.has_wasted = false;
            reconnection.first_of_round = next_dial;
            for waiting in std::mem::take(&mut reconnection.waiting).into_values() {
                let _ = waiting.send(Admission::Reset);
            }
        }
    }

    /// [`None`] if this dial has gone on without a turn.
    fn reconnection<'s>(&self, state: &'s mut State) -> Option<&'s mut Reconnection> {
        let reconnection = state.clients.get_mut(&self.client);
        reconnection.filter(|reconnection| reconnection.under_way.contains(&self.dial))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.redials.0.lock();
        let Some(reconnection) = state.clients.get_mut(&self.client) else {
            return;
        };
        reconnection.waiting.remove(&self.dial);
        // The newest goes first: a dial that comes after the flood is the most likely to be needed.
        if reconnection.under_way.remove(&self.dial)
            && reconnection.has_room()
            && let Some((dial, waiting)) = reconnection.waiting.pop_last()
        {
            reconnection.under_way.insert(dial);
            let _ = waiting.send(Admission::GoOn);
        }
    }
}
