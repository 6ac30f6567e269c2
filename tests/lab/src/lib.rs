//! A control plane of real processes on loopback, its clients, and the faults that tests inject.

pub mod apiserver;
pub mod behaviour;
pub mod ca;
pub mod client;
pub mod cluster;
pub mod kubernetes;
pub mod load;
pub mod load_balancer;
pub mod netns;
pub mod network;
pub mod process;
pub(crate) mod procfs;
pub mod request_log;
pub mod status;
pub mod subnet;
pub mod testing;
pub mod watcher;
