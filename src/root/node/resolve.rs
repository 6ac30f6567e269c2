//! Resolves a name once, as the agent would.

use std::net::SocketAddr;

use crate::config::{Host, HostPort};
use crate::names::SystemResolver;
use crate::world::Resolver as _;

/// All addresses of a host; none if its name cannot be resolved.
pub(crate) async fn resolve(HostPort { host, port }: &HostPort) -> Vec<SocketAddr> {
    let ips = match host {
        Host::Ip(ip) => vec![*ip],
        Host::Name(name) => match SystemResolver.lookup(name).await {
            Ok(lookup) => lookup.addrs,
            Err(_) => Vec::new(),
        },
    };
    ips.into_iter().map(|ip| (ip, *port).into()).collect()
}
