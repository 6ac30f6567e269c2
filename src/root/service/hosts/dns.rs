//! Asks name servers, without looking into `/etc/hosts`.
//!
//! A local forwarder, such as systemd-resolved or dnsmasq, reads that file itself, and then *echoes*
//! our entry. Such a server is recognised because it also resolves the entry's [`MARK`].

use std::net::IpAddr;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use tokio::time::timeout;

use super::entry::MARK;
use crate::names::{LOOKUP_TIMEOUT, SystemResolver};
use crate::world::{Family, Resolver as _};

/// Where forwarders list the servers that they ask.
const UPSTREAM_FILES: [&str; 3] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
];
/// Limits what a name server can make root write.
const MAX_ADDRESSES_PER_FAMILY: usize = 8;

pub(super) struct NameServers(SystemResolver);

pub(super) struct Answer {
    /// Sorted, and not empty.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) ttl: Duration,
}

impl NameServers {
    pub(super) fn of_clients() -> NameServers {
        NameServers::of_file("/etc/resolv.conf")
    }

    fn of_file(resolv_conf: &str) -> NameServers {
        // No file has the empty path.
        NameServers(SystemResolver::with_files("".into(), resolv_conf.into()))
    }

    /// [`None`] if no address arrives, for whatever reason. If only the question for one family
    /// fails, that family keeps its `earlier` addresses.
    pub(super) async fn resolve(&self, name: &str, earlier: &[IpAddr]) -> Option<Answer> {
        let (sender, answers) = mpsc::channel();
        let send = |family, answer| drop(sender.send((family, answer)));
        let _ = timeout(LOOKUP_TIMEOUT, self.0.lookup(name, &send)).await;

        let mut addresses = earlier.to_vec();
        let mut ttls = Vec::new();
        for (family, answer) in answers.try_iter() {
            let Ok(mut lookup) = answer else { continue };
            if !lookup.addrs.is_empty() {
                ttls.push(lookup.ttl);
            }
            lookup.addrs.sort();
            addresses.retain(|ip| Family::of(*ip) != family);
            addresses.extend(lookup.addrs.iter().take(MAX_ADDRESSES_PER_FAMILY));
        }
        addresses.sort();
        let ttl = ttls.into_iter().min()?;
        Some(Answer { addresses, ttl })
    }

    /// Whether the servers answer from an entry with these addresses.
    pub(super) async fn echo(&self, addresses: &[IpAddr]) -> bool {
        if addresses.is_empty() || !self.leads_to(&format!("{MARK}."), addresses).await {
            return false;
        }
        // Some servers answer every question with the same address.
        !self.leads_to(&format!("no-{MARK}."), addresses).await
    }

    async fn leads_to(&self, name: &str, addresses: &[IpAddr]) -> bool {
        let answer = self.resolve(name, &[]).await;
        answer.is_some_and(|answer| answer.addresses.iter().any(|ip| addresses.contains(ip)))
    }
}

/// Whether the servers behind a local forwarder are known, and resolve the name.
pub(super) async fn resolves_upstream(name: &str) -> bool {
    for path in UPSTREAM_FILES {
        let servers = NameServers::of_file(path);
        // One forwarder may list another.
        if Path::new(path).exists()
            && let Some(answer) = servers.resolve(name, &[]).await
            && !servers.echo(&answer.addresses).await
        {
            return true;
        }
    }
    false
}
