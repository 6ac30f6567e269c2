//! Access to the Kubernetes API for the root service and for commands that run as root. The agent
//! does not use this module.

mod client;
pub(super) mod cluster_info;
mod kubeconfig;
pub(super) mod objects;
mod transport;

pub(super) use client::{Backoff, Client, Stored, explain, is_refused};
pub(super) use kubeconfig::Kubeconfig;
pub(super) use transport::{API_TIMEOUT, APISERVER_NAME, NO_HTTP2};
