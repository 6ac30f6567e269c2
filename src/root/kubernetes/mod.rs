//! Root's access to the Kubernetes API. The agent never uses it.

mod client;
pub(super) mod cluster_info;
mod kubeconfig;
pub(super) mod objects;
mod transport;

pub(super) use client::{Backoff, Client, Stored, explain, is_refused};
pub(super) use kubeconfig::Kubeconfig;
pub(super) use transport::{API_TIMEOUT, APISERVER_NAME};
