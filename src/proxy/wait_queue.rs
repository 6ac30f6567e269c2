//! The queue of clients that wait because no endpoint answers.
//!
//! A waiting client does not dial. A thousand clients that retry by themselves can prevent an
//! apiserver from recovering. [`WaitQueue::release`] releases the clients in the order of their
//! arrival, in batches.
//!
//! Releases are numbered. If a release happened while a client was still racing, and its race then
//! fails, the client may not have tried the endpoint that caused the release. The client therefore
//! joins the next batch, and does not wait for another release. Other waiting clients stay in the
//! queue, because they have tried that endpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::engine::policy::MAX_WAITING_CLIENTS;
use crate::support::mutex::Mutex;

/// Clients released from the wait queue at once, so that a returning apiserver does not receive all
/// of them together.
pub(super) const RELEASE_BATCH: usize = 32;
/// Time between two batches of released clients.
pub(super) const RELEASE_BATCH_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct WaitQueue {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Slots in use, including those of released clients that race again.
    slots: usize,
    next_id: u64,
    /// Clients that wait for a release, in the order of their arrival.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
    /// Released clients that leave with one of the next batches.
    released: BTreeMap<u64, oneshot::Sender<()>>,
    /// The number of releases so far.
    releases: u64,
    /// A task is sending out batches, or sleeps between two batches.
    is_releasing: bool,
}

/// A client's slot, from its first wait until the client is served or gone.
#[derive(Debug)]
pub(super) struct QueueSlot(Arc<WaitQueue>);

impl WaitQueue {
    pub(super) fn new() -> Arc<WaitQueue> {
        Arc::new(WaitQueue {
            state: Mutex::default(),
        })
    }

    /// The number of clients that wait now.
    pub(super) fn len(&self) -> u32 {
        let state = self.state.lock();
        u32::try_from(state.waiting.len() + state.released.len()).unwrap_or(u32::MAX)
    }

    /// The number of releases so far.
    pub(super) fn releases(&self) -> u64 {
        self.state.lock().releases
    }

    /// Reserves a slot; [`None`] if [`MAX_WAITING_CLIENTS`] are in use.
    pub(super) fn reserve(self: &Arc<WaitQueue>) -> Option<QueueSlot> {
        let mut state = self.state.lock();
        (state.slots < MAX_WAITING_CLIENTS).then(|| {
            state.slots += 1;
            QueueSlot(self.clone())
        })
    }

    /// Releases the clients that wait now.
    pub(super) fn release(self: &Arc<WaitQueue>) {
        let mut state = self.state.lock();
        state.releases += 1;
        let mut waiting = std::mem::take(&mut state.waiting);
        state.released.append(&mut waiting);
        self.start_batches(&mut state);
    }

    /// Spawns the task that wakes released clients in batches, unless that task is already running
    /// or no client is released.
    fn start_batches(self: &Arc<WaitQueue>, state: &mut State) {
        if !state.is_releasing && !state.released.is_empty() {
            state.is_releasing = true;
            tokio::spawn(self.clone().send_batches());
        }
    }

    async fn send_batches(self: Arc<WaitQueue>) {
        while self.send_batch() {
            // The task also sleeps after the last batch, so that a client that joins now still
            // respects the interval.
            tokio::time::sleep(RELEASE_BATCH_INTERVAL).await;
        }
    }

    /// Returns false if there was no client to release.
    fn send_batch(&self) -> bool {
        let mut state = self.state.lock();
        state.is_releasing = !state.released.is_empty();
        for _ in 0..RELEASE_BATCH {
            let Some((_, client)) = state.released.pop_first() else {
                break;
            };
            // Fails if the client is gone.
            let _ = client.send(());
        }
        state.is_releasing
    }
}

impl QueueSlot {
    /// Waits for a release. `releases` is the number of releases when the client's failed race
    /// began. Cancel-safe.
    pub(super) async fn wait(&self, releases: u64) {
        let queue = &self.0;
        let (sender, released) = oneshot::channel();
        let entry = {
            let mut state = queue.state.lock();
            let id = state.next_id;
            state.next_id += 1;
            if state.releases == releases {
                state.waiting.insert(id, sender);
            } else {
                state.released.insert(id, sender);
                queue.start_batches(&mut state);
            }
            QueueEntry { queue, id }
        };
        let _ = released.await;
        drop(entry);
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.slots = state.slots.saturating_sub(1);
    }
}

/// Removes a client from the queue if its wait is cancelled.
struct QueueEntry<'q> {
    queue: &'q WaitQueue,
    id: u64,
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.waiting.remove(&self.id);
        state.released.remove(&self.id);
    }
}
