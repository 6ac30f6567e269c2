//! Root's access to the Kubernetes API. The agent never uses it.

mod client;
pub(super) mod cluster_info;
mod transport;

pub(super) use client::{Backoff, Client, Stored, explain, is_refused};
