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
pub(super) struct Stats {
    pub(super) received: Traffic,
    pub(super) sent: Traffic,
    pub(super) dropped: [u64; DropReason::ALL.len()],
}

#[derive(Clone, Copy, Default)]
pub(super) struct Traffic {
    pub(super) datagrams: u64,
    pub(super) bytes: u64,
}

impl Stats {
    pub(super) fn count_drop(&mut self, reason: DropReason) {
        self.dropped[reason as usize] += 1;
    }

    pub(super) fn count_received(&mut self, received: &Received) {
        self.received.datagrams += 1;
        self.received.bytes += received.length as u64;
        self.dropped[DropReason::Overflow as usize] += u64::from(received.overflowed);
    }

    pub(super) fn count_sent(&mut self, bytes: usize) {
        self.sent.datagrams += 1;
        self.sent.bytes += bytes as u64;
    }
}
