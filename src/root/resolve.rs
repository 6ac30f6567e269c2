//! Resolves a name once, as the agent would.

use std::net::SocketAddr;
use std::sync::mpsc;

use tokio::time::timeout;

use crate::config::{Host, HostPort};
use crate::names::{LOOKUP_TIMEOUT, SystemResolver};
use crate::world::Resolver as _;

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
