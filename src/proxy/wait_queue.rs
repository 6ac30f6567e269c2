//! The queue of clients that wait because no endpoint answers.
//!
//! The proxy does not dial for a waiting client, because a thousand independent retries can keep an
//! apiserver from recovering. Once an endpoint answers, [`WaitQueue::release`] wakes the clients in
//! batches, in order of arrival.
//!
//! A client can miss a `release` while it is still dialling. The queue therefore counts those
//! calls, and wakes such a client as soon as it joins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::support::mutex::Mutex;

/// Capacity of the wait queue. Further clients are reset.
pub(super) const MAX_WAITING_CLIENTS: usize = 1024;
/// How many queued clients are woken at a time, so that they do not overwhelm a recovering
/// apiserver.
pub(super) const RELEASE_BATCH: usize = 32;
/// Time between two batches of released clients.
pub(super) const RELEASE_BATCH_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct WaitQueue {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Queue slots in use. A woken client keeps its slot while it retries.
    slots: usize,
    next_id: u64,
    /// Clients waiting for the next call to `release`, in order of arrival.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
    /// Clients that may retry, and will be woken in one of the next batches.
    released: BTreeMap<u64, oneshot::Sender<()>>,
    /// How many times `release` has been called.
    releases: u64,
    /// Whether the `send_batches` task is running.
    is_releasing: bool,
}

/// A reserved place in the wait queue. A client keeps it until it gets an upstream or disconnects.
#[derive(Debug)]
pub(super) struct QueueSlot(Arc<WaitQueue>);

impl WaitQueue {
    pub(super) fn new() -> Arc<WaitQueue> {
        Arc::new(WaitQueue {
            state: Mutex::default(),
        })
    }

    pub(super) fn len(&self) -> u32 {
        let state = self.state.lock();
        u32::try_from(state.waiting.len() + state.released.len()).unwrap_or(u32::MAX)
    }

    /// How many times `release` has been called. Pass this to `QueueSlot::wait`, which uses it to
    /// detect a missed wake-up.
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

    /// Wakes all currently queued clients in batches, so that they try the upstreams again.
    pub(super) fn release(self: &Arc<WaitQueue>) {
        let mut state = self.state.lock();
        state.releases += 1;
        let mut waiting = std::mem::take(&mut state.waiting);
        state.released.append(&mut waiting);
        self.start_batches(&mut state);
    }

    /// Spawns the task that wakes the clients in `state.released`, a batch at a time. Does nothing
    /// if that task is already running, or if there are no such clients.
    fn start_batches(self: &Arc<WaitQueue>, state: &mut State) {
        if !state.is_releasing && !state.released.is_empty() {
            state.is_releasing = true;
            tokio::spawn(self.clone().send_batches());
        }
    }

    async fn send_batches(self: Arc<WaitQueue>) {
        while self.send_batch() {
            // Sleep after the last batch too, so that a batch of newly arrived clients cannot
            // follow it immediately.
            tokio::time::sleep(RELEASE_BATCH_INTERVAL).await;
        }
    }

    /// Wakes up to `RELEASE_BATCH` clients. Returns false if there were none to wake.
    fn send_batch(&self) -> bool {
        let mut state = self.state.lock();
        state.is_releasing = !state.released.is_empty();
        for _ in 0..RELEASE_BATCH {
            let Some((_, client)) = state.released.pop_first() else {
                break;
            };
            // Ignore the error, which only means that the client has stopped waiting.
            let _ = client.send(());
        }
        state.is_releasing
    }
}

impl QueueSlot {
    /// Waits until the client may try the upstreams again. Cancel-safe.
    ///
    /// Pass the value that `WaitQueue::releases` had before the client's last try. If the queue was
    /// woken during that try, the client does not wait for another wake-up.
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
