//! The size and the duration of a measurement.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::cluster::MAX_NODES;
use lab::{netns, procfs, span};

/// Upper estimate for the memory of a process, in bytes. The private pages of an agent take 5 to
/// 10 MB.
const MEMORY_PER_PROCESS: u64 = 32 << 20;
/// Processes other than the nodes' agents: agents without gossip, a new worker, apiservers.
const OTHER_PROCESSES: u64 = 8;
/// Maximum of the durations that can be set.
const MAX_DURATION: Duration = Duration::from_secs(3600);

/// The options of `simulations gossip`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of agents
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=i64::from(MAX_NODES)))]
    pub(crate) nodes: u8,
    /// Number of them that are core members: control-plane nodes, each with an apiserver
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) core: u8,
    /// Number of further workers that run only gossip, all in this process, as load for the core
    /// members
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=16_000))]
    pub(crate) light_workers: u16,
    /// How long idle agents are measured: 30s, 2m
    #[arg(long = "for", default_value = "60s", value_name = "SPAN", value_parser = span::parse)]
    pub(crate) duration_ms: u64,
    /// Delay before that, in which the agents settle
    #[arg(long = "settle", default_value = "15s", value_name = "SPAN", value_parser = span::parse)]
    pub(crate) settle_ms: u64,
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
}

impl Options {
    pub(crate) fn validate(&self) -> Result<()> {
        ensure!(
            self.nodes > self.core,
            "{} nodes, {} of them core members: there is no worker",
            self.nodes,
            self.core
        );
        let measured = self.duration_ms > 0 && self.idle_duration() <= MAX_DURATION;
        ensure!(
            measured,
            "idle agents are measured for 1 ms to {MAX_DURATION:?}"
        );
        ensure!(
            Duration::from_millis(self.settle_ms) <= MAX_DURATION,
            "agents settle for at most {MAX_DURATION:?}"
        );
        let needed = (u64::from(self.nodes) + OTHER_PROCESSES) * MEMORY_PER_PROCESS;
        let available = procfs::available_memory()?;
        ensure!(
            // The process outside the namespace has checked this already.
            netns::is_inside() || needed <= available,
            "{} nodes may need {} MB of memory, but only {} MB are available",
            self.nodes,
            needed >> 20,
            available >> 20
        );
        Ok(())
    }

    pub(crate) fn idle_duration(&self) -> Duration {
        Duration::from_millis(self.duration_ms)
    }
}
