//! Detects connections that come back to this agent.
//!
//! An endpoint may be the listener of another agent, which in turn may have an endpoint that leads
//! back here. A client's connection then returns as a new client, and would be forwarded again,
//! until a node has no file descriptors left. Such a connection can be recognised: the connection
//! begins with the ClientHello of a client that is still racing. TLS clients never send the same
//! ClientHello twice, because it contains 32 random bytes.
//!
//! The race of a returned connection prefers upstreams of the same health state that have not
//! received the ClientHello yet. The connection therefore passes each agent at most once for each
//! endpoint of that agent. Where no other upstream exists, at most [`MAX_RACES_PER_HELLO`] races
//! run with one ClientHello; further clients wait. These clients are not rejected, because a test
//! tool may send the same ClientHello repeatedly.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::dial::DialTarget;
use crate::engine::Endpoint;
use crate::support::mutex::Mutex;

/// Maximum number of concurrent races with the same ClientHello.
const MAX_RACES_PER_HELLO: usize = 64;

/// The ClientHellos of all clients that race now.
#[derive(Debug, Default)]
pub(super) struct LoopGuard {
    /// Randomly keyed, so that a client cannot construct a collision.
    hasher: RandomState,
    hellos: Mutex<HashMap<u64, HelloRaces>>,
    has_warned: AtomicBool,
}

/// The races with one ClientHello.
#[derive(Debug)]
struct HelloRaces {
    count: usize,
    permits: Arc<Semaphore>,
    /// Endpoints that received the ClientHello, once for each connection.
    forwarded_to: Vec<Endpoint>,
}

/// One race's entry in the [`LoopGuard`], removed when dropped.
#[derive(Debug)]
pub(super) struct LoopEntry {
    guard: Arc<LoopGuard>,
    key: u64,
    forwarded_to: Vec<Endpoint>,
    permits: Arc<Semaphore>,
    permit: Option<OwnedSemaphorePermit>,
}

impl LoopGuard {
    /// Logs the first loop.
    pub(super) fn warn_once(&self) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!("a connection came back to this agent through one of its endpoints");
        }
    }

    /// Registers a race with this ClientHello. The second value is true for a loop: another race
    /// has already sent the ClientHello to an endpoint.
    pub(super) fn enter(self: &Arc<LoopGuard>, hello: &[u8]) -> (LoopEntry, bool) {
        let key = self.hasher.hash_one(hello);
        let mut hellos = self.hellos.lock();
        let permits = || Arc::new(Semaphore::new(MAX_RACES_PER_HELLO));
        let races = hellos.entry(key).or_insert_with(|| HelloRaces {
            count: 0,
            permits: permits(),
            forwarded_to: Vec::new(),
        });
        races.count += 1;
        let is_loop = !races.forwarded_to.is_empty();
        let permits = races.permits.clone();
        (
            LoopEntry {
                guard: self.clone(),
                key,
                forwarded_to: Vec::new(),
                permits,
                permit: None,
            },
            is_loop,
        )
    }
}

impl LoopEntry {
    /// Waits until the race may start. Cancel-safe.
    pub(super) async fn acquire(&mut self) {
        // The semaphore is never closed.
        self.permit = self.permits.clone().acquire_owned().await.ok();
    }

    /// Records that this race sends the ClientHello to an endpoint.
    pub(super) fn record_forwarded(&mut self, endpoint: Endpoint) {
        self.forwarded_to.push(endpoint);
        if let Some(races) = self.guard.hellos.lock().get_mut(&self.key) {
            races.forwarded_to.push(endpoint);
        }
    }

    /// Among candidates of the same health state, moves those to the end that another race has sent
    /// this ClientHello to.
    pub(super) fn prefer_others(&self, candidates: &mut [DialTarget]) {
        let hellos = self.guard.hellos.lock();
        let Some(races) = hellos
            .get(&self.key)
            .filter(|races| races.forwarded_to.len() > self.forwarded_to.len())
        else {
            return;
        };
        let count = |all: &[Endpoint], endpoint| all.iter().filter(|one| **one == endpoint).count();
        // `races` also counts what this race has sent. Only a surplus shows that another race used
        // the endpoint.
        let has_it_already =
            |endpoint| count(&races.forwarded_to, endpoint) > count(&self.forwarded_to, endpoint);
        for alike in candidates.chunk_by_mut(|one, next| one.state == next.state) {
            alike.sort_by_key(|one| has_it_already(one.endpoint));
        }
    }
}

impl Drop for LoopEntry {
    fn drop(&mut self) {
        let mut hellos = self.guard.hellos.lock();
        let Some(races) = hellos.get_mut(&self.key) else {
            return;
        };
        races.count -= 1;
        for endpoint in &self.forwarded_to {
            if let Some(index) = races.forwarded_to.iter().position(|one| one == endpoint) {
                races.forwarded_to.swap_remove(index);
            }
        }
        if races.count == 0 {
            hellos.remove(&self.key);
        }
    }
}
