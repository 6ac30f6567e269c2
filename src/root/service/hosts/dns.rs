//! Tells an answer of DNS from an answer that comes from our entry in `/etc/hosts`.
//!
//! A local forwarder, such as systemd-resolved or dnsmasq, reads that file itself, and then *echoes*
//! our entry. Such a server is recognised because it also resolves the entry's [`MARK`].

use std::net::IpAddr;
use std::path::Path;

use super::entry::MARK;
use crate::names::ask_name_servers;

/// Where forwarders list the servers that they ask.
const UPSTREAM_FILES: [&str; 3] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];

/// Whether the servers in the file `resolv_conf` answer from an entry with these addresses.
pub(super) async fn echoes(resolv_conf: &'static str, addresses: &[IpAddr]) -> bool {
    let leads_there = async |name: String| {
        let answer = ask_name_servers(resolv_conf, &name).await;
        answer.is_ok_and(|answer| answer.addrs.iter().any(|ip| addresses.contains(ip)))
    };
    // The second lookup rules out wildcard DNS servers, which resolve every name.
    !addresses.is_empty()
        && leads_there(format!("{MARK}.")).await
        && !leads_there(format!("no-{MARK}.")).await
}

/// Whether the servers behind a local forwarder are known, and resolve the name.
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
