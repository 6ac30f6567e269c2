//! What the agent keeps on disk for its next start.

pub(super) mod files;
pub(super) mod learnt;
pub(super) mod pause;
pub(super) mod retrying_store;
