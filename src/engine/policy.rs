//! All numbers of the policy: unit, what each number bounds, and why it has this value.
//!
//! Each rule is stated beside the code that uses its numbers. No other file repeats a value. "Round
//! trip" is the estimated network round trip to the endpoint concerned.

use std::time::Duration;

// New connections: the ClientHello and its replays.

/// Time for a client to send a complete ClientHello, counted from accept. A client that does not
/// speak TLS must have received an answer by then. The proxy closes a client that is late and
/// blames no upstream.
pub(crate) const CLIENT_HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of a client's data that are kept until the upstream's first byte. A ClientHello with a
/// post-quantum key share has less than 2 KiB.
pub(crate) const MAX_REPLAY_BYTES: usize = 16 * 1024;
/// Times that the ClientHello of one connection is sent again to another upstream.
pub(crate) const MAX_REPLAYS_PER_CONNECTION: u32 = 2;
/// If the bucket has no replay token, a connection tries again after this time.
pub(crate) const REPLAY_RETRY_DELAY: Duration = Duration::from_millis(500);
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
/// A load balancer joins a race only when a dial to a ready apiserver has been pending for this long.
/// A connection through the load balancer cannot be rescued when its apiserver fails, so a stall of
/// a few attempt delays must not decide for that path.
pub(crate) const LOAD_BALANCER_ATTEMPT_DELAY: Duration = MAX_ATTEMPT_DELAY;
/// Consecutive dials that must be overtaken by a later dial before the endpoint becomes suspect.
/// With 5% packet loss each way, two in a row are overtaken once in a hundred dials, and four in a
/// row once in ten thousand.
pub(crate) const MIN_OVERTAKEN_DIALS: u32 = 4;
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

/// From this percentage of `max-connections` on, the proxy asks the kernel whether a new client is
/// root's. The question costs system calls, and the answer matters only at the limit.
pub(crate) const MIN_USAGE_TO_IDENTIFY_CLIENTS: usize = 50;
/// The percentage of `max-connections` that foreign connections may use. They need descriptors too,
/// but must leave enough for the cluster's clients. Root may use as many again.
pub(crate) const MAX_FOREIGN_USAGE: usize = 25;

// The wait queue.

/// Maximum time after the start in which clients wait for an apiserver from gossip or the cache,
/// instead of using the load balancer. Verifying an apiserver takes about four round trips.
pub(crate) const LOAD_BALANCER_START_DELAY: Duration = Duration::from_millis(500);
/// Maximum time in the wait queue, counted from the client's first byte. client-go abandons a TLS
/// handshake after 10 s. It repeats a read after a reset, but not after its own timeout.
pub const CLIENT_WAIT_TIMEOUT: Duration = Duration::from_millis(9_500);
/// Capacity of the wait queue. Further clients are reset.
pub(crate) const MAX_WAITING_CLIENTS: usize = 1024;
/// Clients released from the wait queue at once, so that a returning apiserver does not receive all
/// of them together.
pub(crate) const RELEASE_BATCH: usize = 32;
/// Time between two batches of released clients.
pub(crate) const RELEASE_BATCH_INTERVAL: Duration = Duration::from_millis(10);

// Shutdown.

/// Time for which a stopping agent continues to serve.
///
/// The agent also accepts new clients meanwhile. A kubelet's connections never end by themselves,
/// so rejecting new clients would be an outage of this length.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Age that a connection may reach even if [`DRAIN_TIMEOUT`] ends first, so that a request that has
/// just begun can finish.
pub(crate) const DRAIN_MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);

// Established connections: keepalives and silent upstreams.

