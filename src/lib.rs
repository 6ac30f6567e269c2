//! prismesh: a node-local proxy for the Kubernetes API that learns the control plane by gossip.
pub mod admin;
pub mod agent;
pub mod cli;
pub mod config;
pub mod engine;
pub mod gossip;
pub mod log;
pub mod metrics;
mod mutex;
pub mod names;
pub mod probe;
pub mod proxy;
pub mod service;
pub mod supervise;
pub mod world;

/// Makes a property test store its failing cases beside its source: those of `parse.rs` in `parse.regressions`.
#[cfg(test)]
fn proptest_config() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, FileFailurePersistence};
    Config::with_failure_persistence(FileFailurePersistence::WithSource("regressions"))
}
