//! One question to all name servers, in the order of the configuration.
//!
//! Name servers may know different things. With split-horizon DNS, the first server may be the
//! company's and know the name, while the second server denies the name or returns a public
//! address. The first answer to arrive is therefore not always the right answer:
//!
//! - The next server is asked when the previous server fails, or has not answered for
//!   [`NEXT_SERVER_DELAY`].
//! - A server's answer counts when all previous servers have failed, or have not answered for
//!   [`PREFERENCE_TIMEOUT`] ([`PREFERENCE_TIMEOUT_WITH_ADDRESS`] if the answer has an address).
//! - For a minute after that, answers of the silent servers are not awaited.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hickory_resolver::Resolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::{Name, RecordType};
use tokio::time::{Instant, sleep_until, timeout};

use super::conf::{Conf, Server};
use super::transport::{QUERY_TIMEOUT, Transport};
use crate::world::Family;

/// After this time without an answer the next server is asked as well. Cached answers arrive
/// earlier. glibc waits for 5 s.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(300);
/// How long the answer of a preferred server is awaited.
const PREFERENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The shorter wait that applies once another server has returned an address: the preferred server
/// is then probably down.
const PREFERENCE_TIMEOUT_WITH_ADDRESS: Duration = Duration::from_millis(600);

#[derive(Clone, Debug)]
pub(super) enum Answer {
    /// The addresses of the name, and their TTL.
    Addresses(Vec<IpAddr>, Duration),
    /// The name exists without an address of this family.
    NoData,
    /// The name does not exist in any family.
    NoName,
    /// The address of each name server that was asked, with its error.
    Failed(Vec<String>),
}

/// Asks the name servers for the addresses of a name in one family.
pub(super) async fn query_servers(conf: &Conf, name: &Name, family: Family) -> Answer {
    if family == Family::V6 && conf.no_aaaa {
        return Answer::NoData;
    }
    let mut in_flight = FuturesUnordered::new();
    // For each server that was asked: since when its answer is awaited.
    let mut awaited: Vec<Option<Instant>> = Vec::new();
    let mut best: Option<(usize, Answer)> = None;
    let mut errors = Vec::new();
    let mut next_at = Instant::now();
    loop {
        // With an answer, wait only for the servers that are preferred to its sender.
        let mut accept_at = None;
        if let Some((sender, answer)) = &best {
            let Some(since) = awaited[..*sender].iter().flatten().max() else {
                return answer.clone();
            };
            accept_at = Some(match answer {
                Answer::Addresses(..) => *since + PREFERENCE_TIMEOUT_WITH_ADDRESS,
                _ => *since + PREFERENCE_TIMEOUT,
            });
        }
        let next = awaited.len();
        tokio::select! {
            biased;
            Some((index, result)) = in_flight.next() => {
                let server: &Server = &conf.servers[index];
                awaited[index] = None;
                server.record_response(family, !matches!(result, Err(NetError::Timeout)));
                match result {
                    Ok(_) if best.as_ref().is_some_and(|(sender, _)| *sender < index) => {}
                    Ok(answer) => best = Some((index, answer)),
                    Err(error) => {
                        errors.push(format!("{server}: {error}"));
                        next_at = Instant::now();
                    }
                }
            }
            () = sleep_until(next_at), if best.is_none() && next < conf.servers.len() => {
                let server = &conf.servers[next];
                in_flight.push(async move { (next, query_server(conf, server, name, family).await) });
                if server.is_unresponsive(family) {
                    awaited.push(None);
                } else {
                    awaited.push(Some(Instant::now()));
                    next_at = Instant::now() + NEXT_SERVER_DELAY;
                }
            }
            () = sleep_until(accept_at.unwrap_or(next_at)), if accept_at.is_some() => {
                for (since, server) in awaited.iter_mut().zip(&conf.servers) {
                    if since.take().is_some_and(|since| since.elapsed() >= PREFERENCE_TIMEOUT) {
                        server.record_response(family, false);
                    }
                }
            }
            else => return Answer::Failed(errors),
        }
    }
}

/// Asks through a resolver that knows only this server: hickory takes a SERVFAIL as final, even if
/// it has other servers.
async fn query_server(
    conf: &Conf,
    server: &Server,
    name: &Name,
    family: Family,
) -> Result<Answer, NetError> {
    let transport = Transport {
        server: server.address()?,
        tcp_only: conf.use_vc,
        runtime: TokioRuntimeProvider::default(),
    };
    let servers = vec![NameServerConfig::udp(transport.server.ip())];
    let config = ResolverConfig::from_parts(None, Vec::new(), servers);
    let mut builder = Resolver::builder_with_config(config, transport);
    let options = builder.options_mut();
    options.use_hosts_file = ResolveHosts::Never;
    options.cache_size = 0;
    options.attempts = 0;
    options.timeout = QUERY_TIMEOUT;
    options.preserve_intermediates = false;
    // Old servers reject EDNS, and the addresses of a control plane need no large datagram.
    options.edns0 = false;
    let resolver = builder.build()?;

    let kind = match family {
        Family::V4 => RecordType::A,
        Family::V6 => RecordType::AAAA,
    };
    let lookup = timeout(QUERY_TIMEOUT, resolver.lookup(name.clone(), kind)).await;
    let lookup = match lookup.unwrap_or(Err(NetError::Timeout)) {
        Ok(lookup) => lookup,
        Err(error) if error.is_nx_domain() => return Ok(Answer::NoName),
        Err(error) if error.is_no_records_found() => return Ok(Answer::NoData),
        Err(NetError::Dns(DnsError::ResponseCode(code))) => {
            return Err(format!("answers {code}").into());
        }
        Err(error) => return Err(error),
    };
    let (mut addrs, mut ttl) = (Vec::new(), u32::MAX);
    for record in lookup.answers() {
        // Some name servers block a name by returning an address that cannot be dialled.
        if let Some(ip) = record.data.ip_addr()
            && Family::of(ip) == family
            && !ip.is_unspecified()
            && !ip.is_multicast()
        {
            addrs.push(ip);
            ttl = ttl.min(record.ttl);
        }
    }
    if addrs.is_empty() {
        return Ok(Answer::NoData);
    }
    Ok(Answer::Addresses(addrs, Duration::from_secs(ttl.into())))
}
