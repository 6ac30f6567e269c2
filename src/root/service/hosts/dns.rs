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

/// Whether `addresses`, an answer from the name servers in `resolv_conf`, came from prismesh's own
/// entry in `/etc/hosts` and not from real DNS.
pub(super) async fn echoes(resolv_conf: &'static str, addresses: &[IpAddr]) -> bool {
    let leads_there = async |name: String| {
        let answer = ask_name_servers(resolv_conf, &name).await;
        answer.is_ok_and(|answer| answer.addrs.iter().any(|ip| addresses.contains(ip)))
    };
    // The second lookup, of a name that does not exist, rules out wildcard DNS servers, which
    // resolve every name.
    !addresses.is_empty()
        && leads_there(format!("{MARK}.")).await
        && !leads_there(format!("no-{MARK}.")).await
}

/// Whether the upstream servers of a local DNS forwarder resolve `name`. False if they are unknown.
pub(super) async fn resolves_upstream(name: &str) -> bool {
    for path in UPSTREAM_FILES {
        // Ignore an answer that only repeats prismesh's entry in `/etc/hosts`: the upstream server
        // may itself be a local forwarder that reads that file.
        if Path::new(path).exists()
            && let Ok(answer) = ask_name_servers(path, name).await
            && !echoes(path, &answer.addrs).await
        {
            return true;
        }
    }
    false
}
