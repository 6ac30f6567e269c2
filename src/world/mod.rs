//! The six traits through which the agent does I/O: [`Datagram`], [`Net`], [`Prober`],
//! [`Resolver`], [`Store`], [`WallClock`].
//!
//! The agent reaches sockets, files, names and the time of day only through these traits. A test or
//! a simulation that replaces them runs the agent unchanged. Timers are tokio's, so a paused tokio
//! clock controls everything that waits.
//!
//! All implementations guarantee:
//!
//! - *Cancellation*: a future may be dropped at any time. The operation is then abandoned. A method
//!   that is documented as "cancel-safe" loses no data, and can be called again.
//! - *Errors* are returned, never panics. Connection errors keep their errno or kind, because
//!   [`connection_error`] classifies them.
//! - *Time limits*: [`Prober`], [`Resolver`] and [`Store`] have timeouts. [`Datagram`] and
//!   [`Net`] may wait without limit.
//!
//! [`real`] has the production implementations for sockets, files and the wall clock. The
//! production prober is in `probe`, and the resolver in `names`.

use std::any::Any;
use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::engine::event::{Certificate, ProbeOutcome, ProbeRequest, ProbeResult};
use crate::engine::{Endpoint, Moment, Tick};

pub(crate) mod address;
pub(crate) mod connection_error;
pub(crate) mod real;
pub(crate) mod shortage;
#[cfg(test)]
pub(crate) mod testing;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// How long a CLI command or the root service waits for a reply. A healthy peer needs milliseconds.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The I/O interfaces of one agent, which tests and simulations can replace.
#[derive(Clone)]
pub struct World {
    pub datagram: Arc<dyn Datagram>,
    pub net: Arc<dyn Net>,
    pub prober: Arc<dyn Prober>,
    pub resolver: Arc<dyn Resolver>,
    pub store: Arc<dyn Store>,
    pub wall: Arc<dyn WallClock>,
    pub clock: Clock,
}

/// Converts between tokio's clock and the engine's [`Moment`]s, which count from the start of the
/// agent.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: Instant,
    pub(crate) tick: Tick,
}

impl Clock {
    /// A clock whose [`Moment::START`] is now.
    pub fn start() -> Clock {
        Clock {
            start: Instant::now(),
            tick: Tick::default(),
        }
    }

    /// Periodic timers wake together, on a shared schedule ([`Tick`]). This shifts that schedule so
    /// that one wake-up falls on `at`, which must not precede the clock's start.
    #[must_use]
    pub fn with_tick(mut self, at: Instant) -> Clock {
        self.tick = Tick(self.moment(at));
        self
    }

    /// The next deadline for a task that runs every `interval`. Deadlines are aligned, so that
    /// periodic tasks share wake-ups.
    pub(crate) fn next_tick(&self, interval: Duration) -> Instant {
        self.tick_after(Instant::now(), interval)
    }

    pub(crate) fn tick_after(&self, after: Instant, interval: Duration) -> Instant {
        self.instant(self.tick.next(self.moment(after), interval))
    }

    pub fn now(&self) -> Moment {
        self.moment(Instant::now())
    }

    /// Converts an `Instant` to time since this clock's start, saturating at [`Moment::START`].
    pub fn moment(&self, at: Instant) -> Moment {
        Moment::START + at.saturating_duration_since(self.start)
    }

    pub fn instant(&self, at: Moment) -> Instant {
        self.start + at.since(Moment::START)
    }
}

/// Abstracts UDP. Datagrams may be lost, duplicated or reordered.
pub trait Datagram: Send + Sync {
    /// Binds a socket. Port 0 selects a free port. A socket bound to the IPv6 wildcard also serves
    /// IPv4, and reports IPv4 senders as IPv4 addresses.
    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>>;

    /// The source address that this machine would use for datagrams to `to`. Sends nothing.
    ///
    /// # Errors
    /// There is no route.
    fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr>;

    /// Whether `ip` is a local address. The default implementation misses secondary addresses, so it suits
    /// only simulated machines.
    ///
    /// # Errors
    /// This process lacks a resource to find that out.
    fn is_own_address(&self, ip: IpAddr) -> io::Result<bool> {
        match self.source_address_for(SocketAddr::new(ip, 9)) {
            _ if ip.is_loopback() => Ok(true),
            Err(error) if shortage::is_shortage(&error) => Err(error),
            source => Ok(source.is_ok_and(|source| source == ip)),
        }
    }
}

pub trait DatagramSocket: Send + Sync {
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Sends one datagram. Success does not mean that it arrives.
    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>>;