/// Idle time after which the kernel sends a keepalive to an upstream. On a live connection the last
/// ack is therefore never much older than this, which [`SILENCE_TIMEOUT`] relies on.
pub const UPSTREAM_KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
/// Time between two unacknowledged keepalives to an upstream.
pub const UPSTREAM_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Unacknowledged keepalives after which the kernel ends an upstream connection. This is a
/// fallback, and therefore slower than [`SILENCE_TIMEOUT_WITHOUT_CONTROL`].
pub const UPSTREAM_KEEPALIVE_PROBES: u32 = 50;
/// Time without an ack after which an upstream is silent, if its address does not answer dials
/// either and a control endpoint answers. The upstream has had [`UPSTREAM_KEEPALIVE_IDLE`] less to
/// answer, so it may pause for 3 s, as a virtual machine does during live migration. The
/// connection is reset within 6 s.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_millis(5_000);
/// Time without an ack after which an upstream is silent although its address answers dials. Then
/// only this connection loses its packets: through heavy loss, or because a device on the path has
/// dropped its state.
pub(crate) const SILENCE_TIMEOUT_WHILE_REACHABLE: Duration = Duration::from_secs(15);
/// Time without an ack after which an upstream is silent although no other endpoint answers. The
/// client has nowhere better to go, and client-go itself gives up after this time.
pub(crate) const SILENCE_TIMEOUT_WITHOUT_CONTROL: Duration = Duration::from_secs(45);
/// [`SILENCE_TIMEOUT_WITHOUT_CONTROL`] for HTTP/2. Both kernels have just retransmitted in vain, and
/// try next after 13 s. A new connection works as soon as the path does, in time for a leader.
pub(crate) const HTTP2_SILENCE_TIMEOUT: Duration = Duration::from_millis(6_500);
/// Unacknowledged zero-window probes before an upstream with a closed window can be silent while
/// its address answers dials. The kernel sends these probes with exponential backoff.
pub(crate) const MIN_WINDOW_PROBES: u32 = 3;
/// Time within which a load balancer stops choosing an apiserver that does not answer. kubespray's
/// HAProxy needs 6 s, the load balancers of cloud providers up to 30 s.
pub(crate) const LOAD_BALANCER_DETECTION_TIME: Duration = Duration::from_secs(60);
/// Time between two checks of the established connections.
pub(crate) const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// If a client's data is unanswered for this time, every check includes its connection.
pub(crate) const LIVENESS_CHECK_AFTER: Duration = Duration::from_secs(1);
/// Of the other connections to an endpoint, the proxy samples the quietest at this interval. If
/// that connection has unacked data, the proxy checks all connections to the endpoint.
pub(crate) const LIVENESS_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks of all connections to an endpoint that must find none suspect to end a
/// silence. They take less than [`MIN_FAULT_DURATION`], so one lost packet causes no reset, even if
/// all dials are lost for another reason.
pub(crate) const LIVENESS_SUSPECT_CHECKS: u32 = 12;
/// A connection that has neither received anything nor been checked for this long is checked, in
/// case the network loses only this connection.
pub(crate) const MAX_LIVENESS_CHECK_GAP: Duration = Duration::from_secs(20);
/// Time between two answered dials to the address of an upstream that leaves data unacknowledged,
/// and minimum timeout of such a dial. For this time after a lost dial, each check dials.
pub(crate) const LIVENESS_DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// A client that sends again within this time may be a leader, which renews its lease every 2 s.
pub(crate) const MAX_LEADER_INTERVAL: Duration = Duration::from_secs(3);
/// Idle time after which the kernel sends a keepalive to a client. There is no user timeout on this
/// side, because a client may stop reading for as long as it likes. Only a keepalive tells a
/// client that has closed its socket from a client that has half-closed it and waits.
/// The keepalive also shows within 8 s that a firewall has cut an idle redirected connection.
pub const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
/// Time between two keepalives to a client. Linux waits this long after an acknowledged keepalive too.
pub(crate) const CLIENT_KEEPALIVE_INTERVAL: Duration = CLIENT_KEEPALIVE_IDLE;
/// Unacknowledged keepalives after which the kernel ends a client connection: one minute in all.
/// The kernel's defaults (9 keepalives, 75 s apart) take twelve minutes.
pub(crate) const CLIENT_KEEPALIVE_PROBES: u32 = 14;
/// A connection whose client has gone is reset if the upstream has accepted none of the client's
/// last bytes for this long. No client is left that could give up on a stuck upstream.
pub(crate) const GONE_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time until the proxy checks again whether the last bytes of a connection are acknowledged. The
/// time doubles with each check.
pub(crate) const MIN_END_CHECK_INTERVAL: Duration = Duration::from_millis(4);
/// The limit of that time, and the interval at which a blocked connection is checked for its end.
/// Well below [`SILENCE_TIMEOUT`], so that a closed connection never counts as silent.
pub(crate) const MAX_END_CHECK_INTERVAL: Duration = Duration::from_secs(1);

