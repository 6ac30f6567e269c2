//! The sockets of a real agent: inherited from the service manager, else bound.
//!
//! Inherited sockets are matched by name, else by address. A configured address that this machine does not have yet is bound
//! all the same, and served once the machine has it. A default address whose family this machine lacks is skipped.

use std::io::ErrorKind;
use std::net::SocketAddr;

use crate::config::{Config, Listen};
use crate::service::Inherited;
use crate::world::real::socket_table::{Protocol, listeners};
use crate::world::real::{RealDatagramSocket, RealListener};
use crate::world::{DatagramSocket, Listener, World};

/// A socket cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {addr}: {reason}; {}set another address with {setting}", self.holder())]
pub struct SocketError {
    addr: SocketAddr,
    reason: std::io::Error,
    setting: &'static str,
}

impl SocketError {
    /// Says which program has the address, if that is the problem.
    fn holder(&self) -> String {
        if self.reason.kind() != ErrorKind::AddrInUse {
            return String::new();
        }
        let protocol = if self.setting == GOSSIP { Protocol::Udp } else { Protocol::Tcp };
        match listeners(protocol, self.addr).and_then(|holders| holders.into_iter().max_by_key(|holder| holder.pid)) {
            Some(holder) if holder.pid == std::process::id() => "two settings name it; ".into(),
            Some(holder) if holder.is_prismesh() => format!("another prismesh is running (pid {}): stop it, or ", holder.pid),
            Some(holder) if holder.pid == 1 => format!("{holder} has it: stop prismesh.socket, or "),
            Some(holder) => format!("{holder} has it: stop that, or "),
            None => "check whether another prismesh is running, or ".into(),
        }
    }
}

const PROXY: &str = "--listen (PRISMESH_LISTEN, `listen:`)";
const ADMIN: &str = "--admin (PRISMESH_ADMIN, `admin:`)";
const GOSSIP: &str = "--gossip-listen (PRISMESH_GOSSIP_LISTEN, `gossip-listen:`)";

/// The proxy's listeners. Inherited sockets replace all configured addresses.
pub(super) async fn proxy(
    world: &World,
    config: &Config,
    inherited: &mut Inherited,
) -> Result<Vec<Box<dyn Listener>>, SocketError> {
    let configured: Vec<SocketAddr> = config.listen.iter().map(|listen| listen.addr).collect();
    let sockets = inherited.take_tcp("proxy", &configured);
    if !sockets.is_empty() {
        let bound: Vec<SocketAddr> = sockets.iter().filter_map(|listener| listener.local_addr().ok()).collect();
        let is_served = |addr: SocketAddr| bound.iter().any(|bound| accepts(*bound, addr));
        for listen in config.listen.iter().filter(|listen| listen.is_explicit && !is_served(listen.addr)) {
            tracing::warn!(addr = %listen.addr, "the listen address is not used: inherited sockets replace it");
        }
        return sockets.into_iter().map(|listener| adopt(listener, configured[0], PROXY)).collect();
    }
    let mut listeners = Vec::new();
    for listen in &config.listen {
        listeners.extend(bind(world, *listen, PROXY).await?);
    }
    match (listeners.is_empty(), config.listen.first()) {
        // All were skipped. Binding the first one as if it were configured fails with the reason.
        (true, Some(listen)) => {
            bind(world, Listen { is_explicit: true, ..*listen }, PROXY).await.map(|one| one.into_iter().collect())
        }
        _ => Ok(listeners),
    }
}

/// Whether a socket that is bound to `bound` accepts connections to `addr`.
fn accepts(bound: SocketAddr, addr: SocketAddr) -> bool {
    let (bound_ip, ip) = (bound.ip().to_canonical(), addr.ip().to_canonical());
    let wildcard = bound_ip.is_unspecified() && (bound_ip.is_ipv6() || ip.is_ipv4());
    bound.port() == addr.port() && (bound_ip == ip || wildcard)
}

/// The listener of the admin port.
pub(super) async fn admin(world: &World, config: &Config, inherited: &mut Inherited) -> Result<Box<dyn Listener>, SocketError> {
    let addr = config.admin.addr;
    if let Some(listener) = inherited.take_tcp("admin", &[addr]).into_iter().next() {
        return adopt(listener, addr, ADMIN);
    }
    listen(world, addr, ADMIN).await
}

/// Listens, also at an address that this machine does not have yet.
async fn listen(world: &World, addr: SocketAddr, setting: &'static str) -> Result<Box<dyn Listener>, SocketError> {
    let listener = match world.net.listen(addr).await {
        Err(reason) if reason.kind() == ErrorKind::AddrNotAvailable => {
            warn_of_missing_address(addr, setting);
            world.net.listen_nonlocal(addr).await
        }
        listener => listener,
    };
    listener.map_err(|reason| SocketError { addr, reason, setting })
}

fn warn_of_missing_address(addr: SocketAddr, setting: &str) {
    tracing::warn!(%addr, setting, "this machine does not have this address: it is served once it does");
}

/// The socket of gossip. The default address falls back to IPv4 on a machine without IPv6.
pub(super) async fn gossip(
    world: &World,
    listen: Listen,
    inherited: &mut Inherited,
) -> Result<Box<dyn DatagramSocket>, SocketError> {
    let error = |addr| move |reason| SocketError { addr, reason, setting: GOSSIP };
    if let Some(socket) = inherited.take_udp("gossip", &[listen.addr]).into_iter().next() {
        return Ok(Box::new(RealDatagramSocket::from_std(socket).map_err(error(listen.addr))?));
    }
    match world.datagram.bind(listen.addr).await {
        Err(reason) if !listen.is_explicit && lacks_family(&reason) => {
            let addr = SocketAddr::from(([0, 0, 0, 0], listen.addr.port()));
            tracing::info!(%addr, "this machine has no IPv6: gossip uses IPv4 only");
            world.datagram.bind(addr).await.map_err(error(addr))
        }
        Err(reason) if reason.kind() == ErrorKind::AddrNotAvailable => {
            warn_of_missing_address(listen.addr, GOSSIP);
            world.datagram.bind_nonlocal(listen.addr).await.map_err(error(listen.addr))
        }
        bound => bound.map_err(error(listen.addr)),
    }
}

/// Binds a listener; [`None`] for a default address whose family this machine lacks.
async fn bind(world: &World, listen: Listen, setting: &'static str) -> Result<Option<Box<dyn Listener>>, SocketError> {
    if listen.is_explicit {
        return self::listen(world, listen.addr, setting).await.map(Some);
    }
    match world.net.listen(listen.addr).await {
        Ok(listener) => Ok(Some(listener)),
        Err(reason) if lacks_family(&reason) => {
            tracing::info!(addr = %listen.addr, %reason, "default listen address skipped: this machine lacks its family");
            Ok(None)
        }
        Err(reason) => Err(SocketError { addr: listen.addr, reason, setting }),
    }
}

fn adopt(listener: std::net::TcpListener, addr: SocketAddr, setting: &'static str) -> Result<Box<dyn Listener>, SocketError> {
    let listener = RealListener::from_std(listener).map_err(|reason| SocketError { addr, reason, setting })?;
    Ok(Box::new(listener))
}

/// Whether the error means that this machine has no address of the family.
fn lacks_family(error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::AddrNotAvailable || error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
}
