//! Access to the Kubernetes API for the root service and for commands that run as root. The agent
//! does not use this module.

mod client;
pub(super) mod cluster_info;
mod credentials;
mod identity;
mod kubeconfig;
pub(super) mod objects;
mod plugin;
pub(super) mod rights;
#[cfg(test)]
mod tests;
mod transport;

pub(super) use client::{Backoff, Client, Stored, explain, is_anonymous, is_of_api, is_refused};
pub use kubeconfig::fuzz;
pub(super) use kubeconfig::{APISERVER_NAME, Kubeconfig};
pub(super) use transport::{API_TIMEOUT, Cause, TransportError, WRITE_TIMEOUT};
