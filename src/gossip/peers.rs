//! What a node knows of other nodes, as `peers`, the cluster view and `key rotate` show it.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::Record;
use crate::engine::verdict::Finding;

/// A record stays live for this long after the next one was due. That covers all repetitions of an
/// unanswered report.
pub(super) const GRACE: Duration = Duration::from_secs(7);

/// The last record that has come from one address.
pub(super) struct Sighting {
    pub(super) record: Record,
    pub(super) address: SocketAddr,
    /// The local address to which the peer reports. Pushes use it as their source, so that they
    /// pass stateful firewalls.
    pub(super) local_address: Option<IpAddr>,
    /// When this instance was first heard at the address.
    first: Instant,
    pub(super) last: Instant,
    expires: Instant,
}

impl Sighting {
    /// `next` is when the record after this one is due.
    pub(super) fn new(
        now: Instant,
        next: Instant,
        address: SocketAddr,
        record: Record,
        previous: Option<&Sighting>,
    ) -> Sighting {
        let same = previous.filter(|previous| previous.record.instance == record.instance);
        Sighting {
            first: same.map_or(now, |same| same.first),
            last: now,
            local_address: None,
            expires: next + GRACE,
            record,
            address,
        }
    }

    pub(super) fn is_live(&self, now: Instant) -> bool {
        now < self.expires
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Peer<'a> {
    /// Signed if it is the record of a control-plane node.
    pub(crate) record: &'a Record,
    pub(crate) address: SocketAddr,
    /// The time since the node was last heard; [`None`] while it is live.
    pub(crate) away: Option<Duration>,
    /// Another live node has the same name.
    pub(crate) has_duplicate_name: bool,
}

/// All nodes that one node knows: a control-plane node knows all, and a worker the control plane.
pub(crate) struct Survey<'a> {
    pub(crate) own: &'a Record,
    /// In no order.
    pub(crate) peers: Vec<Peer<'a>>,
    /// This agent has just started, so some nodes may not have reported yet.
    pub(crate) is_starting: bool,
    pub(crate) isolation: Option<&'a Finding>,
}

/// Lists each node once, although a node has a sighting for each address that it has used.
pub(super) fn distinct<'a>(
    now: Instant,
    own: &Record,
    all: impl Iterator<Item = &'a Sighting> + Clone,
) -> Vec<Peer<'a>> {
    let mut latest: HashMap<&str, &Sighting> = HashMap::new();
    for one in all.clone() {
        let entry = latest.entry(&one.record.name).or_insert(one);
        if one.last > entry.last {
            *entry = one;
        }
    }

    let mut peers = Vec::new();
    for one in all {
        let latest = latest[&*one.record.name];
        // Two instances are duplicates only if they ran at the same time. Otherwise the node has
        // just restarted at another address.
        let is_duplicate = one.record.instance != latest.record.instance
            && one.is_live(now)
            && one.last > latest.first;
        if is_duplicate || std::ptr::eq(one, latest) {
            peers.push(Peer {
                record: &one.record,
                address: one.address,
                away: (!one.is_live(now)).then(|| now - one.last),
                has_duplicate_name: is_duplicate || one.is_live(now) && one.record.name == own.name,
            });
        }
    }
    peers
}
