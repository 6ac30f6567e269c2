//! What the catalog makes of a signed item.

use crate::engine::NodeId;
use crate::gossip::wire::{Record, View};

/// The result of merging an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Merged {
    /// The given node's record is new.
    Record(NodeId),
    /// This core member's view is new, and replaces `before`.
    View {
        author: NodeId,
        before: Option<View>,
    },
    /// The tombstone of this node is new. `dropped` is the name in the record that it
    /// has ended, if one was held.
    Tombstone {
        node: NodeId,
        dropped: Option<String>,
    },
    Unchanged,
    /// The held item is newer: it is returned, for the sender.
    Outdated(Vec<u8>),
    /// Another record with this node's name. `is_ahead`: it is not older than the record that this
    /// node has signed last.
    OwnRecord {
        record: Record,
        is_ahead: bool,
    },
    /// The tombstone of this generation of this node itself.
    OwnTombstone(u64),
    /// The maximum number of items is held.
    Full,
}
