//! The counters of gossip.

use crate::support::metrics::label_values;
use crate::world::Received;

label_values! {
    /// Why a datagram was dropped.
    pub enum DropReason {
        Malformed = "malformed",
        Oversized = "oversized",
        Version = "version",
        UnknownKey = "unknown_key",
        Unauthentic = "unauthentic",
        Forged = "forged",
        Replayed = "replayed",
        TableFull = "table_full",
        Overflow = "overflow",
        Send = "send",
        Receive = "receive",
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct GossipStats {
    pub(super) dropped: [u64; DropReason::ALL.len()],
}

impl GossipStats {
    pub(super) fn count_drop(&mut self, reason: DropReason) {
        self.dropped[reason as usize] += 1;
    }

    pub(super) fn count_overflow(&mut self, received: &Received) {
        self.dropped[DropReason::Overflow as usize] += u64::from(received.overflowed);
    }
}
