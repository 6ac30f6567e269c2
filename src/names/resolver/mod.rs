//! Resolves a name as Go's resolver does, because kubelet and most other clients use that.
//!
//! `/etc/hosts` is checked first. Then the name is expanded with the search domains, and the name
//! servers are queried in order, for A and AAAA records in parallel. Each look-up rereads
//! `/etc/hosts` and `resolv.conf`; `nsswitch.conf` is ignored. See
//! `docs/design/decisions/0007-dns-resolver.md` for the alternatives.

use std::fs::File;
use std::io::{self, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::stream::{FuturesOrdered, StreamExt as _};
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, Record, RecordType};
use tokio::time::timeout;

use crate::world::real::{on_own_thread, open_regular};
use crate::world::shortage::is_shortage;
use crate::world::{BoxFuture, Lookup, Resolver};

mod conf;
mod exchange;
mod hosts;

use conf::Conf;
pub(crate) use hosts::{MAX_HOSTS_BYTES, address_for};

pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Lower bound for TTLs. Some load balancers' records have a TTL of 0, which would cause constant
/// look-ups.
const MIN_TTL: Duration = Duration::from_secs(5);
/// Upper bound for TTLs, which limits how long a changed address can go unnoticed.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(300);
/// If a query has no answer after this time, the query for the next search domain starts beside it.
/// A silent name server then delays a look-up once, and not once for each domain.
const SEARCH_DELAY: Duration = Duration::from_millis(250);
/// Limits how many addresses a DNS answer can make the agent ping and the root service redirect.
const MAX_ADDRESSES_PER_FAMILY: usize = 16;

/// Why a look-up has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LookupError {
    /// This process cannot read one of the resolver's files. That says nothing about the name,
    /// which other programs may still resolve.
    #[error("cannot read {0}: {1}")]
    Unreadable(&'static str, io::Error),
    /// This process lacks a resource, which says nothing about the name either.
    #[error("cannot ask the name servers: {0}")]
    Shortage(io::Error),
    /// The name servers know no address for the name, or do not answer.
    #[error(transparent)]
    NoAddress(io::Error),
}

/// Resolves names as configured on this machine.
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn lookup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Lookup>> {
        Box::pin(async { look_up_name(name).await.map_err(io::Error::other) })
    }
}

/// Looks into `/etc/hosts`, and then asks this machine's name servers.
pub(crate) async fn look_up_name(name: &str) -> Result<Lookup, LookupError> {
    let key = name.trim_end_matches('.').to_ascii_lowercase();
    // `localhost` and `*.localhost` mean loopback, and are never sent to DNS (RFC 6761).
    let is_localhost = key.rsplit('.').next() == Some("localhost");
    let find = move |file| hosts::find_addresses(key.as_bytes(), BufReader::new(file));
    let mut addrs = read("/etc/hosts", find).await?;
    if addrs.is_empty() && is_localhost {
        addrs = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    }
    if addrs.is_empty() {
        return ask_name_servers(RESOLV_CONF, name).await;
    }
    Ok(Lookup {
        addrs: normalise(addrs),
        ttl: 2 * MIN_TTL,
        complete: true,
    })
}

/// Asks the name servers that the file `resolv_conf` lists, without looking into `/etc/hosts`.
pub(crate) async fn ask_name_servers(
    resolv_conf: &'static str,
    name: &str,
) -> Result<Lookup, LookupError> {
    let text = read(resolv_conf, conf::read).await?;
    let conf = Conf::parse(&text, conf::own_domain().as_deref());
    let candidates = conf.candidates(name).map_err(LookupError::NoAddress)?;
    let mut candidates = candidates.iter();
    let mut queries = FuturesOrdered::new();
    let mut failure = io::Error::other("DNS has no address for it");
    loop {
        queries.extend(candidates.next().map(|name| ask_both_families(&conf, name)));
        match timeout(SEARCH_DELAY, queries.next()).await {
            Ok(Some(Ok(records))) => {
                if let Some(lookup) = lookup(&records) {
                    return Ok(lookup);
                }
            }
            Ok(Some(Err(error))) if is_shortage(&error) => {
                return Err(LookupError::Shortage(error));
            }
            Ok(Some(Err(error))) => failure = error,
            Ok(None) => return Err(LookupError::NoAddress(failure)),
            Err(_) => {}
        }
    }
}

