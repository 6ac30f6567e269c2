//! Name resolution with /etc/hosts and the name servers of /etc/resolv.conf.
//!
//! The functions of the C library are unsuitable: they block a thread for as long as a name server
//! is silent, return no TTL, and wait for both address families. The price is that nsswitch.conf is
//! ignored, so that neither mDNS nor LDAP works. With these two files, this resolver finds the same
//! addresses as glibc, and is faster when something fails:
//!
//! - The resolver asks for both families at once, and reports each answer as soon as it arrives
//!   ([`search`]).
//! - The resolver asks the next name server when the previous server fails, or has not answered for
//!   300 ms ([`servers`]).
//! - The resolver sends the messages itself ([`exchange`]) and uses hickory-proto only to encode
//!   and decode them, because the address of a name server may have a scope (`fe80::1%eth0`), and
//!   so that a closed port is noticed at once.
//!
//! Both files are checked for changes at each look-up ([`files`]): a DHCP client may rewrite
//! resolv.conf at any time, and an administrator may move a load balancer by editing /etc/hosts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::world::{BoxFuture, Family, Lookup, LookupCallback, ResolveError, Resolver};

mod conf;
mod error;
mod exchange;
mod files;
mod search;
mod servers;
#[cfg(test)]
mod tests;

use files::{Hosts, ResolvConf};

const DNS_PORT: u16 = 53;
/// Some load balancers answer with a TTL of 0. This limits the number of look-ups.
const MIN_TTL: Duration = Duration::from_secs(5);
/// Limits how long a changed address can go unnoticed.
const MAX_TTL: Duration = Duration::from_secs(300);
/// Look-ups in the hosts file cost little, and the file may change at any time.
const HOSTS_TTL: Duration = Duration::from_secs(10);

/// Resolves names as configured on this machine.
pub struct SystemResolver {
    hosts: Hosts,
    resolv_conf: ResolvConf,
}

impl Default for SystemResolver {
    fn default() -> SystemResolver {
        SystemResolver::with_files("/etc/hosts".into(), "/etc/resolv.conf".into())
    }
}

impl SystemResolver {
    pub fn with_files(hosts: PathBuf, resolv_conf: PathBuf) -> SystemResolver {
        SystemResolver {
            hosts: Hosts::new(hosts),
            resolv_conf: ResolvConf::new(resolv_conf, DNS_PORT),
        }
    }

    async fn resolve(&self, name: &str, found: LookupCallback<'_>) -> Result<(), ResolveError> {
        let report_all = |addrs: &[IpAddr], ttl, complete| {
            for family in Family::ALL {
                let addrs = addrs
                    .iter()
                    .copied()
                    .filter(|ip| Family::of(*ip) == family)
                    .collect();
                found(
                    family,
                    Ok(Lookup {
                        addrs,
                        ttl,
                        complete,
                    }),
                );
            }
            Ok(())
        };
        let in_hosts = self.hosts.lookup(name).await;
        if !in_hosts.is_empty() {
            return report_all(&in_hosts, HOSTS_TTL, true);
        }
        if is_localhost(name) {
            return report_all(
                &[Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
                MAX_TTL,
                true,
            );
        }
        let conf = self.resolv_conf.current().await;
        let candidates = conf
            .candidates(name)
            .map_err(|error| ResolveError::Other(Arc::new(error)))?;
        search::search(conf, candidates, found).await
    }
}

impl Resolver for SystemResolver {
    fn lookup<'a>(
        &'a self,
        name: &'a str,
        found: LookupCallback<'a>,
    ) -> BoxFuture<'a, Result<(), ResolveError>> {
        Box::pin(self.resolve(name, found))
    }
}

/// These names always mean this machine (RFC 6761).
fn is_localhost(name: &str) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost")
}
