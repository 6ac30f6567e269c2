//! Removals: how a removal enters the cluster at this node, and how it spreads.
//!
//! A core member that gets a new one, by its admin port or from a worker, pushes it to the other core members and to all workers.
//! A worker delivers it to one core member. Nodes that miss the push learn of the removal later: core members by chitchat,
//! workers by the digest in their next Report.

use tokio::time::Instant;

use super::{Exchange, Merged, NodeId};
use crate::gossip::wire::{Item, ItemError, SignedItem};

/// A removal that this node holds now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptedRemoval {
    /// The name of the removed node.
    pub name: String,
    /// Its records up to this generation are void.
    pub generation: u64,
    /// The removal was not held before.
    pub is_new: bool,
}

/// Why a removal is rejected. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForgetError {
    /// It is not signed with the full keyring of this cluster.
    #[error("{0}")]
    Item(#[from] ItemError),
    /// It is signed, but it is a record or a view.
    #[error("expected a removal, got a record or a view")]
    NotARemoval,
    /// It would remove the node that got it.
    #[error("this is the node that would be removed; stop its agent instead, and ask another node's agent")]
    OwnNode,
    /// It would have no effect.
    #[error("the node has started again, or another machine has its name; stop that agent and try again")]
    Outdated,
    /// The maximum number of removals is held.
    #[error("the maximum number of removals is reached; rotate the key, which drops those that the old key has signed")]
    Full,
    /// Gossip is off or is being restarted, or this node was removed.
    #[error("gossip does not run on this node now")]
    NotRunning,
}

impl Exchange {
    /// Takes a removal that an administrator has signed, and spreads it.
    pub(crate) fn forget(&mut self, now: Instant, bytes: &[u8]) -> Result<AcceptedRemoval, ForgetError> {
        if self.is_removed {
            return Err(ForgetError::NotRunning);
        }
        let signed = SignedItem::verify(bytes, self.catalog.keyring(), self.catalog.cluster())?;
        let Item::Removal(removal) = signed.item else { return Err(ForgetError::NotARemoval) };
        let node = NodeId::of(&removal.name);
        if node == self.node {
            return Err(ForgetError::OwnNode);
        }
        if self.catalog.has_later_record(node, removal.generation) {
            return Err(ForgetError::Outdated);
        }
        let is_new = match self.merge(now, bytes)? {
            Merged::Full => return Err(ForgetError::Full),
            Merged::Removal { .. } => true,
            _ => false,
        };
        if is_new {
            self.spread_removal(now, node);
        }
        Ok(AcceptedRemoval { name: removal.name, generation: removal.generation, is_new })
    }

    pub(super) fn spread_removal(&mut self, now: Instant, node: NodeId) {
        let Some(removal) = self.catalog.signed(node).cloned() else { return };
        if self.config.core {
            self.push_to_all(now, node, &removal);
        } else {
            self.schedule.deliver(now, &removal);
        }
    }
}
