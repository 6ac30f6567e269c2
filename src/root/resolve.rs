//! Resolves a name once, as the agent would, and recognises the addresses of this machine.

use std::net::SocketAddr;
use std::sync::mpsc;

use tokio::time::timeout;

use crate::config::{Host, HostPort};
use crate::names::{LOOKUP_TIMEOUT, SystemResolver};
use crate::world::{Datagram as _, Resolver as _, real};

/// All addresses of a host; none if its name cannot be resolved.
pub(crate) async fn resolve(HostPort { host, port }: &HostPort) -> Vec<SocketAddr> {
    let name = match host {
        Host::Ip(ip) => return vec![SocketAddr::new(*ip, *port)],
        Host::Name(name) => name,
    };
    let (sender, answers) = mpsc::channel();
    let send = |_, answer| drop(sender.send(answer));
    let _ = timeout(
        LOOKUP_TIMEOUT,
        SystemResolver::default().lookup(name, &send),
    )
    .await;
    answers
        .try_iter()
        .flatten()
        .flat_map(|answer| answer.addrs)
        .map(|ip| SocketAddr::new(ip, *port))
        .collect()
}

/// Binding would prove nothing on machines with `ip_nonlocal_bind`, which is usual with keepalived.
pub(crate) fn is_own_address(mut addr: SocketAddr) -> bool {
    addr.set_port(9);
    let source = real::RealDatagram.source_address_for(addr);
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let mut own =
        interfaces.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));
    source.is_ok_and(|source| source == addr.ip() || source.is_loopback())
        || own.any(|ip| ip == addr.ip())
}
