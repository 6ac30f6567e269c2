//! Drops all packets of an address, on loopback and on the links to machines.
//!
//! `tc` redirects the packets, resets included, into a virtual Ethernet
//! pair whose other end discards them. That needs no firewall in the kernel.

use std::io::Write as _;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::netns::run;
use crate::process::{command, output};

/// Brings loopback up, and makes the pair of devices that discards packets.
pub(crate) const PREPARE: [&str; 5] = [
    "ip link set lo up",
    "ip link add blackhole type veth peer name discard",
    "ip link set blackhole up",
    "ip link set discard up",
    "tc qdisc add dev lo ingress_block 2 egress_block 1 clsact",
];

/// Each `tc` filter gets a unique preference (`pref`), by which it is deleted later.
static NEXT_PREFERENCE: AtomicU32 = AtomicU32::new(0);
/// How many `tc` filter preferences are used in rotation. The kernel assigns higher numbers itself.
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
        let preference = 2 + NEXT_PREFERENCE.fetch_add(1, Ordering::Relaxed) % PREFERENCES;
        change_filters("add", &filter(addr, direction, preference))?;
        self.preferences.push(preference);
        Ok(self)
    }
}

impl Drop for Blackhole {
    fn drop(&mut self) {
        for preference in &self.preferences {
            let _ = change_filters("del", &format!("pref {preference}"));
        }
    }
}

/// Lets the packets of an IPv4 address pass all blackholes, for as long as the namespace exists.
pub fn exempt(addr: IpAddr) -> Result<()> {
    // `tc` stops at the first filter that matches. These filters come first (`pref 1`) and have no
    // action, so the packets never reach a blackhole's filter.
    ["src", "dst"].into_iter().try_for_each(|field| {
        let filter = format!("pref 1 protocol ip u32 match ip {field} {addr}/32 classid 1:1");
        change_filters("add", &filter)
    })
}

/// Applies all blackholes to another device too. The devices share a block of filters for each direction.
pub(crate) fn include(device: &str) -> Result<()> {
    run(&format!(
        "tc qdisc add dev {device} ingress_block 2 egress_block 1 clsact"
    ))
}

/// Changes the filters of both directions with a single run of `tc`. Starting `tc` twice would
/// lengthen a short fault.
fn change_filters(verb: &str, filter: &str) -> Result<()> {
    let (input, mut commands) = std::io::pipe()?;
    for block in [1, 2] {
        writeln!(commands, "filter {verb} block {block} {filter}")?;
    }
    drop(commands);
    output(command("tc").args(["-batch", "-"]).stdin(input)).map(drop)
}

fn filter(addr: IpAddr, direction: Direction, preference: u32) -> String {
    let field = if direction == Direction::To {
        "dst"
    } else {
        "src"
    };
    format!(
        "pref {preference} protocol ip u32 match ip {field} {addr}/32 action mirred egress redirect dev blackhole"
    )
}