// Probes: timeouts.

/// Minimum timeout of each phase of a probe (dial, TLS handshake, answer).
pub(crate) const MIN_PROBE_PHASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Round trips for each phase of a probe, if that is longer than [`MIN_PROBE_PHASE_TIMEOUT`].
pub(crate) const PROBE_PHASE_TIMEOUT_ROUND_TRIPS: u32 = 4;
/// Maximum timeout of each phase of a probe. It also applies to an endpoint that was never measured
/// while no endpoint answers, and to one in [`LONG_TIMEOUT_EVERY`] probes of a failing endpoint,
/// because the path may have become longer.
pub(crate) const MAX_PROBE_PHASE_TIMEOUT: Duration = Duration::from_secs(5);
/// While an endpoint fails, every fourth probe gets [`MAX_PROBE_PHASE_TIMEOUT`].
pub(crate) const LONG_TIMEOUT_EVERY: u32 = 4;
/// Dials of one probe. They start evenly spread over the dial timeout, because the kernel repeats a
/// lost SYN only after 1 s.
pub const MAX_DIALS_PER_PROBE: u32 = 3;
/// Time after which a probe without a result counts as lost. The endpoint is probed again, and a
/// late result is ignored.
pub(crate) const PROBE_LOST_AFTER: Duration = Duration::from_secs(20);

// Probes: intervals.

/// Minimum interval of a node's periodic probes of one endpoint.
pub(crate) const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Periodic probes per second that one endpoint receives from all nodes together. The interval
/// grows with the cluster accordingly.
pub(crate) const MAX_PROBES_PER_SECOND: u32 = 20;
/// Longest time between two probes of an endpoint that has connections, however large the cluster
/// claims to be.
pub(crate) const MAX_PROBE_GAP_IN_USE: Duration = Duration::from_secs(60);
/// Interval of a control-plane node's probes of its own apiserver.
pub(crate) const LOCAL_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval of the periodic probes of a load balancer that no client needs. Each of them is a
/// full TLS handshake, the most expensive work of an idle agent.
pub(crate) const SPARE_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Jitter of every interval, as a share of its length in both directions.
pub const PROBE_JITTER: f64 = 0.2;
/// Longest interval over which a probe connection is kept open for the next probe.
pub const MAX_KEPT_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// One in this many periodic probes uses a fresh connection. Its TCP handshake measures the network
/// round trip; a request on a kept connection also includes the apiserver's own work.
pub(crate) const FRESH_PROBE_EVERY: usize = 4;
/// [`FRESH_PROBE_EVERY`] for the node's own apiserver, whose distance decides nothing and which is
/// probed several times a second.
pub(crate) const LOCAL_FRESH_PROBE_EVERY: u64 = 16;
/// Age at which a kept probe connection is replaced, ± [`PROBE_JITTER`].
pub const PROBE_CONNECTION_LIFETIME: Duration = Duration::from_secs(300);
/// Time between the steps that confirm a failure, such as the sending of two probes. An apiserver gives
/// the result of a check of etcd to other requests for 1 s, and after an outage the kernel finds each
/// neighbour within 1 s.
pub(crate) const CONFIRM_DELAY: Duration = Duration::from_secs(1);
/// Maximum interval of the exponential backoff for endpoints that were never verified.
pub(crate) const MAX_UNVERIFIED_PROBE_INTERVAL: Duration = Duration::from_secs(300);
/// Time between the two successful probes that end `down`.
pub(crate) const RECOVERY_GAP: Duration = Duration::from_millis(200);
/// Time for which an endpoint that was `not-ready` must answer before it is `ready` again. An
/// apiserver that is ready only for shorter times gets no new connections.
pub(crate) const MIN_DAMPING: Duration = Duration::from_secs(2);
/// An endpoint flaps if it becomes `not-ready` or `down` within this time after it recovered. Each
/// flap doubles its damping.
pub(crate) const FLAP_WINDOW: Duration = Duration::from_secs(30);
/// Maximum of the doubled [`MIN_DAMPING`].
pub(crate) const MAX_DAMPING: Duration = Duration::from_secs(8);
/// Longest time over which all nodes spread their probes after a node claims that its apiserver has
/// recovered. With the push and the probe, each node uses the apiserver within 10 s.
pub(crate) const MAX_RECOVERY_SPREAD: Duration = Duration::from_secs(7);
/// A timeout of the proxy that the engine receives more than this late only prompts a probe, because
/// this agent must have been stalled.
pub(crate) const MAX_TIMER_LATENESS: Duration = Duration::from_millis(500);
/// Minimum probe interval while clients wait.
pub(crate) const MIN_PROBE_INTERVAL_WHILE_WAITING: Duration = Duration::from_millis(500);
/// Probes per second that one endpoint receives from all nodes together while clients wait on all
/// of them.
pub(crate) const PROBING_NODES_PER_SECOND_WHILE_WAITING: u32 = 100;
/// Longest time until a probe that waiting clients or evidence call for. It overrides the two rates
/// that depend on the cluster's size, because a holder of a reader keyring can inflate that size.
/// Above 1,000 nodes, an endpoint gets N / 10 such probes a second.
pub(crate) const MAX_NEEDED_PROBE_DELAY: Duration = Duration::from_secs(10);
/// Debounces probes that evidence prompts: a probe that was sent less than this time ago may
/// already show the same failure. Also the pause after an answer that was not very quick.
pub(crate) const MIN_PROMPTED_PROBE_GAP: Duration = Duration::from_millis(200);
/// Nodes that send a prompted probe within one second. Larger clusters spread these probes over a
/// longer time.
pub(crate) const CONFIRMING_NODES_PER_SECOND: u32 = 100;

