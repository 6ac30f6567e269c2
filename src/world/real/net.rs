//! TCP sockets of the kernel.
//!
//! All socket options of proxied connections are set here. `TCP_USER_TIMEOUT` is not used, because
//! it also kills healthy connections whose peer has stopped reading, as with `kubectl logs | less`.
//!
//! Listeners inherited from systemd enter through [`RealListener::from_std`]. The agent never calls
//! `shutdown` on them, because that would also stop systemd's copy from listening.

use std::any::Any;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::datagram::{allow_nonlocal, lacks_route};
use super::sock_diag;
use super::socket_table::canonical;
use super::tcp_info::{ack_state, silence};
use crate::protection::sweep::CLIENT_KEEPALIVE_IDLE;
use crate::world::address::wildcard_for;
use crate::world::{AckState, BoxFuture, Listener, Net, Origin, Stream};

/// TCP keepalive idle time and interval for upstream connections; the same as Go's default. The
/// agent must send keepalives because those of clients do not pass through a proxy.
const UPSTREAM_KEEPALIVE: Duration = Duration::from_secs(15);
/// The number of unanswered keepalive probes after which the kernel drops a client connection.
/// Chosen to detect a dead client in one minute, instead of 12 minutes with the kernel's defaults
/// (`TCP_KEEPALIVE_PROBES` and `TCP_KEEPALIVE_INTVL` in Linux's include/net/tcp.h).
const CLIENT_KEEPALIVE_PROBES: u32 = 14;

/// Connections that the kernel queues before they are accepted. The kernel limits this to
/// `net.core.somaxconn` (4096 since Linux 5.4).
const BACKLOG: i32 = 4096;
/// The TCP MSS for outgoing connections. With IPv6 and TCP headers, a packet has 1,280 bytes: the
/// minimum IPv6 MTU (RFC 8200), which IPv4 paths also carry in practice.
const MAX_SEGMENT_BYTES: u32 = 1_220;

#[derive(Clone, Copy, Debug, Default)]
pub struct RealNet;

impl Net for RealNet {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { Ok(Box::new(RealListener::bind(addr)?) as Box<dyn Listener>) })
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { dial(upstream_socket(to)?, to).await })
    }
}

/// Connects from a source port that the node's clients are unlikely to use next. A client that
/// reused the port would match this connection's old conntrack entry, and so bypass the redirect.
/// This function calls `bind` first, because Linux picks different ports for `bind` than for a
/// plain `connect` (`inet_csk_find_open_port` in net/ipv4/inet_connection_sock.c).
pub(crate) async fn dial_from_own_port(to: SocketAddr) -> io::Result<Box<dyn Stream>> {
    let socket = upstream_socket(to)?;
    // If `bind` finds no unused port, go on without it. `connect` may still succeed, because it can
    // share a port with a connection to another destination.
    let _ = socket.bind(wildcard_for(to));
    dial(socket, to).await
}

/// Creates a socket for connecting to `to`, with a small MSS to avoid path MTU black holes.
///
/// The direct path to an apiserver may silently drop large packets (RFC 2923), even if the path
/// through the load balancer works. Health probes are too small to detect that.
pub(crate) fn socket_for_any_mtu(to: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if to.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if !to.ip().is_loopback() {
        SockRef::from(&socket).set_tcp_mss(MAX_SEGMENT_BYTES)?;
    }
    Ok(socket)
}

fn upstream_socket(to: SocketAddr) -> io::Result<TcpSocket> {
    let socket = socket_for_any_mtu(to)?;
    socket.set_nodelay(true)?;
    let options = SockRef::from(&socket);
    let keepalive = TcpKeepalive::new()
        .with_time(UPSTREAM_KEEPALIVE)
        .with_interval(UPSTREAM_KEEPALIVE);
    options.set_tcp_keepalive(&keepalive)?;
    Ok(socket)
}

async fn dial(socket: TcpSocket, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
    let stream = socket
        .connect(to)
        .await
        .map_err(|error| dial_error(error, to))?;
    connected(stream, to)
}

/// Reports a lack of free source ports as `EADDRINUSE`, so that this local problem does not count
/// against the endpoint's health. The kernel's `EADDRNOTAVAIL` is ambiguous: it can also mean that
/// this node has no source address from which to reach `to`.
fn dial_error(error: io::Error, to: SocketAddr) -> io::Error {
    if error.kind() == io::ErrorKind::AddrNotAvailable && !lacks_route(to) {
        return io::Error::from_raw_os_error(libc::EADDRINUSE);
    }
    error
}

