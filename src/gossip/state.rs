//! How the handles and the task communicate.

use std::sync::{Arc, MutexGuard};

use super::exchange::Exchange;
use super::isolation::Isolated;
use super::stats::Stats;
use crate::support::budget::Budget;
use crate::support::mutex::Mutex;
use crate::support::supervise::Supervised;

/// Why a handle wakes the task.
pub(super) enum TaskSignal {
    /// The exchange has changed. The task only has to ask it again what is due.
    Changed,
    KeysChanged,
    Leave,
    #[cfg(test)]
    StopChitchat,
}

/// What the handles and the task share. It outlives a restart of the task.
pub(super) struct GossipState {
    /// A panic under this lock leaves at worst a table that is updated in part, which later
    /// messages repair.
    pub(super) exchange: Mutex<Exchange>,
    pub(super) isolated: Mutex<Option<Isolated>>,
    pub(super) stats: Arc<Stats>,
    pub(super) task: Supervised,
    /// Of the task and of chitchat together.
    pub(super) budget: Arc<Budget>,
}

impl GossipState {
    pub(super) fn exchange(&self) -> MutexGuard<'_, Exchange> {
        self.exchange.lock()
    }
}
