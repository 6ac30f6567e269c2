//! Protection against DNS rebinding: whether a request's `Host` header names this agent.
//!
//! A web page that is open in a browser on this node can make its own domain name resolve to this
//! node's address. The browser then lets the page's script read what the admin port serves. Such a
//! request has the page's domain name in `Host`. So cluster data is served only to requests that
//! name this agent.

use std::net::{IpAddr, SocketAddr};

use hyper::Request;
use hyper::header::HOST;
use hyper::http::uri::Authority;

use super::backend::Backend;

/// Whether every host in the request URI and the `Host` headers refers to this agent: an address of
/// this machine, `localhost` or the node's name. `listener` is the admin port's address. Ports are
/// ignored, to allow port forwarding. A request without a host is accepted, because it cannot come
/// from a browser.
pub(super) fn names_this_agent<B>(
    request: &Request<B>,
    listener: SocketAddr,
    backend: &dyn Backend,
) -> bool {
    let is_own = |host: &str| is_own_host(host, listener, backend);
    let in_line = request
        .uri()
        .authority()
        .map(|authority| is_own(authority.host()));
    let in_headers = request.headers().get_all(HOST).iter().map(|host| {
        let authority = host
            .to_str()
            .ok()
            .and_then(|host| host.parse::<Authority>().ok());
        // Reject `user@host`, which `Authority` parses but which is invalid in a `Host` header.
        authority
            .is_some_and(|authority| !authority.as_str().contains('@') && is_own(authority.host()))
    });
    in_line.into_iter().chain(in_headers).all(|own| own)
}

fn is_own_host(host: &str, listener: SocketAddr, backend: &dyn Backend) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let literal = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    match literal.parse::<IpAddr>() {
        Ok(ip) => is_own_address(ip.to_canonical(), listener.ip().to_canonical(), backend),
        Err(_) => {
            host.eq_ignore_ascii_case("localhost")
                || host.eq_ignore_ascii_case(&backend.node_name())
        }
    }
}

fn is_own_address(ip: IpAddr, listener: IpAddr, backend: &dyn Backend) -> bool {
    ip == listener || ip.is_loopback() || (listener.is_unspecified() && backend.has_address(ip))
}