// The cluster.

/// Other nodes that must find an endpoint suspect or down before this counts as evidence. A single
/// node may have a broken path.
pub(crate) const MIN_REPORTING_NODES: usize = 2;
/// Average number of nodes that probe an endpoint because other nodes find that it fails. In a
/// smaller cluster all nodes do.
pub(crate) const CONFIRMING_NODES: u32 = 5;
/// The cluster's size is the largest number of live nodes within this sliding window.
pub(crate) const SIZE_WINDOW: Duration = Duration::from_secs(900);
/// The size that a node assumes if gossip has never told it the size: the largest that Kubernetes
/// supports.
pub(crate) const ASSUMED_CLUSTER_SIZE: u32 = 5_000;

// Resets.

/// Time for a server to show another certificate after a new CA has rejected the last certificate;
/// then its connections are reset. This suffices for a dial and a handshake over a path with a
/// round trip of 1 s, or with one lost packet.
pub const REJECTED_CERTIFICATE_GRACE: Duration = Duration::from_secs(3);
/// Minimum timeout for the TLS handshake of a probe that confirms a hang: a slow process does not
/// hang.
pub(crate) const HUNG_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// A fault causes resets when it has lasted this long. A pause of 3 s, as in a live migration, must
/// cause none, and until it ends a hang looks the same.
pub(crate) const MIN_FAULT_DURATION: Duration = Duration::from_millis(3_500);
/// Longest time between two symptoms that count as one fault. A probe can wait 4 s for its checks of
/// etcd, and then proves a failure in the last 2 s.
pub(crate) const MAX_FAULT_GAP: Duration = Duration::from_millis(4_500);
/// After a sick apiserver was emptied, the next one may have to wait for this time. All nodes have
/// moved their connections after half of it.
pub(crate) const MIN_TURN_PAUSE: Duration = Duration::from_secs(30);
/// Maximum of the doubled [`MIN_TURN_PAUSE`].
pub(crate) const MAX_TURN_PAUSE: Duration = Duration::from_mins(16);
/// Time for which a client must have continued to send without an answer before that prompts a
/// probe. A kubelet sends a request every 10 s.
pub(crate) const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for which a node sends additional probes to find a control endpoint. This covers several
/// elections of etcd's leader.
pub(crate) const CONTROL_SEARCH_TIME: Duration = Duration::from_secs(15);
/// Time between two additional probes for a control endpoint, or of an inquiry. Five
/// of these cover two steps of [`CONFIRM_DELAY`] and the control endpoint's answer.
pub(crate) const FAULT_PROBE_INTERVAL: Duration = Duration::from_millis(450);
/// Time after which kube-apiserver's check of etcd fails, by default.
pub(crate) const ETCD_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two inquiries about an apiserver whose `/readyz` is always late.
pub(crate) const MIN_INQUIRY_GAP: Duration = Duration::from_secs(30);
/// Time for which a client counts as waiting after the proxy has said so. A leader sends nothing
/// more while its request is stuck, and the claim of the apiserver's node takes up to 4 s.
pub(crate) const CLIENT_WAITS_FOR: Duration = Duration::from_secs(5);
/// Longest delay of a prompted probe while a client of the endpoint waits, at any cluster size.
///
/// A leader loses its lease about 9 s after its apiserver fails, so its connection must be reset
/// within 8 s. The claim of the apiserver's node and the confirmation need most of that time.
pub(crate) const MAX_URGENT_PROBE_DELAY: Duration = Duration::from_millis(500);
/// Capacity of the token bucket that limits the checks of one endpoint's claims. The bucket gains a
/// token in each periodic probe interval, at least every [`MAX_PROBE_GAP_IN_USE`], and a reset
/// fills the bucket.
///
/// If false claims have emptied the bucket, a real fault waits for the next periodic probe.
pub(crate) const MAX_CLAIM_CHECKS: u32 = 4;
/// The part of [`MAX_CLAIM_CHECKS`] that claims of `not-ready` may use. An overloaded apiserver makes
/// many such claims, and must leave tokens for a hang and for lost etcd.
pub(crate) const MAX_NOT_READY_CLAIM_CHECKS: u32 = 2;
/// Period over which resets are spread, so that the clients do not reconnect all at once. A
/// leader has this much time left after a fault is confirmed.
pub(crate) const RESET_SPREAD: Duration = Duration::from_millis(200);
/// Lifetime of a suspicion that no probe can refute, because the client's ClientHello was larger
/// than a probe's.
pub(crate) const TRAFFIC_SUSPICION_TIMEOUT: Duration = Duration::from_secs(60);

