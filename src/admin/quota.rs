//! Rate-limits the connections that the admin port passes to its HTTP server.
//!
//! Serving a connection takes longer than opening one, so without a limit a flood would overflow
//! the kernel's accept queue and lock out liveness checks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::connections::MAX_CONNECTIONS;

/// Counts the connections accepted in the current [`QUOTA_INTERVAL`](super::QUOTA_INTERVAL).
#[derive(Default)]
pub(super) struct Quota {
    /// Connection counts for remote (0) and loopback (1) clients. They are separate, so that pods
    /// cannot use up the quota of kubelet and the CLI.
    connections: [usize; 2],
    seen: BTreeSet<IpAddr>,
}

impl Quota {
    /// Counts a connection, and returns whether to serve it. The first connection from each address
    /// is served even if the quota is used up, for up to `MAX_CONNECTIONS` addresses. A flood from
    /// a few addresses therefore cannot block a metrics scrape.
    pub(super) fn admits(&mut self, from: IpAddr) -> bool {
        let connections = &mut self.connections[usize::from(from.is_loopback())];
        *connections += 1;
        let is_first = self.seen.len() < MAX_CONNECTIONS && self.seen.insert(from);
        is_first || *connections <= MAX_CONNECTIONS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_many_addresses_is_limited_and_takes_nothing_from_loopback() {
        let mut quota = Quota::default();
        let flood = (0..10_000_u32).filter(|host| quota.admits(host.to_be_bytes().into()));
        assert_eq!(flood.count(), MAX_CONNECTIONS);
        assert!((0..MAX_CONNECTIONS).all(|_| quota.admits([127, 0, 0, 1].into())));
    }
}