    /// Sends one datagram from the given local address. That address has an effect only on a socket
    /// that is bound to the wildcard address. If the machine no longer has it, the kernel chooses
    /// the source.
    fn send_from<'a>(
        &'a self,
        _: IpAddr,
        to: SocketAddr,
        bytes: &'a [u8],
    ) -> BoxFuture<'a, io::Result<()>> {
        self.send(to, bytes)
    }

    /// Receives one datagram, truncated to `buffer`. Cancel-safe.
    ///
    /// # Errors
    /// Fails only if the socket itself fails. ICMP errors for datagrams sent earlier, such as "port
    /// unreachable", are not reported.
    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// Bytes written to the buffer.
    pub length: usize,
    pub from: SocketAddr,
    /// The address of this machine to which the datagram was sent, if known.
    pub at: Option<IpAddr>,
    /// Datagrams that the kernel has dropped since the previous receive, because the socket's
    /// buffer was full.
    pub overflowed: u32,
}

impl Received {
    /// A result without a destination address or drop count, for sockets that cannot report them.
    pub fn new(length: usize, from: SocketAddr) -> Received {
        Received {
            length,
            from,
            at: None,
            overflowed: 0,
        }
    }
}

/// Opens TCP listeners and connections. Simulations replace the real network through this trait.
pub trait Net: Send + Sync {
    /// Listens for connections. Port 0 selects a free port.
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;

    /// Opens a connection with `TCP_NODELAY` and TCP keepalive. The caller must apply a timeout;
    /// the kernel's own is about two minutes (`TCP_SYN_RETRIES` in Linux's include/net/tcp.h).
    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;
}

/// A listening TCP socket. Dropping the listener resets the connections that were not accepted.
pub trait Listener: Send + Sync {
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Whether the socket is bound to the IPv6 wildcard address and accepts IPv4 connections as
    /// well.
    fn is_dual_stack(&self) -> bool {
        false
    }

    /// Waits for the next connection, and returns it with the client's address. The stream has
    /// `TCP_NODELAY` and TCP keepalive enabled. Cancel-safe.
    ///
    /// # Errors
    /// The listener stays usable, and the caller may try again.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>>;

    /// Accepts a queued connection without waiting; [`None`] if there is none. Calls `accept`
    /// directly, because tokio's cached readiness may be out of date.
    fn try_accept(&self) -> io::Result<Option<(Box<dyn Stream>, SocketAddr)>>;
}

/// A TCP connection. Dropping the stream closes the connection gracefully (FIN).
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin + Any {
    /// Makes the drop of this stream send an RST in place of a FIN.
    fn reset_on_drop(&mut self);

    /// Whether the client of this accepted connection is known to run locally, with this process's
    /// UID.
    fn is_from_own_user(&self) -> bool {
        false
    }

    /// Who has opened this accepted connection; [`None`] unless that is a local process which still has
    /// it open. This costs several system calls.
    fn origin(&self) -> Option<Origin> {
        None
    }

    /// The address that the client originally dialled (`SO_ORIGINAL_DST`), if local DNAT redirected
    /// this accepted connection.
    fn original_destination(&self) -> Option<SocketAddr> {
        None
    }

    /// What the remote end has acknowledged, from `TCP_INFO`; [`None`] if the stream is no socket,
    /// or the system call fails.
    fn ack_state(&self) -> Option<AckState> {
        None
    }
}

impl dyn Stream {
    /// The kernel's RTT estimate. Unlike timing in user space, it excludes the agent's scheduling
    /// delays.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        Some(self.ack_state()?.round_trip).filter(|rtt| !rtt.is_zero())
    }
}

/// The owner of a client's socket. Each systemd unit, login session and container has its own cgroup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The ID of its cgroup v2. All have the same on a machine that does not use those.
    pub cgroup: u64,
    pub user: u32,
}

/// What the kernel knows about the remote end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckState {
    /// Data is in flight, or waits for the remote end to open its window.
    pub has_unacknowledged: bool,
    pub acknowledged_bytes: u64,
    /// The total number of segments that this end has retransmitted.
    pub retransmissions: u32,
    /// The kernel's estimate of the round trip.
    pub round_trip: Duration,
    pub remote_end: RemoteEnd,
}

impl AckState {
    /// Whether the send queue holds bytes that can still reach the remote end.
    pub(crate) fn is_delivering(&self) -> bool {
        self.has_unacknowledged && self.remote_end != RemoteEnd::Gone
    }
}

/// Whether the peer has closed the connection, according to the kernel's TCP state. This shows a
/// close even while unread data is still buffered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteEnd {
    Open,
    /// The remote end sends no more (FIN), but may still receive.
    Closed,
    /// The connection was reset, has timed out, or is closed in both directions.
    Gone,
}