fn connected(stream: TcpStream, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
    // Treat a TCP self-connect as refused. If nothing listens on a loopback port, the kernel may
    // pick that port as the source port, and the socket connects to itself.
    if to.ip().is_loopback() && stream.local_addr()? == to {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            "the port is free: the socket connected to itself",
        ));
    }
    Ok(Box::new(RealStream(stream)))
}

#[derive(Debug)]
pub struct RealListener {
    socket: TcpListener,
    /// Set once an accepted socket is seen to inherit `TCP_NODELAY` and keepalive from the
    /// listener. Later sockets inherit them too, so the check is then skipped.
    are_options_inherited: AtomicBool,
}

impl RealListener {
    /// Binds and listens. An IPv6 listener accepts only IPv6 connections, so that each family can
    /// have its own socket.
    pub fn bind(addr: SocketAddr) -> io::Result<RealListener> {
        RealListener::bind_with(addr, false)
    }

    /// Binds and listens. `nonlocal` allows an address that is not assigned to this machine.
    pub(crate) fn bind_with(addr: SocketAddr, nonlocal: bool) -> io::Result<RealListener> {
        let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
        if nonlocal {
            allow_nonlocal(&socket, addr)?;
        }
        if addr.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.set_reuse_address(true)?;
        socket.bind(&addr.into())?;
        socket.listen(BACKLOG)?;
        RealListener::from_std(socket.into())
    }

    /// Takes over a socket that already listens, for example from the service manager.
    pub fn from_std(listener: std::net::TcpListener) -> io::Result<RealListener> {
        listener.set_nonblocking(true)?;
        set_client_options(&SockRef::from(&listener))?;
        Ok(RealListener {
            socket: TcpListener::from_std(listener)?,
            are_options_inherited: AtomicBool::new(false),
        })
    }

    /// Wraps an accepted connection, and sets `TCP_NODELAY` and keepalive if they are missing. A
    /// connection normally inherits them from the listener, but not if it was queued on systemd's
    /// listener before the agent set the options there.
    fn client_stream(&self, stream: TcpStream) -> Box<dyn Stream> {
        let socket = SockRef::from(&stream);
        if self.are_options_inherited.load(Relaxed)
            || socket.tcp_nodelay().unwrap_or(false) && socket.keepalive().unwrap_or(false)
        {
            self.are_options_inherited.store(true, Relaxed);
        } else {
            // Fails only if the connection is gone. The first read reports that.
            let _ = set_client_options(&socket);
        }
        Box::new(RealStream(stream))
    }
}

impl Listener for RealListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn is_dual_stack(&self) -> bool {
        let wildcard = self
            .socket
            .local_addr()
            .is_ok_and(|addr| addr.is_ipv6() && addr.ip().is_unspecified());
        // Query `IPV6_V6ONLY`: the agent sets it on its own listeners, but systemd may not.
        wildcard && !SockRef::from(&self.socket).only_v6().unwrap_or(false)
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async move {
            let (stream, from) = self.socket.accept().await?;
            Ok((self.client_stream(stream), from))
        })
    }

    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>> {
        let (stream, from) = match SockRef::from(&self.socket).accept() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            accepted => accepted?,
        };
        stream.set_nonblocking(true)?;
        let from = from.as_socket().ok_or(io::ErrorKind::ConnectionAborted)?;
        Ok(Some((
            self.client_stream(TcpStream::from_std(stream.into())?),
            from,
        )))
    }
}

fn set_client_options(socket: &Socket) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(CLIENT_KEEPALIVE_IDLE)
        .with_interval(CLIENT_KEEPALIVE_IDLE)
        .with_retries(CLIENT_KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_nodelay(true)
}

/// The socket behind a stream, for `splice`; [`None`] for simulated streams.
pub(crate) fn socket_of(stream: &dyn Stream) -> Option<&TcpStream> {
    (stream as &dyn Any)
        .downcast_ref()
        .map(|RealStream(socket)| socket)
}

/// Answers a new connection without an HTTP server: reads once, and sends `answer` if the bytes
/// begin with `request`. Returns whether it was sent. `MSG_MORE` puts the answer and the FIN into
/// one packet.
///
/// If no data has arrived, waits until `grace` after the TCP handshake. Time in the accept queue
/// counts, so a queue of silent connections delays the caller by `grace` only once.
pub(crate) async fn answer_at_once(
    socket: &TcpStream,
    grace: Duration,
    request: &[u8],
    answer: &[u8],
) -> bool {
    if let Some(left) = silence(socket).and_then(|age| grace.checked_sub(age)) {
        // Use `peek`, not `readable`: tokio assumes that a newly accepted socket is ready.
        let _ = tokio::time::timeout(left, socket.peek(&mut [0])).await;
    }
    // Read from the socket directly, bypassing tokio's cached readiness.
    let (socket, mut bytes) = (SockRef::from(socket), [0; 1_024]);
    let flags = libc::MSG_MORE | libc::MSG_NOSIGNAL;
    (&*socket).read(&mut bytes).is_ok()
        && bytes.starts_with(request)
        && socket.send_with_flags(answer, flags).is_ok()
}

