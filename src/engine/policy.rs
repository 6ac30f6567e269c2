//! The numbers that the engine shares with the proxy, gossip and the root service. A number that only
//! one module uses is in that module.
//!
//! "Round trip" is the estimated network round trip to the endpoint concerned.

use std::time::Duration;

/// Each node pings each endpoint at this interval. Other periodic work shares its wake-up.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

// New connections: the ClientHello and its replays.

/// Bytes of a client's data that are kept until the upstream's first byte. A ClientHello with a
/// post-quantum key share has less than 2 KiB.
pub(crate) const MAX_REPLAY_BYTES: usize = 16 * 1024;
/// Capacity of the token bucket that limits replays.
pub(crate) const MAX_REPLAY_TOKENS: u32 = 10;
/// New connections that add one token to the bucket: in the long run there is at most one replay
/// for ten connections.
pub(crate) const CONNECTIONS_PER_REPLAY_TOKEN: u32 = 10;

// New connections: dials.

/// Minimum time before a dial counts as failed; the dial continues while its client waits. The
/// kernel repeats a lost SYN after 1 s, so one lost packet is no failure.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Round trips before a dial counts as failed, if that is longer than [`DIAL_TIMEOUT`].
pub(crate) const DIAL_TIMEOUT_ROUND_TRIPS: u32 = 4;
/// Attempt delay in round trips: if a dial has not connected by then, the proxy dials the next
/// upstream as well.
pub(crate) const ATTEMPT_DELAY_ROUND_TRIPS: u32 = 3;
/// Minimum attempt delay. RFC 8305 allows no less than 10 ms.
pub(crate) const MIN_ATTEMPT_DELAY: Duration = Duration::from_millis(10);
/// Maximum attempt delay, and the delay while the round trip is unknown. RFC 8305 recommends
/// 250 ms.
pub(crate) const MAX_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Minimum attempt delay in round trips. It outweighs [`MAX_ATTEMPT_DELAY`], because a dial cannot
/// connect within one round trip of a distant endpoint.
pub(crate) const MIN_ATTEMPT_DELAY_ROUND_TRIPS: f64 = 1.5;
/// Maximum re-dials of a load balancer for one client connection, each after the previous dial was
/// refused or closed. With one of five apiservers alive behind a round-robin balancer, four
/// consecutive dials can fail.
pub(crate) const MAX_LOAD_BALANCER_REDIALS: u32 = 4;
/// First-byte timeout in round trips: if the upstream has sent nothing by then, the ClientHello is
/// replayed to another upstream.
pub(crate) const FIRST_BYTE_TIMEOUT_ROUND_TRIPS: u32 = 10;
/// Minimum first-byte timeout. However near an apiserver is, its TLS handshake takes CPU time.
pub(crate) const MIN_FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum first-byte timeout, and the timeout while the round trip is unknown.
pub(crate) const MAX_FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum first-byte timeout in round trips. It outweighs [`MAX_FIRST_BYTE_TIMEOUT`] for distant
/// endpoints.
pub(crate) const MIN_FIRST_BYTE_TIMEOUT_ROUND_TRIPS: u32 = 3;

/// The percentage of `max-connections` that passthrough connections may use. They need descriptors too,
/// but must leave enough for the cluster's clients.
pub(crate) const MAX_PASSTHROUGH_USAGE: usize = 25;

// The wait queue.

/// Maximum time in the wait queue, counted from the client's first byte. client-go abandons a TLS
/// handshake after 10 s. It repeats a read after a reset, but not after its own timeout.
pub const CLIENT_WAIT_TIMEOUT: Duration = Duration::from_millis(9_500);
/// Capacity of the wait queue. Further clients are reset.
pub(crate) const MAX_WAITING_CLIENTS: usize = 1024;

// Established connections.

/// Idle time after which the kernel sends a keepalive to a client. There is no user timeout on this
/// side, because a client may stop reading for as long as it likes. Only a keepalive tells a
/// client that has closed its socket from a client that has half-closed it and waits.
/// The keepalive also shows within 8 s that a firewall has cut an idle redirected connection.
pub const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(4);

// The cluster.

