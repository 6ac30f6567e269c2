//! How the nodes of a cluster share the keys of gossip.

pub(super) mod secret;
pub(super) mod store;
