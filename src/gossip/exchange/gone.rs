//! Finds the core members that are gone for good.
//!
//! A core member counts for how long each other member has been *silent*: neither its agent nor its
//! apiserver answers. After [`GONE_TIMEOUT`] it signs a *tombstone*, which replaces the member's
//! record on all nodes. If each node dropped the record by its own timer instead, nodes that have
//! started later would hand it back without end.
//!
//! A silent member that has joined again as a worker is gone after [`MIN_MEMBER_SILENCE`]. Otherwise
//! its record would hide the worker, and show a dead apiserver, for a day.
//!
//! Guarantees:
//! - No clocks are compared. Only the time counts in which this agent runs and an apiserver is
//!   ready. The sum is in the peer cache.
//! - An apiserver that answers any live core member keeps its node.
//! - A tombstone needs the full keyring, and no Report can make a member silent.
//! - A node that still hears the member rejects the tombstone. The member itself refutes it with a
//!   new generation.
//! - A tombstone has a higher version than all that its signer holds, and the oldest give way. A
//!   record that returns after that is silent again, and gets a new tombstone.
//!
//! A tombstone is a guess: only its signer may have lost the path to the member.
//! A member that returns therefore needs no administrator.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::worker_table::WorkerTable;
use super::{Catalog, HealthState, LocalNode, NodeId, Record};
use crate::gossip::wire::TOMBSTONE_VERSION;

/// A core member is gone if neither its agent nor its apiserver has answered for this time.
/// Reboots and most repairs take less.
pub(super) const GONE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// If more core members than this are silent, the others are gone before [`GONE_TIMEOUT`]. Every
/// node probes each silent member, and reports to it.
pub(super) const MAX_SILENT_MEMBERS: usize = 8;
/// A core member counts for [`MAX_SILENT_MEMBERS`] after this time. A live member is heard sooner.
pub(super) const MIN_MEMBER_SILENCE: Duration = Duration::from_secs(5);

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Only a few tombstones are held, and each must reach all nodes before it gives way.
const MAX_TOMBSTONES_PER_CHECK: usize = 2;

/// For how long each silent core member has been silent. Empty on a worker.
pub(super) struct Silences {
    checked: Instant,
    silent: BTreeMap<NodeId, Duration>,
}

impl Silences {
    /// Continues from what [`Silences::to_save`] has returned.
    pub(super) fn new(checked: Instant, silent: BTreeMap<NodeId, Duration>) -> Silences {
        Silences { checked, silent }
    }

    /// The times are rounded down to minutes, so that the peer cache changes less often.
    pub(super) fn to_save(&self) -> BTreeMap<NodeId, Duration> {
        let all = self.silent.iter();
        all.map(|(node, silence)| (*node, Duration::from_mins(silence.as_secs() / 60)))
            .collect()
    }

    /// The member has signed a new record, so it has run.
    pub(super) fn end(&mut self, node: NodeId) {
        self.silent.remove(&node);
    }

    pub(super) fn is_check_due(&self, now: Instant) -> bool {
        now >= self.checked + CHECK_INTERVAL
    }

    /// Updates the silences, and returns the tombstones that this core member has to sign.
    pub(super) fn due_tombstones(
        &mut self,
        now: Instant,
        me: &LocalNode,
        catalog: &Catalog,
        workers: &WorkerTable,
        silent_members: &[(NodeId, &Record)],
    ) -> Vec<Record> {
        let mut elapsed = now.saturating_duration_since(self.checked);
        let mut observations = me.state.health.observations.iter();
        if !observations.any(|seen| seen.state == HealthState::Ready) {
            elapsed = Duration::ZERO;
        }
        let (mut silent, mut candidates) = (BTreeMap::new(), Vec::new());
        for &(node, record) in silent_members {
            let before = self.silent.get(&node);
            let silence = before.map_or(Duration::ZERO, |before| before.saturating_add(elapsed));
            silent.insert(node, silence);
            if silence >= MIN_MEMBER_SILENCE {
                let is_worker = workers.has_successor_of(node, record);
                candidates.push((if is_worker { GONE_TIMEOUT } else { silence }, record));
            }
        }
        *self = Silences::new(now, silent);
        // The longest silence goes first. A member that refutes its tombstone thus goes last.
        candidates.sort_by_key(|(silence, record)| (Reverse(*silence), record.generation));
        let overdue = candidates.partition_point(|(silence, _)| *silence >= GONE_TIMEOUT);
        let gone = overdue.max(candidates.len().saturating_sub(MAX_SILENT_MEMBERS));
        let held = catalog.tombstones();
        let tombstone = |(_, record): (_, &Record)| Record {
            version: held
                .first()
                .map_or(TOMBSTONE_VERSION, |newest| newest.version.saturating_add(1)),
            apiserver: None,
            endpoints: Vec::new(),
            ..record.clone()
        };
        let due = candidates
            .into_iter()
            .take(gone.min(MAX_TOMBSTONES_PER_CHECK));
        due.map(tombstone).collect()
    }
}
