//! Counters of gossip, which the metrics page reads.

use std::sync::atomic::{AtomicU64, Ordering};

/// Declares the reasons, their order, and their names in metrics.
macro_rules! drop_reasons {
    ($($(#[$doc:meta])* $reason:ident = $name:literal,)+) => {
        /// Why something that arrived, or was about to be sent, was dropped.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum DropReason {
            $($(#[$doc])* $reason,)+
        }

        impl DropReason {
            pub const ALL: [DropReason; [$($name),+].len()] = [$(DropReason::$reason),+];

            /// The label value in metrics.
            pub fn as_str(self) -> &'static str {
                match self { $(DropReason::$reason => $name,)+ }
            }
        }
    };
}

drop_reasons! {
    /// Shorter than a header and its tag.
    Short = "short",
    /// Longer than the maximum.
    Oversized = "oversized",
    /// Of a format that this build does not know.
    Version = "version",
    /// Sealed with a key that is not in the keyring, or not sealed at all.
    UnknownKey = "unknown_key",
    /// Sealed with a known key, and changed since, or sealed for another cluster.
    Unauthentic = "unauthentic",
    /// Sent by this process itself: a seed may be this node.
    Own = "own",
    /// Received before, or the answer to no request.
    Replayed = "replayed",
    /// Decrypted, but the content is not valid.
    Malformed = "malformed",
    /// An incomplete message that gave way to newer messages.
    Reassembly = "reassembly",
    /// A message of which some fragments did not arrive in time.
    Incomplete = "incomplete",
    /// Not a message of chitchat, or one that expands too far.
    Message = "message",
    /// Beyond the maximum number of nodes or items.
    TableFull = "table_full",
    /// A signed item whose content is not valid.
    Record = "record",
    /// A signed item of a format that this build does not know.
    FutureRecord = "future_record",
    /// An endpoint that a record may not name.
    Endpoint = "endpoint",
    /// Traffic between core members, which a reader keyring does not open.
    NotCore = "not_core",
    /// Traffic between core members, from an address that no signed record names.
    UnknownAddress = "unknown_address",
    /// A Report from a network whose Reports do not count.
    NotAllowed = "not_allowed",
    /// A signed item whose key is not in the keyring.
    UnknownSigner = "unknown_signer",
    /// A signed item whose signature does not verify.
    Forged = "forged",
    /// Above a rate limit. A Report still gets a short answer.
    Limited = "limited",
    /// A queue inside this process was full.
    Congested = "congested",
    /// The kernel's receive buffer was full.
    Overflow = "overflow",
    /// The socket failed to send.
    Send = "send",
    /// The socket failed to receive.
    Receive = "receive",
}

/// A counter or a gauge.
#[derive(Debug, Default)]
pub struct Metric(AtomicU64);

impl Metric {
    pub(super) fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    pub(super) fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// All counters and gauges of gossip.
#[derive(Debug, Default)]
pub struct Stats {
    pub datagrams_in: Metric,
    pub datagrams_out: Metric,
    /// Bytes of payload received.
    pub bytes_in: Metric,
    /// Bytes of payload sent.
    pub bytes_out: Metric,
    /// 1 while another machine has this node's name.
    pub name_conflict: Metric,
    /// 1 while this node is isolated.
    pub isolated: Metric,
    dropped: [Metric; DropReason::ALL.len()],
}

impl Stats {
    pub(super) fn count_drop(&self, reason: DropReason) {
        self.count_drops(reason, 1);
    }

    pub(super) fn count_drops(&self, reason: DropReason, drops: u32) {
        self.dropped[reason as usize].add(drops.into());
    }

    /// How often something was dropped for this reason.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.dropped[reason as usize].get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_a_counter_and_a_name_of_its_own() {
        let stats = Stats::default();
        for reason in DropReason::ALL {
            assert_eq!(stats.dropped(reason), 0, "{reason:?}");
            stats.count_drop(reason);
            assert_eq!(stats.dropped(reason), 1);
        }
        let names: std::collections::BTreeSet<_> = DropReason::ALL
            .iter()
            .map(|reason| reason.as_str())
            .collect();
        assert_eq!(names.len(), DropReason::ALL.len());
    }
}
