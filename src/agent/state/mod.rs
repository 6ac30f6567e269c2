//! What the agent keeps on disk for its next start.

pub(super) mod events;
pub(crate) mod files;
pub(super) mod learnt;
pub(crate) mod pause;
pub(super) mod retrying_store;
