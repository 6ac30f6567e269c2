//! The numbers that the engine shares with the proxy, gossip and the root service. A number that only
//! one module uses is in that module.
//!
//! "Round trip" is the estimated network round trip to the endpoint concerned.

use std::time::Duration;

/// How often each node pings each endpoint.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

// New connections: replays, which resend a client's ClientHello to another upstream.

/// How much client data is buffered until the upstream answers, so that it can be resent to another
/// upstream. Even a post-quantum ClientHello is under 2 KiB.
pub(crate) const MAX_REPLAY_BYTES: usize = 16 * 1024;
/// The burst size of the token bucket that limits resending ClientHellos to another upstream.
pub(crate) const MAX_REPLAY_TOKENS: u32 = 10;
/// The proxy earns the right to resend one ClientHello per this many new connections. While no
/// apiserver is better than another, that caps the extra handshakes at 10% in the long run.
pub(crate) const CONNECTIONS_PER_REPLAY_TOKEN: u32 = 10;

// New connections: dials.

/// A dial that has not connected after this time counts as failed, although the proxy keeps it open
/// while the client waits. The kernel resends a lost SYN after 1 s, so one lost packet does not
/// fail a dial. `DIAL_TIMEOUT_ROUND_TRIPS` extends the time for distant endpoints.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The dial timeout for a distant endpoint, in round trips. The proxy uses this or
/// [`DIAL_TIMEOUT`], whichever is longer.
pub(crate) const DIAL_TIMEOUT_ROUND_TRIPS: u32 = 4;
/// If a dial has not connected after this many round trips, the proxy dials the next upstream in
/// parallel.
pub(crate) const ATTEMPT_DELAY_ROUND_TRIPS: u32 = 3;
/// The minimum wait before dialling the next upstream in parallel. RFC 8305 requires 10 ms.
pub(crate) const MIN_ATTEMPT_DELAY: Duration = Duration::from_millis(10);
/// The maximum wait before dialling the next upstream in parallel, also used while the round trip
/// is unknown. RFC 8305 recommends 250 ms.
pub(crate) const MAX_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The proxy always waits at least this many round trips before it dials the next upstream in
/// parallel, even if that exceeds [`MAX_ATTEMPT_DELAY`]. This gives a distant endpoint time to
/// connect.
pub(crate) const MIN_ATTEMPT_DELAY_ROUND_TRIPS: f64 = 1.5;
/// How many times the proxy redials a load balancer that refuses or closes a client's connection.
/// With round robin, this is enough to skip four dead apiservers.
pub(crate) const MAX_LOAD_BALANCER_REDIALS: u32 = 4;
/// First-byte timeout in round trips: if the upstream has sent nothing by then, the ClientHello is
/// replayed to another upstream.
pub(crate) const FIRST_BYTE_TIMEOUT_ROUND_TRIPS: u32 = 10;
/// The shortest time that the proxy waits for an upstream's first byte. Even a very near apiserver
/// needs CPU time for the TLS handshake.
pub(crate) const MIN_FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest time that the proxy normally waits for an upstream's first byte. It also applies
/// while the round trip is unknown.
pub(crate) const MAX_FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(2);
/// An upstream always gets this many round trips to send its first byte, even beyond
/// [`MAX_FIRST_BYTE_TIMEOUT`].
pub(crate) const MIN_FIRST_BYTE_TIMEOUT_ROUND_TRIPS: u32 = 3;

/// The percentage of `max-connections` for passthrough connections, which the proxy forwards to
/// their original destination instead of choosing an apiserver. The rest is reserved for this
/// cluster's clients.
pub(crate) const MAX_PASSTHROUGH_USAGE: usize = 25;

// The wait queue, which holds clients while no upstream works.

/// How long a client may wait for an upstream, from its first byte, before it is reset. This is
/// just under client-go's 10 s handshake timeout, because client-go retries a read request after a
/// reset but not after that timeout.
pub const CLIENT_WAIT_TIMEOUT: Duration = Duration::from_millis(9_500);
/// Capacity of the wait queue. Further clients are reset.
pub(crate) const MAX_WAITING_CLIENTS: usize = 1024;

// Established connections.

/// The idle time before a TCP keepalive is sent to a client. Keepalives reveal whether a client
/// that sent a FIN is gone or still reading, and whether a firewall has cut an idle connection.
/// `TCP_USER_TIMEOUT` is not set, because it would disconnect a client that has only paused
/// reading.
pub const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(4);

// Reports.

/// An endpoint that is not ready for this long needs an operator. A restart, an upgrade and most
/// reboots take less.
pub(crate) const LASTING_FAULT_TIME: Duration = Duration::from_mins(5);

// Limits on known nodes and endpoints.

/// A silent control-plane node, or a remembered apiserver address that is down, is forgotten after
/// this time. It is long enough for a reboot.
pub(crate) const SILENT_MEMBER_TIME: Duration = Duration::from_mins(10);
/// The maximum number of apiserver addresses that one control-plane node may gossip.
pub(crate) const MAX_ENDPOINTS_PER_MEMBER: usize = 8;
/// The maximum number of addresses in the setting `service-endpoints`. It leaves half of
/// [`MAX_ENDPOINTS`] for other sources.
pub(crate) const MAX_SERVICE_ENDPOINTS: usize = 32;
/// The maximum number of known endpoints. Configured endpoints are accepted even beyond it.
pub(crate) const MAX_ENDPOINTS: usize = 64;

// What this node gossips.

/// A node gossips its measurements of at most this many endpoints, so that they fit in a datagram.
pub(crate) const MAX_OBSERVATIONS: usize = 16;

// The redirect.

/// How often the agent sends the heartbeat that keeps a redirect's firewall rule active.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The kernel deactivates a redirect this long after the agent's last heartbeat. The time covers
/// four heartbeats, so that a single late one does no harm.
pub(crate) const HEARTBEAT_EXPIRY: Duration = Duration::from_secs(2);
/// Caps the agent's backoff between failing heartbeats, so that the redirect is active again within
/// this time after missing nftables rules are restored.
pub(crate) const MAX_HEARTBEAT_PAUSE: Duration = Duration::from_secs(8);
/// How long the root service waits after an interruption of the redirect before it resets the
/// connections that bypassed the agent. Most end by themselves meanwhile. Each interruption
/// restarts the wait, so a flapping redirect causes no resets.
pub(crate) const REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(30);
/// Replaces [`REDIRECT_HOLD_DOWN`] while the load balancer is down: connections that bypassed the
/// agent are then broken anyway, so they are reset sooner. The short wait gives the load balancer a
/// chance to recover.
pub(crate) const MIN_REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(3);
/// Each socket scan resets at most this many connections that bypass the agent. The limit is low
/// because these connections still work, and each reset may cause many new TLS handshakes.
pub(crate) const MAX_BYPASS_RESETS: usize = 10;
/// Each socket scan resets at most this many redirected connections that no longer reach the agent.
/// Each reset needs a challenge ACK (RFC 5961) from the client's socket, and Linux 5.10 can limit
/// those to 500 a second.
pub(crate) const MAX_LOST_RESETS: usize = 240;
/// How often the root service tests the redirect by connecting as a client. Each check may cost a
/// DNS query. After three missed checks, the node no longer counts as protected.
pub(crate) const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum length of the gossiped text that explains why an apiserver is not ready.
pub(crate) const MAX_REASON_BYTES: usize = 64;