// Moves: resets of connections that work, to take them off the load balancer or a last resort.

/// Minimum time between two moves off one endpoint, and how often the proxy looks for a client that
/// waits for no answer.
pub(crate) const MOVE_INTERVAL: Duration = Duration::from_millis(50);
/// A client waits for no answer if it has been answered, and has sent nothing for this long. A
/// leader renews its lease every 2 s. client-go lists anew if a watch ends within its first second.
pub(crate) const MOVE_CLIENT_PAUSE: Duration = Duration::from_secs(1);
/// The upstream must have paused for that time divided by this, or a long answer may be under way.
pub(crate) const MOVE_UPSTREAM_PAUSE_DIVISOR: u32 = 10;
/// This long after its turn, a connection is moved even if its client waits for an answer.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a move has found no more connections, although some without HTTP/2 may remain.
pub(crate) const MOVE_REPEAT_DELAY: Duration = Duration::from_secs(2);
/// Moves begin when an apiserver has been ready for this long, so that it has proved itself.
pub(crate) const MOVE_DELAY: Duration = Duration::from_secs(60);
/// Period over which the moves off one endpoint are spread.
pub(crate) const MOVE_SPREAD: Duration = Duration::from_secs(240);

// Known endpoints.

/// An endpoint that no record names is removed after its probes have failed for this time.
pub(crate) const UNNAMED_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(60);
/// A core member is gone if neither its agent nor its apiserver has answered for this time, and so
/// is an endpoint that only the cache names. Reboots and most repairs take less.
pub(crate) const GONE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// If more core members than this are silent, the others are gone before [`GONE_TIMEOUT`]. Every
/// node probes each silent member, and reports to it.
pub(crate) const MAX_SILENT_MEMBERS: usize = 8;
/// A core member counts for [`MAX_SILENT_MEMBERS`] after this time. A live member is heard sooner.
pub(crate) const MIN_MEMBER_SILENCE: Duration = Duration::from_secs(5);
/// Minimum time for which a terminating endpoint stays known. A dial that has already begun
/// ([`DIAL_TIMEOUT`], [`MAX_FIRST_BYTE_TIMEOUT`]) may still become a connection, which the proxy
/// reports within a second.
pub(crate) const TERMINATION_GRACE: Duration = Duration::from_secs(5);
/// Default number of nodes at one address that count towards the cluster's size.
pub const COUNTED_NODES_PER_ADDRESS: usize = 4;
/// Nodes at one address that a core member stores.
pub const MAX_NODES_PER_ADDRESS: usize = 256;
/// Endpoints that one core member's record may name.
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
/// Maximum round trip. Longer samples and priors are capped, because no timeout is longer and other
/// nodes may send any value.
pub(crate) const MAX_ROUND_TRIP: Duration = Duration::from_secs(10);

