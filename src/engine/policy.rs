//! The engine's timeouts and limits. The proxy, gossip and the configuration share some of them.
//!
//! "Round trip" is the estimated network round trip to the endpoint concerned.

use std::time::Duration;

/// How often each node pings each endpoint.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

// New connections: dials.

/// A dial that has not connected after this time counts as failed, although the proxy keeps it open
/// while the client waits. The kernel resends a lost SYN after 1 s (`TCP_TIMEOUT_INIT` in Linux's
/// include/net/tcp.h), so one lost packet does not fail a dial. `DIAL_TIMEOUT_ROUND_TRIPS` extends
/// the time for distant endpoints.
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
/// client-go gives up a handshake after this time (`TLSHandshakeTimeout` in transport/cache.go).
pub(crate) const CLIENT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// An HTTP/2 connection of this age may carry watches, each of which dials when it is lost.
pub(crate) const OLD_CONNECTION_AGE: Duration = Duration::from_secs(5);
/// For this long after such a loss, the client's dials take turns. A reset dial returns after a second,
/// so this is enough for a client with several transports.
pub(crate) const REDIAL_TIME: Duration = Duration::from_secs(10);
/// If a dial has waited this long for its turn, all dials of its client go on. That leaves them half of
/// [`CLIENT_HANDSHAKE_TIMEOUT`].
pub(crate) const MAX_REDIAL_WAIT: Duration = Duration::from_secs(5);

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
/// The maximum length of the gossiped text that explains why an apiserver is not ready.
pub(crate) const MAX_REASON_BYTES: usize = 64;
