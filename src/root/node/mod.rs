//! This machine: prismesh's own files and user, and the files and processes of Kubernetes.

pub(super) mod choices;
pub(super) mod client_file;
pub(super) mod clients;
pub(super) mod installers;
pub(super) mod kubeconfig_file;
mod proxy_variables;
pub(super) mod resolve;
pub(super) mod state;
pub(super) mod status;
pub(super) mod user;
