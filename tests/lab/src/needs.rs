//! What a test needs from the machine, and what happens if the machine lacks it.
//!
//! The test harness cannot ignore a test that has started. Such a test therefore prints `SKIPPED`
//! with the reason, and passes; the executable's last line counts these tests. With
//! `LAB_FORBID_SKIPS=1`, which `.ci/run` sets, such a test fails.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};

use crate::netns::{Users, unshare};
use crate::process::output;

const FORBID_SKIPS: &str = "LAB_FORBID_SKIPS";

/// The names of the tests that this process has skipped.
static SKIPPED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

#[derive(Clone, Copy, Debug)]
pub enum Need {
    Root,
    Ipv6,
    /// User and network namespaces, in which `tc` can drop packets.
    Namespaces,
    /// TUN devices inside an unprivileged network namespace.
    Tun,
    /// Namespaces in which root can start processes of other users.
    SeveralUsers,
    Nftables,
    Conntrack,
    Fuse,
    Curl,
}

impl Need {
    /// Tests whether this machine meets the need, by trying it. Any change is confined to a
    /// temporary namespace.
    pub fn check(self) -> Result<()> {
        let inside = |users| unshare(users, "sh");
        let (name, mut shell, script) = match self {
            Need::Root => ("root", Command::new("sh"), "test $(id -u) = 0"),
            Need::Ipv6 => ("IPv6", Command::new("sh"), "test -e /proc/net/if_inet6"),
            Need::Namespaces => (
                "network namespaces, ip and tc",
                inside(Users::One),
                "ip link add name one type veth peer name two; \
                 tc qdisc add dev lo clsact; \
                 tc filter add dev lo egress protocol ip u32 match ip dst 127.0.0.2/32 \
                 action mirred egress redirect dev one",
            ),
            Need::Tun => (
                "network namespaces, and access to /dev/net/tun",
                inside(Users::One),
                "ip tuntap add dev one mode tun",
            ),
            Need::SeveralUsers => (
                "tc, and root or newuidmap with a range in /etc/subuid",
                inside(Users::Several),
                "tc qdisc add dev lo clsact",
            ),
            Need::Nftables => (
                "nft, IPv6, and root or newuidmap with a range in /etc/subuid",
                inside(Users::Several),
                "test -e /proc/net/if_inet6; nft add table ip one",
            ),
            Need::Conntrack => (
                "nft, conntrack, and root or newuidmap with a range in /etc/subuid",
                inside(Users::Several),
                "nft add table ip one; conntrack -F",
            ),
            Need::Curl => ("curl", Command::new("sh"), "curl --version"),
            Need::Fuse => (
                "root and FUSE",
                Command::new("sh"),
                "unshare --mount true </dev/fuse",
            ),
        };
        output(shell.args(["-ec", script]))
            .map(drop)
            .with_context(|| format!("needs {name}"))
    }

    /// Whether this machine lacks the requirement, so that the test must leave out what depends on
    /// it. If so, reports that with [`skip`].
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
    let test = thread.name().unwrap_or("a test");
    print_uncaptured(&format!("SKIPPED {test}: {reason}\n"));

    let mut skipped = SKIPPED.lock().unwrap_or_else(PoisonError::into_inner);
    if skipped.is_empty() {
        #[expect(unsafe_code, reason = "the harness has no hook after its last test")]
        // SAFETY: the function takes no arguments, and does not unwind.
        unsafe {
            libc::atexit(print_count);
        }
    }
    skipped.insert(test.to_owned());
}

extern "C" fn print_count() {
    let count = SKIPPED.lock().unwrap_or_else(PoisonError::into_inner).len();
    print_uncaptured(&format!(
        "SKIPPED {count} of the tests that are counted as passed. The reasons are above.\n\n"
    ));
}

/// Writes directly to standard error. The test harness would capture `eprintln!`, and hide the text
/// because the test passes.
fn print_uncaptured(text: &str) {
    let _ = std::io::stderr().write_all(text.as_bytes());
}
