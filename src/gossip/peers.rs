//! What a node knows of other nodes, as `peers`, the cluster view and `key rotate` show it.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::Record;
use crate::protection::verdict::Finding;

/// A peer still counts as live for this long after its next message was due, which leaves time for
/// all retransmissions.
pub(super) const GRACE: Duration = Duration::from_secs(7);

/// The latest state that a peer has gossiped from one address, and when it was heard.
pub(super) struct Sighting {
    pub(super) record: Record,
    pub(super) address: SocketAddr,
    /// The address of this node to which the peer sends its gossip. This node uses it as the source
    /// address of its messages to the peer, so that they pass stateful firewalls.
    pub(super) local_address: Option<IpAddr>,
    /// When the peer's current agent process was first heard at this address.
    first: Instant,
    pub(super) last: Instant,
    expires: Instant,
}

impl Sighting {
    /// `next` is when the peer's next message is expected. The peer counts as live until `GRACE`
    /// after that time.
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
    /// What the peer says about itself. Only control-plane nodes sign this.
    pub(crate) record: &'a Record,
    pub(crate) address: SocketAddr,
    /// The time since the node was last heard; [`None`] while it is live.
    pub(crate) away: Option<Duration>,
    /// Another live node has the same name.
    pub(crate) has_duplicate_name: bool,
}

/// The nodes that this node knows. Control-plane nodes know every node; workers know only the
/// control-plane nodes.
pub(crate) struct Survey<'a> {
    pub(crate) own: &'a Record,
    /// The other nodes, unsorted.
    pub(crate) peers: Vec<Peer<'a>>,
    /// This agent has just started, so `peers` may lack nodes that have not contacted it yet.
    pub(crate) is_starting: bool,
    pub(crate) is_paused: bool,
    /// The names of the apiservers from which nodes have just evicted connections because they were slow.
    pub(crate) left_as_slow: BTreeSet<&'a str>,
    pub(crate) isolation: Option<&'a Finding>,
}

/// Lists each node once, even if it has been heard from several addresses.
pub(super) fn distinct<'a>(
    now: Instant,
    own: &Record,
    all: impl Iterator<Item = &'a Sighting> + Clone,
) -> Vec<Peer<'a>> {
    let mut latest: HashMap<&str, &Sighting> = HashMap::new();
    for sighting in all.clone() {
        let entry = latest.entry(&sighting.record.name).or_insert(sighting);
        if sighting.last > entry.last {
            *entry = sighting;
        }
    }

    let mut peers = Vec::new();
    for sighting in all {
        let latest = latest[&*sighting.record.name];
        // Two agent processes with the same name are duplicates only if they ran at the same time.
        // If one followed the other, it is the same node, restarted at another address.
        let is_duplicate = sighting.record.instance != latest.record.instance
            && sighting.is_live(now)
            && sighting.last > latest.first;
        if is_duplicate || std::ptr::eq(sighting, latest) {
            peers.push(Peer {
                record: &sighting.record,
                address: sighting.address,
                away: (!sighting.is_live(now)).then(|| now - sighting.last),
                has_duplicate_name: is_duplicate
                    || sighting.is_live(now) && sighting.record.name == own.name,
            });
        }
    }
    peers
}
