//! All code that has credentials or capabilities. Only `cli` imports this module.
//!
//! One process runs as root all the time: the root [`service`]. Operators run the [`commands`]. The
//! other modules are what these two use. None of it trusts the agent, and the agent needs none of it
//! to keep serving.

mod cluster;
pub(crate) mod commands;
mod control_plane;
mod keys;
mod kubernetes;
mod node;
mod pods;
mod problems;
mod redirect;
#[cfg(test)]
mod samples;
pub(crate) mod service;

pub use kubernetes::fuzz as fuzz_kubeconfig;
