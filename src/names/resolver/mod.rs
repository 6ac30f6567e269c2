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
//!
//! hickory-resolver answers each question, for one server and one family, over our [`transport`].
//! `docs/design/decisions/0007-dns-resolver.md` lists the cases that the library alone would fail.
//!
//! Both files are checked for changes at each look-up ([`files`]): a DHCP client may rewrite
//! resolv.conf at any time, and an administrator may move a load balancer by editing /etc/hosts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::world::{BoxFuture, Family, Lookup, LookupCallback, ResolveError, Resolver};

mod conf;
mod files;
mod search;
mod servers;
#[cfg(test)]
mod tests;
mod transport;

use conf::Conf;
use files::CachedFile;
pub(crate) use files::address_for;
pub(crate) use search::MAX_TTL;

const DNS_PORT: u16 = 53;
/// Look-ups in the hosts file cost little, and the file may change at any time.
const HOSTS_TTL: Duration = Duration::from_secs(10);

/// Resolves names as configured on this machine.
pub struct SystemResolver {
    hosts: Arc<CachedFile<Vec<IpAddr>>>,
    resolv_conf: Arc<CachedFile<Arc<Conf>>>,
    port: u16,
}

impl Default for SystemResolver {
    fn default() -> SystemResolver {
        SystemResolver::with_files("/etc/hosts".into(), "/etc/resolv.conf".into())
    }
}

impl SystemResolver {
    pub fn with_files(hosts: PathBuf, resolv_conf: PathBuf) -> SystemResolver {
        SystemResolver {
            hosts: CachedFile::new(hosts),
            resolv_conf: CachedFile::new(resolv_conf),
            port: DNS_PORT,
        }
    }

    async fn resolve(&self, name: &str, found: LookupCallback<'_>) -> Result<(), ResolveError> {
        let mut local = files::read_hosts(&self.hosts, name).await;
        let mut ttl = HOSTS_TTL;
        if local.is_empty() && is_localhost(name) {
            local = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            ttl = MAX_TTL;
        }
        if !local.is_empty() {
            for family in Family::ALL {
                let mut addrs = local.clone();
                addrs.retain(|ip| Family::of(*ip) == family);
                let lookup = Lookup {
                    addrs,
                    ttl,
                    complete: true,
                };
                found(family, Ok(lookup));
            }
            return Ok(());
        }

        let conf = files::read_conf(&self.resolv_conf, self.port).await;
        let candidates = conf
            .candidates(name)
            .map_err(|error| ResolveError::Other(Arc::new(error)))?;
        search::search(&conf, &candidates, found).await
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