// What this node publishes.

/// Minimum time between two publications if only round trips or numbers of connections have
/// changed.
pub(crate) const PUBLISH_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two published states of the node's own apiserver. Each state is a signed
/// record that all nodes receive.
pub(crate) const MIN_APISERVER_CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Endpoints whose observations a node publishes, the nearest first. They must fit into one Report.
pub(crate) const MAX_OBSERVATIONS: usize = 16;

// The redirect.

/// How often the agent renews each redirect.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The kernel ends a redirect this long after its last heartbeat, so two heartbeats may be missing.
pub(crate) const HEARTBEAT_EXPIRY: Duration = Duration::from_secs(2);
/// Caps the time between heartbeats that fail. Rules that were removed return within this time.
pub(crate) const MAX_HEARTBEAT_PAUSE: Duration = Duration::from_secs(8);
/// After a lapse of the redirect, the connections that went past the agent are left alone for this
/// time. Most of them end meanwhile, and a fault that repeats sooner causes no reset.
pub(crate) const REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(30);
/// Replaces [`REDIRECT_HOLD_DOWN`] while the load balancer does not answer, because its connections
/// have nothing to lose. A load balancer that returns with its apiserver answers within this time.
pub(crate) const MIN_REDIRECT_HOLD_DOWN: Duration = Duration::from_secs(3);
/// The root service resets at most this many bypassing connections at once, twice a second. They
/// still work, and each client may reconnect with many handshakes.
pub(crate) const MAX_BYPASS_RESETS: usize = 10;
/// The same for connections that are lost. Each reset needs a challenge ACK, of which Linux 5.10 may
/// send only 500 a second.
pub(crate) const MAX_LOST_RESETS: usize = 240;
/// How often the root service takes the path of a client. Each check may cost a DNS query. After three
/// intervals without a check, the node no longer counts as protected.
pub(crate) const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

// Pods.

/// During a fault, the root service renews the steering of each pod, and looks at its connections, at
/// this interval. New orders cause a visit at once.
pub(crate) const POD_VISIT_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel ends the steering of a pod this long after its last renewal. The root service drops
/// orders that the agent has not repeated for as long.
pub(crate) const STEERING_EXPIRY: Duration = Duration::from_secs(3);
/// During a fault, the root service looks for new pods at this interval. A container takes longer to
/// start.
pub(crate) const POD_SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// While all is well, the root service checks at this interval whether a pod can be covered, and
/// whether the pod still needs its rules.
pub(crate) const POD_SURVEY_INTERVAL: Duration = Duration::from_mins(5);
/// The root service looks at no more than this number of one pod's connections to the API.
pub(crate) const MAX_POD_SOCKETS: usize = 1024;
/// Capacity of the token bucket that limits one pod's resets, whatever the agent orders. A visit that
/// resets connections takes a token, and the bucket gains a token in each [`MIN_TURN_PAUSE`].
pub(crate) const MAX_POD_RESET_ROUNDS: u32 = 6;
/// Capacity of the token bucket that limits how often new orders cause a visit of all pods. The bucket
/// gains a token in each [`POD_SEARCH_INTERVAL`].
pub(crate) const MAX_PLAN_CHANGES: u32 = 12;
