//! prismesh: a node-local proxy for the Kubernetes API that learns the control plane by gossip.
//!
//! This crate is a program. Its only public API is [`cli::main`].

mod admin;
mod agent;
pub mod cli;
mod config;
mod engine;
mod gossip;
#[doc(hidden)]
pub mod internal;
mod log;
mod names;
mod probe;
mod protection;
mod proxy;
mod report;
mod root;
mod support;
mod world;

/// The configuration of property tests. It uses the test suite's random seed, and saves failing
/// cases next to the source file, such as `parse.regressions` for `parse.rs`.
#[cfg(test)]
fn proptest_config() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, FileFailurePersistence, RngSeed};
    Config {
        rng_seed: RngSeed::Fixed(lab::seed::test_seed()),
        ..Config::with_failure_persistence(FileFailurePersistence::WithSource("regressions"))
    }
}
