//! Finds the address to advertise to other nodes.
//!
//! The configured address comes first, then the address that the socket is bound to. For a wildcard
//! socket it is the source address that this machine would use towards the first of: its own
//! apiserver, a seed other than itself, the default gateway. No datagram is sent. There may be no
//! address yet, because the network is still coming up.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use crate::world::Datagram;

/// Addresses reserved for documentation (RFC 5737, RFC 3849): the route to them is the default
/// route.
const DEFAULT_ROUTE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Debounces changes of this node's address: the address has changed when two checks in a row find
/// the same new address.
pub(super) struct AddressWatch {
    next_check: Instant,
    /// The new address that the last check found.
    candidate: Option<SocketAddr>,
}

impl AddressWatch {
    pub(super) fn new(now: Instant) -> AddressWatch {
        AddressWatch {
            next_check: now + CHECK_INTERVAL,
            candidate: None,
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_check
    }

    pub(super) fn has_moved(
        &mut self,
        now: Instant,
        advertised: Option<SocketAddr>,
        found: Option<SocketAddr>,
    ) -> bool {
        let new = found.filter(|_| found != advertised);
        let has_moved = new.is_some() && new == self.candidate;
        *self = AddressWatch {
            candidate: new.filter(|_| !has_moved),
            ..AddressWatch::new(now)
        };
        has_moved
    }
}

/// What an address is found from.
pub(super) struct Hints<'a> {
    /// The configured address. Port 0 stands for the port of the socket.
    pub(super) advertise: Option<SocketAddr>,
    pub(super) bound: SocketAddr,
    pub(super) apiservers: &'a [SocketAddr],
    pub(super) seeds: &'a [SocketAddr],
}

/// The address to advertise, if there is one now.
pub(super) fn find(datagram: &dyn Datagram, hints: &Hints<'_>) -> Option<SocketAddr> {
    let port = hints.bound.port();
    if let Some(addr) = hints.advertise {
        return Some(SocketAddr::new(
            addr.ip().to_canonical(),
            if addr.port() == 0 { port } else { addr.port() },
        ));
    }
    let bound = hints.bound.ip().to_canonical();
    if !bound.is_unspecified() {
        return Some(SocketAddr::new(bound, port));
    }
    let source = |to: SocketAddr| {
        let source = datagram.source_address_for(to).ok()?.to_canonical();
        (is_usable(source) && (source.is_ipv4() || hints.bound.is_ipv6()))
            .then_some(SocketAddr::new(source, port))
    };
    let to_seed = || {
        hints
            .seeds
            .iter()
            .find_map(|seed| source(*seed).filter(|source| source != seed))
    };
    let to_any = || {
        DEFAULT_ROUTE
            .into_iter()
            .filter_map(|ip| source(SocketAddr::new(ip, 9)))
            .find(|addr| !addr.ip().is_loopback())
    };
    hints
        .apiservers
        .iter()
        .find_map(|apiserver| source(*apiserver))
        .or_else(to_seed)
        .or_else(to_any)
}

/// The address in the other family, if the socket receives there and this node's apiserver has an
/// address in that family. Workers that have only that family report to it.
pub(super) fn find_second(
    datagram: &dyn Datagram,
    hints: &Hints<'_>,
    first: SocketAddr,
) -> Option<SocketAddr> {
    if hints.advertise.is_some() || hints.bound.ip() != Ipv6Addr::UNSPECIFIED {
        return None;
    }
    let sources = hints
        .apiservers
        .iter()
        .filter_map(|apiserver| datagram.source_address_for(*apiserver).ok());
    sources
        .map(|source| SocketAddr::new(source.to_canonical(), first.port()))
        .find(|addr| addr.is_ipv4() != first.is_ipv4() && is_usable(addr.ip()))
}

fn is_usable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !ip.is_unspecified() && !ip.is_multicast() && !is_link_local
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::world::{BoxFuture, DatagramSocket};

    /// A machine with a way to 10/8 and, perhaps, a default one.
    struct Routes {
        default: Option<IpAddr>,
    }

    impl Datagram for Routes {
        fn bind(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
            Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
        }

        fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr> {
            match to.ip() {
                ip if ip.is_loopback() => Ok(ip),
                IpAddr::V4(v4) if v4.octets()[0] == 10 => Ok(IpAddr::from([10, 0, 0, 5])),
                IpAddr::V4(_) => self.default.ok_or(io::ErrorKind::NetworkUnreachable.into()),
                IpAddr::V6(_) => Err(io::ErrorKind::NetworkUnreachable.into()),
            }
        }
    }

    fn found(
        routes: &Routes,
        flag: &str,
        bound: &str,
        apiserver: &str,
        seeds: &[&str],
    ) -> Option<String> {
        let parse = |text: &str| text.parse::<SocketAddr>().unwrap();
        let apiservers: Vec<_> = Some(apiserver)
            .filter(|text| !text.is_empty())
            .map(parse)
            .into_iter()
            .collect();
        let seeds: Vec<_> = seeds.iter().map(|text| parse(text)).collect();
        let flag = Some(flag).filter(|text| !text.is_empty()).map(parse);
        let hints = Hints {
            advertise: flag,
            bound: parse(bound),
            apiservers: &apiservers,
            seeds: &seeds,
        };
        find(routes, &hints).map(|addr| addr.to_string())
    }

    #[test]
    fn the_configured_address_comes_first_then_the_bound_one_then_routes() {
        let routes = Routes {
            default: Some(IpAddr::from([203, 0, 113, 7])),
        };
        let some = |text: &str| Some(text.to_owned());
        let any = "[::]:7447";
        assert_eq!(
            found(&routes, "198.51.100.1:9000", any, "10.1.1.1:6443", &[]),
            some("198.51.100.1:9000")
        );
        assert_eq!(
            found(&routes, "", "127.0.0.1:7000", "10.1.1.1:6443", &[]),
            some("127.0.0.1:7000")
        );
        assert_eq!(
            found(&routes, "", any, "10.1.1.1:6443", &["198.51.100.9:7447"]),
            some("10.0.0.5:7447")
        );
        assert_eq!(
            found(&routes, "", any, "", &["10.9.9.9:7447"]),
            some("10.0.0.5:7447")
        );
        assert_eq!(found(&routes, "", any, "", &[]), some("203.0.113.7:7447"));
    }

    #[test]
    fn a_seed_that_is_this_node_gives_no_address() {
        let routes = Routes { default: None };
        assert_eq!(
            found(&routes, "", "[::]:7447", "", &["10.0.0.5:7447"]),
            None
        );
    }

    #[test]
    fn without_a_network_there_is_no_address_yet() {
        assert_eq!(
            found(
                &Routes { default: None },
                "",
                "0.0.0.0:7447",
                "",
                &["198.51.100.9:7447"]
            ),
            None
        );
    }
}
