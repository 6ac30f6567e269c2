//! Helpers for wildcard addresses (`0.0.0.0` and `::`) that mirror the kernel's behaviour.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The wildcard address in the family of `addr`, with port 0: where to bind a socket that sends to
/// `addr`.
pub(crate) fn wildcard_for(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(
        if addr.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        },
        0,
    )
}

/// Replaces a wildcard address by loopback, so that it can be dialled. The kernel does the same
/// with a dial to a wildcard address.
pub(crate) fn dialable(addr: SocketAddr) -> SocketAddr {
    let ip = match addr.ip().to_canonical() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, addr.port())
}

/// Whether a socket that is bound to `bound` serves `addr`, provided that `addr` belongs to this
/// machine. The IPv6 wildcard is assumed to serve both families.
pub(crate) fn covers(bound: SocketAddr, addr: SocketAddr) -> bool {
    let (bound_ip, ip) = (bound.ip().to_canonical(), addr.ip().to_canonical());
    let is_wildcard = bound_ip.is_unspecified() && (bound_ip.is_ipv6() || ip.is_ipv4());
    bound.port() == addr.port() && (bound_ip == ip || is_wildcard)
}
