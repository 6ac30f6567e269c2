//! Distinguishes real DNS answers from those that only repeat prismesh's entry in `/etc/hosts`.
//!
//! A local forwarder, such as systemd-resolved or dnsmasq, reads that file itself, and then
//! *echoes* our entry. To recognise such a server, this module looks up [`MARK`], a host alias that
//! exists only in our entry.

use std::net::IpAddr;
use std::path::Path;

use super::entry::MARK;
use crate::names::ask_name_servers;

/// The files in which local DNS forwarders list their upstream servers.
const UPSTREAM_FILES: [&str; 3] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];

/// Whether the name servers in `resolv_conf` only repeat prismesh's entry in `/etc/hosts` when they
/// return `addresses`. Tests this by looking up the alias `MARK`, which exists only in that entry.
pub(super) async fn echoes(resolv_conf: &'static str, addresses: &[IpAddr]) -> bool {
    let leads_there = async |name: String| {
        let answer = ask_name_servers(resolv_conf, &name).await;
        answer.is_ok_and(|answer| answer.addrs.iter().any(|ip| addresses.contains(ip)))
    };
    // `MARK` is an alias that exists only in prismesh's entry, so a server that resolves it has
    // read that entry. The second lookup rules out wildcard DNS servers, which resolve every name.
    !addresses.is_empty()
        && leads_there(format!("{MARK}.")).await
        && !leads_there(format!("no-{MARK}.")).await
}

/// Whether the upstream servers of a local DNS forwarder resolve `name`. False if they are unknown.
pub(super) async fn resolves_upstream(name: &str) -> bool {
    for path in UPSTREAM_FILES {
        // An upstream server may itself be a local forwarder that answers from `/etc/hosts`.
        if Path::new(path).exists()
            && let Ok(answer) = ask_name_servers(path, name).await
            && !echoes(path, &answer.addrs).await
        {
            return true;
        }
    }
    false
}
