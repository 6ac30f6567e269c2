//! The build script finds out what this machine can do. The program works without its results.
//!
//! Tests that the machine cannot run are compiled as `#[ignore]`, so that they are reported as ignored
//! and not as passed: the test harness cannot skip a test that has started. A static program gets
//! packed relocations, which make it 1 MB smaller, if the C library can read them.

use std::process::Command;

/// Each `cfg` is set if its shell command succeeds.
const CAPABILITIES: [(&str, &str); 6] = [
    (
        "has_namespaces",
        "unshare --map-root-user --net --mount sh -ec 'ip link add name one type veth peer name two; tc qdisc add dev lo clsact
         tc filter add dev lo egress protocol ip u32 match ip dst 127.0.0.2/32 action mirred egress redirect dev one'",
    ),
    ("has_tun", "unshare --map-root-user --net ip tuntap add dev one mode tun"),
    ("has_ipv6", "test -e /proc/net/if_inet6"),
    ("has_root", "test $(id -u) = 0"),
    ("has_nftables", "test $(id -u) = 0 -a -e /proc/net/if_inet6 && unshare --net --mount nft add table ip one"),
    ("has_fuse", "test $(id -u) = 0 && unshare --mount true </dev/fuse"),
];

/// With an older glibc the program would crash at its start. The C library of another target is unknown.
const CAN_PACK_RELOCATIONS: &str = r#"echo "$CARGO_CFG_TARGET_FEATURE" | grep -q crt-static && test "$HOST" = "$TARGET" &&
    getconf GNU_LIBC_VERSION | awk -F'[ .]' '{ is_new = $2 > 2 || $3 >= 36 } END { exit !is_new }'"#;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    for (name, command) in CAPABILITIES {
        println!("cargo::rustc-check-cfg=cfg({name})");
        if succeeds(command) {
            println!("cargo::rustc-cfg={name}");
        }
    }
    if succeeds(CAN_PACK_RELOCATIONS) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

fn succeeds(command: &str) -> bool {
    let output = Command::new("sh").args(["-c", command]).output();
    output.is_ok_and(|output| output.status.success())
}
