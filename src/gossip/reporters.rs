//! The nodes that periodically send their state (a *report*) to this control-plane node.
//!
//! All workers share one key, so any worker can forge a report, and reports get little trust. They
//! affect only which nodes are sent this node's signed state, what `status --cluster` shows, and
//! the initial RTT estimates of other nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;

use super::contacts::MAX_INTERVAL;
use super::message::{MAX_ROUND_TRIPS, Record, Report, RoundTrip};
use super::peers::Sighting;
use super::stats::DropReason;
use crate::engine::event::HealthState;

/// Limits the nodes that are tracked. It is well above the 5,000 that Kubernetes supports.
pub(super) const MAX_NODES: usize = 16_384;
/// How long `status --cluster` still lists a worker that has gone silent.
const AWAY_TIME: Duration = Duration::from_hours(1);
/// The maximum number of nodes whose reported RTTs to an endpoint are combined into one median.
const SAMPLE_SIZE: usize = 5;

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
        // A report is unsigned, so any worker could forge it. Drop the apiserver's addresses and
        // state, and the list of control-plane nodes: these are trusted only in a signed message.
        let record = Record {
            endpoints: Vec::new(),
            status: None,
            members: Vec::new(),
            ..report.record
        };
        let interval = Duration::from_secs(report.interval_s.into()).min(MAX_INTERVAL);
        let mut sighting = Sighting::new(now, now + interval, from, record, previous);
        sighting.local_address = at;
        self.0.insert(from, sighting);
        Ok(())
    }

    pub(super) fn expire(&mut self, now: Instant) {
        let is_full = self.0.len() >= MAX_NODES;
        (self.0).retain(|_, one| one.is_live(now) || !is_full && now < one.last + AWAY_TIME);
    }

    /// For each live node, the local source address and the destination to use when sending that
    /// node an `Update`.
    pub(super) fn flows(&self, now: Instant) -> impl Iterator<Item = (Option<IpAddr>, SocketAddr)> {
        let live = self.0.values().filter(move |one| one.is_live(now));
        live.map(|one| (one.local_address, one.address))
    }

    /// The workers that have sent their periodic `Report` to this node. Control-plane nodes are
    /// left out: a `Report` is unsigned, so this node relies on their signed `Update` messages
    /// instead.
    pub(super) fn workers(&self) -> impl Iterator<Item = &Sighting> + Clone {
        self.0.values().filter(|one| !one.record.is_control_plane())
    }

    /// The median RTT to each endpoint, sampled from a few other nodes. Nodes in the same /24 or
    /// /64 as `address` are preferred.
    pub(super) fn round_trips_near(&self, now: Instant, address: SocketAddr) -> Vec<RoundTrip> {
        let is_other = |one: &&Sighting| one.address != address && one.is_live(now);
        let prefix = match address.ip() {
            IpAddr::V4(_) => 24,
            IpAddr::V6(_) => 64,
        };
        let network = IpNet::new_assert(address.ip(), prefix);
        let first = SocketAddr::new(network.network(), 0);
        let last = SocketAddr::new(network.broadcast(), u16::MAX);
        let near = self.0.range(first..=last).map(|(_, one)| one);
        let mut sample = Vec::from_iter(near.filter(is_other).take(SAMPLE_SIZE));
        if sample.is_empty() {
            sample.extend(self.0.values().filter(is_other).take(SAMPLE_SIZE));
        }

        let mut rtts = Vec::new();
        for seen in sample.iter().flat_map(|one| &one.record.observations) {
            if seen.state != HealthState::Down {
                rtts.extend(seen.rtt.map(|rtt| (seen.endpoint, rtt)));
            }
        }
        rtts.sort_unstable();
        let medians = rtts.chunk_by(|one, next| one.0 == next.0).map(|same| {
            let (endpoint, rtt) = same[(same.len() - 1) / 2];
            RoundTrip::new(endpoint, Some(rtt))
        });
        medians.take(MAX_ROUND_TRIPS).collect()
    }
}