/// A control-plane node that has been silent for this time is forgotten, and so is a learnt address
/// that has been down for as long. A machine reboots within this time.
pub(crate) const SILENT_MEMBER_TIME: Duration = Duration::from_mins(10);
/// Endpoints that one control-plane node's record may name.
pub(crate) const MAX_ENDPOINTS_PER_MEMBER: usize = 8;
/// Addresses in `service-endpoints`. Half of [`MAX_ENDPOINTS`] remains for other sources.
pub(crate) const MAX_SERVICE_ENDPOINTS: usize = 32;
/// Endpoints that are known at once. Configured endpoints are accepted beyond this number.
pub(crate) const MAX_ENDPOINTS: usize = 64;

// Ranking. An upstream is in the latency band if its round trip exceeds the lowest by no more than
// a slack. With L as the lowest: slack = max(clamp((FACTOR - 1) * L, MIN_SLACK, MAX_SLACK), SHARE *
// L) The slack to enter the band is smaller than the slack to stay in it (hysteresis).

/// An endpoint enters the band at this multiple of the lowest round trip, within the limits below.
pub(crate) const BAND_ENTER_FACTOR: f64 = 1.5;
/// Minimum slack to enter the band. Differences below 1 ms do not matter to a client.
pub(crate) const MIN_BAND_ENTER_SLACK: Duration = Duration::from_millis(1);
/// Caps the slack from [`BAND_ENTER_FACTOR`]: if the best endpoint is at 20 ms, others enter at
/// 25 ms, not 30 ms.
pub(crate) const MAX_BAND_ENTER_SLACK: Duration = Duration::from_millis(5);
/// The slack to enter is at least this share of the lowest round trip, because jitter grows with
/// the length of the path.
pub(crate) const BAND_ENTER_SHARE: f64 = 0.1;
/// An endpoint leaves the band above this multiple of the lowest round trip, within the limits
/// below.
pub(crate) const BAND_LEAVE_FACTOR: f64 = 2.0;
/// Minimum slack to stay in the band.
pub(crate) const MIN_BAND_LEAVE_SLACK: Duration = Duration::from_millis(2);
/// Caps the slack from [`BAND_LEAVE_FACTOR`]: if the best endpoint is at 20 ms, others leave above
/// 29 ms, not 40 ms.
pub(crate) const MAX_BAND_LEAVE_SLACK: Duration = Duration::from_millis(9);
/// The slack to stay is at least this share of the lowest round trip. With 9 ms alone, two
/// apiservers at 100 ms with 20% jitter replaced each other as the best upstream 7 times in two
/// minutes.
pub(crate) const BAND_LEAVE_SHARE: f64 = 0.2;

// What this node publishes.

/// Endpoints whose observations a node publishes, the nearest first. They must fit into one report.
pub(crate) const MAX_OBSERVATIONS: usize = 16;

// The redirect.

/// How often the agent renews each redirect.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The kernel ends a redirect this long after its last heartbeat, so two heartbeats may be missing.
pub(crate) const HEARTBEAT_EXPIRY: Duration = Duration::from_secs(2);
/// Caps the time between heartbeats that fail. Rules that were removed return within this time.
pub(crate) const MAX_HEARTBEAT_PAUSE: Duration = Duration::from_secs(8);
/// After an expiry of the redirect, the connections that went past the agent are left alone for this
/// time. Most of them end meanwhile, and a fault that repeats sooner causes no reset.
pub(crate) const REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(30);
/// Replaces [`REDIRECT_HOLD_DOWN`] while the load balancer is down, because connections through it
/// are broken anyway. The delay lets a load balancer recover just after its apiserver.
pub(crate) const MIN_REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(3);
/// The root service resets at most this many bypassing connections at once, twice a second. They
/// still work, and each client may reconnect with many handshakes.
pub(crate) const MAX_BYPASS_RESETS: usize = 10;
/// The maximum number of lost connections that are reset in one scan. Each reset needs a challenge
/// ACK, of which Linux 5.10 may send only 500 a second.
pub(crate) const MAX_LOST_RESETS: usize = 240;
/// How often the root service tests the redirect by connecting as a client. Each check may cost a
/// DNS query. After three missed checks, the node no longer counts as protected.
pub(crate) const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The root service repeats costly work at this interval: a request that keeps failing, a trial of a
/// pod's path, and the scan of an idle node's sockets.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(30);

// Pods.

/// During a fault, the root service renews the steering of each pod, and looks at its connections, at
/// this interval. New orders cause a visit at once.
pub(crate) const POD_VISIT_INTERVAL: Duration = Duration::from_secs(1);

/// The length of the reason that gossip carries with a status.
pub(crate) const MAX_REASON_BYTES: usize = 64;