/// Wraps a connected socket as a `Stream`, without changing its TCP options.
pub(crate) fn stream_of(socket: OwnedFd) -> io::Result<Box<dyn Stream>> {
    SockRef::from(&socket).set_nonblocking(true)?;
    Ok(Box::new(RealStream(TcpStream::from_std(socket.into())?)))
}

#[derive(Debug)]
pub(super) struct RealStream(TcpStream);

impl AsyncRead for RealStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for RealStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    /// Without vectored writes, each TLS record would be sent in its own TCP segment.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl Stream for RealStream {
    fn reset_on_drop(&mut self) {
        // Fails only if the connection is gone.
        let _ = self.0.set_zero_linger();
    }

    fn is_from_own_user(&self) -> bool {
        let own = rustix::process::geteuid().as_raw();
        self.origin().is_some_and(|origin| origin.user == own)
    }

    fn origin(&self) -> Option<Origin> {
        let (client, own) = (self.0.peer_addr().ok()?, self.0.local_addr().ok()?);
        // Look up the client's socket by its pre-DNAT destination, which is what that socket
        // stores.
        let dialled = self.original_destination().unwrap_or(own);
        let socket = sock_diag::Socket::find(canonical(client), canonical(dialled)).ok()?;
        // Ignore a closed socket, because the kernel reports root as its owner (Linux's
        // `inet_twsk_diag_fill`).
        socket.is_open().then_some(Origin {
            cgroup: socket.cgroup,
            user: socket.user,
        })
    }

    fn original_destination(&self) -> Option<SocketAddr> {
        let own = canonical(self.0.local_addr().ok()?);
        let socket = SockRef::from(&self.0);
        let dialled = if own.is_ipv4() {
            socket.original_dst_v4()
        } else {
            socket.original_dst_v6()
        };
        let dialled = canonical(dialled.ok()?.as_socket()?);
        (dialled != own).then_some(dialled)
    }

    fn ack_state(&self) -> Option<AckState> {
        ack_state(&self.0).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const ANY: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

    /// Returns (`TCP_NODELAY`, whether `SO_LINGER` is set, keepalive idle time, keepalive interval,
    /// `TCP_USER_TIMEOUT`).
    fn options(stream: &RealStream) -> (bool, bool, Duration, Duration, Duration) {
        let socket = SockRef::from(&stream.0);
        assert!(socket.keepalive().expect("read"));
        let (time, interval) = (
            socket.tcp_keepalive_time().expect("read"),
            socket.tcp_keepalive_interval().expect("read"),
        );
        let timeout = socket.tcp_user_timeout().expect("read").unwrap_or_default();
        (
            socket.tcp_nodelay().expect("read"),
            socket.linger().expect("read").is_some(),
            time,
            interval,
            timeout,
        )
    }

    fn real(stream: Box<dyn Stream>) -> Box<RealStream> {
        (stream as Box<dyn Any>).downcast().expect("a real stream")
    }

    #[tokio::test]
    async fn both_sides_have_nodelay_and_keepalive_and_no_user_timeout() {
        let listener = RealNet.listen(ANY.into()).await.expect("listens");
        let upstream = RealNet
            .connect(listener.local_addr().expect("bound"))
            .await
            .expect("connects");
        let (client, _) = listener.accept().await.expect("accepts");
        let (upstream, client) = (real(upstream), real(client));
        assert_eq!(
            options(&upstream),
            (
                true,
                false,
                UPSTREAM_KEEPALIVE,
                UPSTREAM_KEEPALIVE,
                Duration::ZERO
            )
        );
        assert_eq!(
            options(&client),
            (
                true,
                false,
                CLIENT_KEEPALIVE_IDLE,
                CLIENT_KEEPALIVE_IDLE,
                Duration::ZERO
            )
        );
    }

    #[tokio::test]
    async fn a_client_that_was_queued_on_an_inherited_socket_gets_the_options() {
        let theirs = std::net::TcpListener::bind(ANY).expect("listens");
        let _client = TcpStream::connect(theirs.local_addr().expect("bound"))
            .await
            .expect("connects");
        let client = real(
            RealListener::from_std(theirs)
                .expect("taken over")
                .accept()
                .await
                .expect("accepts")
                .0,
        );
        assert_eq!(
            options(&client),
            (
                true,
                false,
                CLIENT_KEEPALIVE_IDLE,
                CLIENT_KEEPALIVE_IDLE,
                Duration::ZERO
            )
        );
    }

    #[tokio::test]
    async fn a_client_that_vanishes_is_detected_within_a_minute() {
        let listener = RealNet.listen(ANY.into()).await.expect("listens");
        let _client = TcpStream::connect(listener.local_addr().expect("bound"))
            .await
            .expect("connects");
        let client = real(listener.accept().await.expect("accepts").0);
        let socket = SockRef::from(&client.0);
        let interval = socket.tcp_keepalive_interval().expect("read");
        let given_up = socket.tcp_keepalive_time().expect("read")
            + interval * socket.tcp_keepalive_retries().expect("read");
        assert_eq!(given_up, Duration::from_secs(60));
    }

    #[tokio::test]
    async fn dropping_closes_in_order_unless_a_reset_was_requested() {
        let listener = RealNet.listen(ANY.into()).await.expect("listens");
        for reset in [false, true] {
            let mut dialled = RealNet
                .connect(listener.local_addr().expect("bound"))
                .await
                .expect("connects");
            let (mut accepted, _) = listener.accept().await.expect("accepts");
            if reset {
                dialled.reset_on_drop();
            }
            drop(dialled);
            assert_eq!(accepted.read(&mut [0; 1]).await.is_err(), reset);
        }
    }

    #[tokio::test]
    async fn a_request_that_arrives_after_the_accept_is_answered() {
        let listener = RealNet.listen(ANY.into()).await.expect("listens");
        let addr = listener.local_addr().expect("bound");
        let mut client = TcpStream::connect(addr).await.expect("connects");
        let accepted = real(listener.accept().await.expect("accepts").0);
        let answer = answer_at_once(&accepted.0, Duration::from_secs(60), b"?", b"!");
        let (is_answered, _) = tokio::join!(biased; answer, client.write_all(b"?"));
        assert!(is_answered);
    }

    #[tokio::test]
    async fn a_dial_to_a_free_port_is_refused() {
        // Use port 1 as the closed port, because another test could reuse an ephemeral port.
        let addr = (Ipv4Addr::LOCALHOST, 1).into();
        let error = RealNet
            .connect(addr)
            .await
            .map(drop)
            .expect_err("the port is free");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn listening_at_a_used_port_fails_with_addr_in_use() {
        let first = RealListener::bind(ANY.into()).expect("listens");
        let error =
            RealListener::bind(first.local_addr().expect("bound")).expect_err("it is taken");
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn an_inherited_listener_continues_to_listen_when_ours_is_dropped() {
        let theirs = std::net::TcpListener::bind(ANY).expect("listens");
        let ours = RealListener::from_std(theirs.try_clone().expect("cloned")).expect("taken over");
        let addr = ours.local_addr().expect("bound");
        let mut first = RealNet.connect(addr).await.expect("connects");
        first.write_all(b"first").await.expect("written");
        ours.accept().await.expect("accepts");
        drop(ours);
        RealNet
            .connect(addr)
            .await
            .expect("queued for the next one");
        let again = RealListener::from_std(theirs).expect("taken over");
        again.accept().await.expect("the queued one");
    }

    #[tokio::test]
    async fn a_clients_origin_is_its_cgroup() {
        let cgroup = lab::cgroup::Cgroup::new().inspect_err(lab::needs::skip);
        let Ok(cgroup) = cgroup else { return };
        let listener = RealNet.listen(ANY.into()).await.expect("listens");
        let address = listener.local_addr().expect("bound");
        let origin = async || listener.accept().await.expect("accepts").0.origin();

        let _own = RealNet.connect(address).await.expect("connects");
        let own = origin().await.expect("a local client");
        let dial = format!("/dev/tcp/127.0.0.1/{}", address.port());
        let mut other = cgroup.command("bash");
        other.args(["-c", "exec 3<>$0 4<>$0; read -u 4", &dial]);
        let mut other = other.spawn().expect("bash runs");
        let [first, second] = [origin().await, origin().await];
        other.wait().expect("bash ends");
        assert_eq!(first, second);
        assert!(first.is_some_and(|other| other.user == own.user && other.cgroup != own.cgroup));
    }
}
