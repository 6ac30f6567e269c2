//! What a test needs from the machine, and what happens if the machine lacks it.
//!
//! The test harness cannot ignore a test that has started. Such a test therefore prints `SKIPPED`
//! with the reason, and passes. With `LAB_FORBID_SKIPS=1`, which `.ci/run` sets, it fails.

use std::io::Write as _;
use std::process::Command;

use anyhow::{Context, Result};

use crate::process::output;

const FORBID_SKIPS: &str = "LAB_FORBID_SKIPS";

#[derive(Clone, Copy, Debug)]
pub enum Need {
    Root,
    Ipv6,
    /// User and network namespaces, in which `tc` can drop packets.
    Namespaces,
    /// TUN devices in such a namespace.
    Tun,
    /// Network and mount namespaces that keep the users of the machine.
    RootNamespaces,
    Nftables,
    Conntrack,
    Fuse,
}

impl Need {
    /// Tries what is needed. Changes nothing outside a namespace that ends at once.
    pub fn check(self) -> Result<()> {
        let (name, script) = match self {
            Need::Root => ("root", "test $(id -u) = 0"),
            Need::Ipv6 => ("IPv6", "test -e /proc/net/if_inet6"),
            Need::Namespaces => (
                "network namespaces, ip and tc",
                "unshare --map-root-user --net --mount sh -ec '\
                 ip link add name one type veth peer name two; \
                 tc qdisc add dev lo clsact; \
                 tc filter add dev lo egress protocol ip u32 match ip dst 127.0.0.2/32 \
                 action mirred egress redirect dev one'",
            ),
            Need::Tun => (
                "network namespaces and TUN devices",
                "unshare --map-root-user --net ip tuntap add dev one mode tun",
            ),
            Need::RootNamespaces => (
                "root, network namespaces and tc",
                "unshare --net --mount tc qdisc add dev lo clsact",
            ),
            Need::Nftables => (
                "root, IPv6 and nft",
                "test -e /proc/net/if_inet6 && unshare --net nft add table ip one",
            ),
            Need::Conntrack => (
                "root, nft and conntrack",
                "unshare --net sh -ec 'nft add table ip one; conntrack -F'",
            ),
            Need::Fuse => ("root and FUSE", "unshare --mount true </dev/fuse"),
        };
        output(Command::new("sh").args(["-c", script]))
            .map(drop)
            .with_context(|| format!("needs {name}"))
    }

    /// Whether the current test must leave out what needs this. If so, reports that with [`skip`].
    #[must_use]
    pub fn is_missing(self) -> bool {
        self.check().inspect_err(skip).is_err()
    }
}

/// Reports that the current test, or a part of it, cannot run. Panics if skips are forbidden.
pub fn skip(reason: &anyhow::Error) {
    let is_forbidden = std::env::var_os(FORBID_SKIPS).is_some_and(|value| value == "1");
    assert!(
        !is_forbidden,
        "{FORBID_SKIPS} is set, and this test cannot run: {reason:#}"
    );
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("a test"));
    // The harness would capture `eprintln!`, and hide the line because the test passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
}
