//! Drops all packets of a loopback address.
//!
//! `tc` redirects the packets, resets included, from the loopback device into a virtual Ethernet
//! pair whose other end discards them. That needs no firewall in the kernel.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::netns::run;

/// Brings loopback up, and makes the pair of devices that discards packets.
pub(crate) const PREPARE: [&str; 5] = [
    "ip link set lo up",
    "ip link add blackhole type veth peer name discard",
    "ip link set blackhole up",
    "ip link set discard up",
    "tc qdisc add dev lo clsact",
];

/// Each filter has a preference of its own, by which it is removed.
static NEXT_PREFERENCE: AtomicU32 = AtomicU32::new(0);
/// The kernel assigns higher preferences itself.
const PREFERENCES: u32 = 40_000;

/// Which packets of an address are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Direction {
    To,
    From,
}

/// Drops the packets of an IPv4 address until this value is dropped.
#[must_use = "packets pass again when this is dropped"]
pub struct Blackhole {
    preferences: Vec<u32>,
}

impl Blackhole {
    /// Drops packets in both directions.
    pub fn start(addr: IpAddr) -> Result<Blackhole> {
        Blackhole::one_way(addr, Direction::To)?.with(addr, Direction::From)
    }

    pub fn one_way(addr: IpAddr, direction: Direction) -> Result<Blackhole> {
        Blackhole {
            preferences: Vec::new(),
        }
        .with(addr, direction)
    }

    fn with(mut self, addr: IpAddr, direction: Direction) -> Result<Blackhole> {
        let preference = 1 + NEXT_PREFERENCE.fetch_add(1, Ordering::Relaxed) % PREFERENCES;
        run(&filter(addr, direction, preference))?;
        self.preferences.push(preference);
        Ok(self)
    }
}

impl Drop for Blackhole {
    fn drop(&mut self) {
        for preference in &self.preferences {
            let _ = run(&format!("tc filter del dev lo egress pref {preference}"));
        }
    }
}

/// The command that starts dropping packets.
pub(crate) fn filter(addr: IpAddr, direction: Direction, preference: u32) -> String {
    let field = if direction == Direction::To {
        "dst"
    } else {
        "src"
    };
    format!(
        "tc filter add dev lo egress pref {preference} protocol ip u32 match ip {field} {addr}/32 action mirred egress redirect dev blackhole"
    )
}
