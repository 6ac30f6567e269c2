//! Resolves a name once, as the agent would.

use std::net::SocketAddr;

use crate::config::{Host, HostPort};
use crate::names::{LookupError, look_up_name};

/// All addresses of a host; none if DNS does not resolve its name.
///
/// # Errors
/// This process cannot look the name up, so its addresses are unknown.
pub(crate) async fn resolve(
    HostPort { host, port }: &HostPort,
) -> Result<Vec<SocketAddr>, LookupError> {
    let ips = match host {
        Host::Ip(ip) => vec![*ip],
        Host::Name(name) => match look_up_name(name).await {
            Err(LookupError::NoAddress(_)) => Vec::new(),
            answer => answer?.addrs,
        },
    };
    Ok(ips.into_iter().map(|ip| (ip, *port).into()).collect())
}

/// Whether two servers have an address in common; [`None`] while a name does not resolve.
pub(crate) async fn overlap(one: &HostPort, other: &HostPort) -> Result<Option<bool>, LookupError> {
    let (one, other) = (resolve(one).await?, resolve(other).await?);
    let is_known = !one.is_empty() && !other.is_empty();
    Ok(is_known.then(|| one.iter().any(|address| other.contains(address))))
}
