//! Drops or counts packets with nftables.
//!
//! The rules see packets when they arrive in a namespace. If a rule dropped them on their way out,
//! the sender's TCP would get an error, and would not treat them as lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};

use crate::netns::{self, Namespace};
use crate::process::{command, output};

static NEXT_TABLE: AtomicU32 = AtomicU32::new(0);

/// Rules that apply until this value is dropped.
#[must_use = "the rules are removed when this is dropped"]
pub struct PacketFilter {
    table: String,
    namespace: Option<Arc<Namespace>>,
}

impl PacketFilter {
    /// Adds rules for IPv4, separated by semicolons, to this namespace or else to that of the test.
    pub fn start(namespace: Option<Arc<Namespace>>, rules: &str) -> Result<PacketFilter> {
        ensure!(netns::is_inside(), "this is not the test's own namespace");
        let table = format!("table ip lab{}", NEXT_TABLE.fetch_add(1, Ordering::Relaxed));
        let filter = PacketFilter { table, namespace };
        filter.nft(&format!(
            "{} {{ chain arrival {{ type filter hook prerouting priority -400; {rules}; }}; }}",
            filter.table
        ))?;
        Ok(filter)
    }

    /// For each `counter` in the rules, the packets so far, and their bytes with IP headers.
    pub fn counters(&self) -> Result<Vec<(u64, u64)>> {
        let listing = self.nft(&format!("list {}", self.table))?;
        let mut counters = Vec::new();
        for rest in listing.split("counter packets ").skip(1) {
            let line = rest.lines().next().unwrap_or_default();
            let (packets, bytes) = line.split_once(" bytes ").context("no bytes")?;
            counters.push((packets.parse()?, bytes.parse()?));
        }
        Ok(counters)
    }

    fn nft(&self, script: &str) -> Result<String> {
        let run = || output(command("nft").arg(script));
        match &self.namespace {
            Some(namespace) => namespace.enter(run)?,
            None => run(),
        }
    }
}

impl Drop for PacketFilter {
    fn drop(&mut self) {
        let _ = self.nft(&format!("delete {}", self.table));
    }
}
