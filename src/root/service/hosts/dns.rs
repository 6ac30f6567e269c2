//! Distinguishes real DNS answers from those that only repeat prismesh's entry in `/etc/hosts`.
//!
//! A local forwarder, such as systemd-resolved or dnsmasq, reads that file itself, and then
//! *echoes* our entry. To recognise such a server, this module looks up [`MARK`], a host alias that
//! exists only in our entry.

use std::net::IpAddr;

use anyhow::Result;

use super::entry::MARK;
use crate::names::{LookupError, ask_name_servers};
use crate::world::real::exists;

/// The files in which local DNS forwarders list their upstream servers.
const UPSTREAM_FILES: [&str; 3] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];

/// Whether `addresses`, an answer from the name servers in `resolv_conf`, came from prismesh's own
/// entry in `/etc/hosts` and not from real DNS.
pub(super) async fn echoes(resolv_conf: &'static str, addresses: &[IpAddr]) -> Result<bool> {
    let leads_there = async |name: String| {
        let answer = addresses_of(resolv_conf, &name).await?;
        anyhow::Ok(answer.iter().any(|ip| addresses.contains(ip)))
    };
    // The second lookup, of a name that does not exist, rules out wildcard DNS servers, which
    // resolve every name.
    Ok(!addresses.is_empty()
        && leads_there(format!("{MARK}.")).await?
        && !leads_there(format!("no-{MARK}.")).await?)
}

/// Whether the upstream servers of a local DNS forwarder resolve `name`. False if they are unknown.
pub(super) async fn resolves_upstream(name: &str) -> Result<bool> {
    for path in UPSTREAM_FILES {
        if !exists(path)? {
            continue;
        }
        // Ignore an answer that only repeats prismesh's entry in `/etc/hosts`: the upstream server
        // may itself be a local forwarder that reads that file.
        let answer = addresses_of(path, name).await?;
        if !answer.is_empty() && !echoes(path, &answer).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn addresses_of(resolv_conf: &'static str, name: &str) -> Result<Vec<IpAddr>> {
    match ask_name_servers(resolv_conf, name).await {
        Err(LookupError::NoAddress(_)) => Ok(Vec::new()),
        answer => Ok(answer?.addrs),
    }
}
