//! The rules by which a node protects its clients, apart from the choice of an apiserver.
//!
//! They are as pure as the engine, but no part of [`Engine`](crate::engine::Engine): the agent and the
//! root service call them directly.
//!
//! | module | decides |
//! |---|---|
//! | [`redirect`] | when the redirect is active |
//! | [`ownership`] | whether a redirected connection is meant for this cluster |
//! | [`sweep`] | which connections to a redirected address are reset |
//! | [`verdict`] | whether the node is protected |

pub(crate) mod headroom;
pub(crate) mod ownership;
pub(crate) mod redirect;
pub(crate) mod sweep;
#[cfg(test)]
mod tests;
pub(crate) mod verdict;