async fn ask_both_families(conf: &Conf, name: &Name) -> io::Result<Vec<Record>> {
    let [first_timeout, second_timeout] = conf.timeouts();
    let ask = |kind, limit| exchange::ask(conf, Query::query(name.clone(), kind), limit);
    let ask_twice = async |kind| match ask(kind, first_timeout).await {
        Ok(records) => Ok(records),
        Err(_) => ask(kind, second_timeout).await,
    };
    let (v4, mut v6) = tokio::join!(
        ask_twice(RecordType::A),
        ask(RecordType::AAAA, first_timeout)
    );
    // Retry the AAAA query only if the name has no IPv4 address. Some firewalls drop all AAAA
    // queries, and a retry would then slow down every look-up.
    if v6.is_err() && v4.as_ref().is_ok_and(|records| lookup(records).is_none()) {
        v6 = ask(RecordType::AAAA, second_timeout).await;
    }
    match (v4, v6) {
        (Ok(v4), Ok(v6)) => Ok([v4, v6].concat()),
        (Ok(records), _) | (_, Ok(records)) if lookup(&records).is_some() => Ok(records),
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

/// Collects all addresses in an answer, whatever their name: the server has already followed
/// CNAMEs.
fn lookup(records: &[Record]) -> Option<Lookup> {
    let mut addrs: Vec<_> = records
        .iter()
        .filter_map(|record| record.data.ip_addr())
        .collect();
    // Drop unusable addresses such as 0.0.0.0, which filtering name servers return for blocked
    // names.
    addrs.retain(|ip| !ip.is_unspecified() && !ip.is_multicast());
    if addrs.is_empty() {
        return None;
    }
    let ttl = records.iter().map(|record| record.ttl).min()?;
    Some(Lookup {
        addrs: normalise(addrs),
        ttl: Duration::from_secs(ttl.into()).clamp(MIN_TTL, MAX_TTL),
        complete: false,
    })
}

/// Sorts and deduplicates addresses, and caps their number per IP family. Keeping the lowest ones
/// makes the result independent of the order in the answer.
fn normalise(addrs: Vec<IpAddr>) -> Vec<IpAddr> {
    let mut addrs: Vec<_> = addrs.into_iter().map(|ip| ip.to_canonical()).collect();
    addrs.sort();
    addrs.dedup();
    let families = addrs.chunk_by(|addr, next| addr.is_ipv4() == next.is_ipv4());
    families
        .flat_map(|family| family.iter().take(MAX_ADDRESSES_PER_FAMILY))
        .copied()
        .collect()
}

/// Reads and parses a file on another thread. As in Go, a file that is missing or forbidden counts as
/// empty, and so does one that is no regular file, such as `/dev/null`. There is no timeout, because
/// each retry on a hung file system would block another thread.
async fn read<T: Default + Send + 'static>(
    path: &'static str,
    parse: impl FnOnce(File) -> io::Result<T> + Send + 'static,
) -> Result<T, LookupError> {
    use io::ErrorKind::{InvalidInput, NotFound, PermissionDenied};
    let parsed = on_own_thread(move || match open_regular(path.as_ref(), 0) {
        Err(error) if matches!(error.kind(), NotFound | PermissionDenied | InvalidInput) => {
            Ok(T::default())
        }
        opened => parse(opened?),
    });
    let parsed = parsed.await.flatten();
    parsed.map_err(|error| LookupError::Unreadable(path, error))
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::rr::RData;
    use hickory_resolver::proto::rr::rdata::CNAME;

    use super::*;

    fn record(ip: &str, ttl: u32) -> Record {
        Record::from_rdata(Name::root(), ttl, ip.parse::<IpAddr>().unwrap().into())
    }

    #[test]
    fn the_ttl_is_bounded_and_includes_that_of_an_alias() {
        for (ttl, expected) in [(0, 5), (60, 60), (86_400, 300)] {
            let alias = Record::from_rdata(Name::root(), ttl, RData::CNAME(CNAME(Name::root())));
            let found = lookup(&[alias, record("10.0.0.1", 999)]).unwrap();
            assert_eq!((found.addrs.len(), found.ttl.as_secs()), (1, expected));
        }
    }

    #[test]
    fn a_blocked_name_has_no_address() {
        assert_eq!(lookup(&[record("0.0.0.0", 60), record("::", 60)]), None);
    }

    #[test]
    fn many_addresses_of_one_family_do_not_displace_the_other() {
        let mut records: Vec<_> = (1..99)
            .map(|n| record(&format!("10.0.0.{n}"), 60))
            .collect();
        records.push(record("fd00::1", 60));
        let addrs = lookup(&records).unwrap().addrs;
        assert!(addrs.len() == 17 && addrs[16].is_ipv6());
    }

    #[tokio::test]
    async fn localhost_never_leaves_the_machine() {
        let found = SystemResolver.lookup("api.LOCALHOST.").await.unwrap();
        assert!(found.complete && found.addrs.iter().all(IpAddr::is_loopback));
    }
}