/// An HTTP/2 connection that carries only PING frames.
pub trait PingConnection: Send {
    /// Queues a ping, which the next poll sends. The previous ping must have been answered.
    fn send_ping(&mut self);

    /// Drives the connection's I/O. Resolves to true when the ping is acknowledged, and to false
    /// when the connection has closed.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<bool>;
}

/// The result of [`Prober::open_for_pings`]. There is no connection if the server declines HTTP/2.
pub type PingHandshake = Result<(Certificate, Option<Box<dyn PingConnection>>), ProbeOutcome>;

/// Abstracts the parts of health checks that need TLS.
pub trait Prober: Send + Sync {
    /// Sets up `stream` for HTTP/2 pings: completes the TLS handshake within the request's timeout.
    fn open_for_pings(
        &self,
        stream: Box<dyn Stream>,
        request: ProbeRequest,
    ) -> BoxFuture<'_, PingHandshake>;

    /// Runs one health probe. `request` sets the timeouts for the dial, the TLS handshake and the
    /// response. A failure is reported inside the `ProbeResult`.
    fn probe(&self, request: ProbeRequest) -> BoxFuture<'_, ProbeResult>;

    /// Drops the cached certificate of an endpoint that will not be probed again.
    fn forget(&self, _endpoint: Endpoint) {}

    /// An error message if the certificate that the endpoint last presented has expired or is not
    /// valid yet. The message gives the certificate's date and this node's time.
    fn validity_problem(&self, _endpoint: Endpoint) -> Option<String> {
        None
    }

    /// The DNS names and addresses in the endpoint's last certificate; empty if it is unknown.
    fn certificate_names(&self, _endpoint: Endpoint) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// The SHA-256 fingerprints of the trusted CA certificates; empty if no CA is configured.
    fn ca_fingerprints(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Whether any endpoint has passed the verification with the current CA.
    fn has_verified(&self) -> bool {
        true
    }
}

/// Abstracts name resolution.
pub trait Resolver: Send + Sync {
    /// Resolves a name to IPv4 and IPv6 addresses. Times out if no name server answers.
    fn lookup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Lookup>>;
}

/// The addresses of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// Sorted, and not empty.
    pub addrs: Vec<IpAddr>,
    /// How long the answer may be used before the name is resolved again.
    pub ttl: Duration,
    /// The answer lists all addresses, as a hosts file does. A DNS answer may be a subset that
    /// changes from answer to answer.
    pub complete: bool,
}

/// Timeout for file operations that the caller can proceed without.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// Abstracts the file system.
///
/// Each call ends within seconds, if necessary with [`io::ErrorKind::TimedOut`], so that a file
/// system that hangs does not stop its caller. The operation may then still complete later.
pub trait Store: Send + Sync {
    /// Reads a whole file. A file of more than `max_bytes` is an error of kind
    /// [`io::ErrorKind::FileTooLarge`].
    fn read<'a>(&'a self, path: &'a Path, max_bytes: usize) -> BoxFuture<'a, io::Result<Vec<u8>>>;

    /// Replaces a file atomically, with mode 0600. After a failure the old content is still there.
    /// Creates missing parent directories with mode 0700.
    fn write<'a>(&'a self, path: &'a Path, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>>;

    /// The owner and permissions of a file or directory. The default implementation, for simulated
    /// file systems, reports each readable file as owned by this process, with mode 0600.
    fn access<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Access>> {
        let private = Access {
            owner: self.user(),
            mode: 0o600,
            link_owners: BTreeSet::new(),
        };
        Box::pin(async move { self.read(path, usize::MAX).await.map(|_| private) })
    }

    /// The UID of this process. Simulated file systems default to an arbitrary non-root UID.
    fn user(&self) -> u32 {
        1
    }
}

/// A file's ownership, as UIDs, and its permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The owner. Symbolic links are followed.
    pub owner: u32,
    /// The permission bits, including set-id and sticky bits. Symbolic links are followed.
    pub mode: u32,
    /// The owners of all symbolic links on the path.
    pub link_owners: BTreeSet<u32>,
}

/// Abstracts the wall clock. The time may jump in both directions.
pub trait WallClock: Send + Sync {
    fn now(&self) -> SystemTime;

    /// The current time in milliseconds since 1970; 0 before that.
    fn unix_millis(&self) -> u64 {
        let since = self
            .now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn unix_seconds(&self) -> u32 {
        u32::try_from(self.unix_millis() / 1_000).unwrap_or(u32::MAX)
    }
}
