//! Obtains the agent's sockets: uses those inherited from systemd, and binds the rest.
//!
//! Inherited sockets are matched by their systemd name, or else by address. A configured address is
//! bound even if this machine does not have it yet. The proxy skips addresses of an IP family that
//! this machine lacks.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use super::service_manager::Inherited;
use crate::config::{Config, Listen};
use crate::world::address::covers;
use crate::world::real::socket_table::{Protocol, holders_of};
use crate::world::real::{RealDatagramSocket, RealListener};
use crate::world::{DatagramSocket, Listener};

/// A socket cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {addr}: {reason}; {}set another address with {setting}", self.holder())]
pub(crate) struct SocketError {
    addr: SocketAddr,
    reason: io::Error,
    setting: &'static str,
}

impl SocketError {
    /// For "address in use" errors, the part of the message that names the process using the port.
    fn holder(&self) -> String {
        if self.reason.kind() != ErrorKind::AddrInUse {
            return String::new();
        }
        let protocol = if self.setting == GOSSIP {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        match holders_of(protocol, self.addr)
            .unwrap_or_default()
            .and_then(|holders| holders.into_iter().max_by_key(|holder| holder.pid))
        {
            Some(holder) if holder.pid == std::process::id() => "two settings name it; ".into(),
            Some(holder) if holder.is_prismesh() => format!(
                "another prismesh is running (pid {}): stop it, or ",
                holder.pid
            ),
            Some(holder) if holder.pid == 1 => {
                format!("{holder} has it: stop prismesh.socket, or ")
            }
            Some(holder) => format!("{holder} has it: stop that, or "),
            None => "check whether another prismesh is running, or ".into(),
        }
    }
}

const PROXY: &str = "--listen (`listen:`)";
const ADMIN: &str = "--admin (`admin:`)";
const GOSSIP: &str = "--gossip-listen (`gossip-listen:`)";

/// Returns the proxy's listeners: the sockets inherited from systemd, and new sockets for the other
/// configured addresses.
///
/// One inherited socket is enough to serve clients. If there is one, only explicitly configured
/// addresses are bound, and a failure to bind is added to `unbound` instead of being an error.
pub(super) fn proxy(
    config: &Config,
    inherited: &mut Inherited,
    unbound: &mut Vec<String>,
) -> Result<Vec<Box<dyn Listener>>, SocketError> {
    let configured: Vec<SocketAddr> = config.listen.iter().map(|listen| listen.addr).collect();
    let (mut listeners, mut held) = (Vec::new(), Vec::new());
    for socket in inherited.take_tcp("proxy", &configured) {
        held.extend(socket.local_addr());
        listeners.push(listener(
            RealListener::from_std(socket),
            configured[0],
            PROXY,
        )?);
    }
    for &Listen { addr, is_explicit } in &config.listen {
        if held.iter().any(|held| !is_explicit || covers(*held, addr)) {
            continue;
        }
        let bound = if is_explicit {
            bind_even_if_missing(addr, PROXY, RealListener::bind_with)
        } else {
            RealListener::bind(addr)
        };
        match bound {
            Err(reason) if is_explicit && lacks_family(&reason) => {
                tracing::warn!(%addr, %reason, "listen address skipped: this machine lacks its family");
            }
            Err(reason) if lacks_family(&reason) => {
                tracing::info!(%addr, %reason, "default listen address skipped: this machine lacks its family");
            }
            // Linux cannot bind a wildcard address while an inherited socket listens on its port.
            Err(_) if held.iter().any(|held| covers(addr, *held)) => unbound.push(format!(
                "{addr} overlaps an inherited socket: put the address into prismesh.socket, or mask that unit"
            )),
            bound => match listener(bound, addr, PROXY) {
                Err(error) if !held.is_empty() => unbound.push(error.to_string()),
                bound => listeners.push(bound?),
            },
        }
    }
    if listeners.is_empty() {
        // The loop above has skipped every address. Try the first configured address again, this
        // time even if the machine does not have it yet.
        listeners.push(listener(
            bind_even_if_missing(configured[0], PROXY, RealListener::bind_with),
            configured[0],
            PROXY,
        )?);
    }
    Ok(listeners)
}

/// Test-binds newly configured ports, so that the agent does not restart into a bind failure.
pub(super) fn check_new_ports(config: &Config, bound: &[SocketAddr]) -> Result<(), SocketError> {
    for &Listen { addr, is_explicit } in &config.listen {
        if is_explicit && bound.iter().all(|own| own.port() != addr.port()) {
            listener(RealListener::bind_with(addr, true), addr, PROXY)?;
        }
    }
    Ok(())
}

pub(super) fn admin(
    addr: SocketAddr,
    inherited: &mut Inherited,
) -> Result<Box<dyn Listener>, SocketError> {
    let bound = match inherited.take_tcp("admin", &[addr]).into_iter().next() {
        Some(socket) => RealListener::from_std(socket),
        None => bind_even_if_missing(addr, ADMIN, RealListener::bind_with),
    };
    listener(bound, addr, ADMIN)
}

/// Returns the gossip socket. A wildcard address falls back to IPv4 on a machine without IPv6.
pub(super) fn gossip(
    listen: Listen,
    inherited: &mut Inherited,
) -> Result<Box<dyn DatagramSocket>, SocketError> {
    let mut addr = listen.addr;
    let mut bound = match inherited.take_udp("gossip", &[addr]).into_iter().next() {
        Some(socket) => RealDatagramSocket::from_std(socket),
        None if listen.is_explicit => {
            bind_even_if_missing(addr, GOSSIP, RealDatagramSocket::bind_with)
        }
        None => RealDatagramSocket::bind(addr),
    };
    if addr.ip().is_unspecified() && bound.as_ref().is_err_and(lacks_family) {
        addr = SocketAddr::from(([0, 0, 0, 0], addr.port()));
        tracing::info!(%addr, "this machine has no IPv6: gossip uses IPv4 only");
        bound = RealDatagramSocket::bind(addr);
    }
    Ok(Box::new(bound.map_err(|reason| SocketError {
        addr,
        reason,
        setting: GOSSIP,
    })?))
}

/// Binds `addr`, even if it is not assigned to this machine yet. Calls `bind(addr, false)` first.
/// If the address is missing, warns and calls `bind(addr, true)`, which must allow a non-local
/// address.
fn bind_even_if_missing<S>(
    addr: SocketAddr,
    setting: &str,
    bind: fn(SocketAddr, bool) -> io::Result<S>,
) -> io::Result<S> {
    match bind(addr, false) {
        Err(reason) if reason.kind() == ErrorKind::AddrNotAvailable => {
            tracing::warn!(%addr, setting, "this machine does not have this address: it is served once it does");
            bind(addr, true)
        }
        bound => bound,
    }
}

fn listener(
    bound: io::Result<RealListener>,
    addr: SocketAddr,
    setting: &'static str,
) -> Result<Box<dyn Listener>, SocketError> {
    Ok(Box::new(bound.map_err(|reason| SocketError {
        addr,
        reason,
        setting,
    })?))
}

/// Whether the error means that this machine has no address of the family.
fn lacks_family(error: &io::Error) -> bool {
    error.kind() == ErrorKind::AddrNotAvailable
        || error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
}
