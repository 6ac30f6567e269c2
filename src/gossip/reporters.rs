//! The nodes that periodically send their state (a *report*) to this control-plane node.
//!
//! All workers share one key, so any worker can forge a report, and reports get little trust. They
//! affect only which nodes are sent this node's signed state, and what `status --cluster` shows.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::contacts::MAX_INTERVAL;
use super::message::Report;
use super::peers::Sighting;
use super::stats::DropReason;

/// Limits the nodes that are tracked. It is well above the 5,000 that Kubernetes supports.
pub(super) const MAX_NODES: usize = 16_384;
/// How long `status --cluster` still lists a worker that has gone silent.
const AWAY_TIME: Duration = Duration::from_hours(1);

#[derive(Default)]
pub(super) struct Reporters(BTreeMap<SocketAddr, Sighting>);

impl Reporters {
    pub(super) fn insert(
        &mut self,
        now: Instant,
        from: SocketAddr,
        at: Option<IpAddr>,
        report: Report,
    ) -> Result<(), DropReason> {
        let previous = self.0.get(&from);
        if previous.is_none() && self.0.len() >= MAX_NODES {
            return Err(DropReason::TableFull);
        }
        // A report is unsigned, so any worker could forge it.
        let record = report.record.unsigned_part();
        let interval = Duration::from_secs(report.interval_s.into()).min(MAX_INTERVAL);
        let mut sighting = Sighting::new(now, now + interval, from, record, previous);
        sighting.local_address = at;
        self.0.insert(from, sighting);
        Ok(())
    }

    pub(super) fn expire(&mut self, now: Instant) {
        let is_full = self.0.len() >= MAX_NODES;
        self.0.retain(|_, sighting| {
            sighting.is_live(now) || !is_full && now < sighting.last + AWAY_TIME
        });
    }

    /// For each live node, the local source address and the destination to use when sending that
    /// node an `Update`.
    pub(super) fn flows(&self, now: Instant) -> impl Iterator<Item = (Option<IpAddr>, SocketAddr)> {
        let live = self
            .0
            .values()
            .filter(move |sighting| sighting.is_live(now));
        live.map(|sighting| (sighting.local_address, sighting.address))
    }

    /// The workers that have reported to this node. Control-plane nodes are left out: a `Report` is
    /// unsigned, so this node relies on their signed `Update` messages instead.
    pub(super) fn workers(&self) -> impl Iterator<Item = &Sighting> + Clone {
        self.0
            .values()
            .filter(|sighting| !sighting.record.is_control_plane())
    }
}
