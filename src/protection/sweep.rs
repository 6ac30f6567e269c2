//! Decides which connections to a redirected address the root service resets. There are two kinds:
//!
//! - A *lost* connection was redirected, but no longer reaches the agent. Its client would hang.
//! - A *bypassing* connection was never redirected. It would stay on the load balancer for hours.
//!
//! The root service finds them by scanning all TCP sockets of the machine. That is costly, so scans
//! are rare unless the redirect has just changed. A scan is not atomic, so a connection is reset
//! only if two consecutive scans agree. `src/root/redirect/sweeper.rs` drives this state machine.

use std::collections::BTreeMap;
use std::time::Duration;

use super::redirect::REDIRECT_HOLD_DOWN;
use crate::engine::time::Moment;

/// The idle time before a TCP keepalive is sent to a client. Keepalives reveal whether a client
/// that sent a FIN is gone or still reading, and whether a firewall has cut an idle connection.
/// `TCP_USER_TIMEOUT` is not set, because it would disconnect a client that has only paused
/// reading.
pub const CLIENT_KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
/// Each socket scan resets at most this many connections that bypass the agent. The limit is low
/// because these connections still work, and each reset may cause many new TLS handshakes.
const MAX_BYPASS_RESETS: usize = 10;
/// Each socket scan resets at most this many redirected connections that no longer reach the agent.
/// Each reset needs a challenge ACK (RFC 5961) from the client's socket, and Linux 5.10 can limit
/// those to 500 a second (`tcp_send_challenge_ack` in net/ipv4/tcp_input.c).
pub(crate) const MAX_LOST_RESETS: usize = 240;
/// After this many TCP resets have failed to end a connection, the root service asks the kernel to
/// destroy the socket.
///
/// One reset is not enough, because it can fail by bad timing. A reset must first provoke an ACK
/// from the socket (see `root::redirect::reset`), and Linux suppresses that ACK for 500 ms after
/// the socket has answered a keepalive (`tcp_invalid_ratelimit`).
const RESETS_PER_ABORT: u32 = 2;
/// How often the sockets are scanned while nothing changes. A scan is costly on a node with many
/// sockets.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Identifies a client's socket.
pub(crate) type Inode = u32;

#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientSocket {
    /// The owner of the socket.
    pub(crate) user: u32,
    pub(crate) path: ClientPath,
}

/// Where a client's connection leads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClientPath {
    /// The connection leads to the agent: both the client's and the agent's socket exist.
    Agent { client: End, agent: End },
    /// The connection was redirected to the agent, but the agent's socket no longer exists.
    Nowhere,
    /// The connection bypasses the agent: its conntrack entry shows no destination NAT.
    Direct,
    /// The client is connecting directly, without NAT, and its SYN has no answer yet.
    Dialling,
    /// Another program's NAT rule has changed the connection's destination.
    Elsewhere,
    /// The path is unknown: the agent has no socket for the connection, and conntrack has no entry.
    Untracked,
}

/// The TCP state of one of the two sockets of a redirected connection: the client's or the agent's.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct End {
    /// The time since the last data or acknowledgement arrived.
    pub(crate) silence: Duration,
    /// Whether the kernel is waiting for the answer to a TCP keepalive or zero-window probe.
    pub(crate) is_probing: bool,
    pub(crate) has_unacknowledged: bool,
    pub(crate) has_unread: bool,
}

impl End {
    /// Whether this end's packets no longer reach `peer`, the other end of the connection. False if
    /// `peer` has merely stopped reading: its socket then has unread data, and still answers TCP
    /// probes.
    fn cannot_reach(self, peer: End) -> bool {
        self.silence >= CLIENT_KEEPALIVE_IDLE
            && (self.is_probing || self.has_unacknowledged && !peer.has_unread)
    }
}

/// The state of the redirect in the kernel.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Phase {
    #[default]
    Inactive,
    Active,
    /// The redirect has had no recent interruption, and a test connection through it has reached an
    /// apiserver. The root service may now reset connections that bypass the agent, so that their
    /// clients reconnect through it.
    Stable,
}

/// The result of one socket scan: the connections to one redirected address.
#[derive(Clone, Default)]
pub(crate) struct Scan {
    pub(crate) phase: Phase,
    /// The client sockets, except those owned by the agent's user.
    pub(crate) clients: BTreeMap<Inode, ClientSocket>,
    /// The sockets whose SYN was redirected, and has no answer yet.
    pub(crate) dials: Vec<Inode>,
}

#[derive(Default)]
pub(crate) struct Orders {
    pub(crate) reset_lost: Vec<Inode>,
    pub(crate) reset_bypassing: Vec<Inode>,
    /// Sockets whose SYN was redirected to the agent and is still unanswered, now that the redirect
    /// is inactive. The root service removes their NAT entries, so that the retransmitted SYN goes
    /// to the original destination.
    pub(crate) release: Vec<Inode>,
    /// These connections bypass the agent, and will be reset later.
    pub(crate) waiting: Vec<Inode>,
    /// Connections that bypass the agent although the redirect was working when they were opened.
    /// They are not reset, because their clients would probably bypass the agent again.
    pub(crate) unredirectable: Vec<Inode>,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Served,
    Lost,
    Bypassing,
    Unredirectable,
}

#[derive(Clone, Copy)]
struct TrackedConnection {
    state: State,
    /// The number of resets ordered for this connection so far.
    attempts: u32,
}

/// Exponential backoff for resetting connections that bypassed a working redirect. Resets are
/// useless if the clients bypass it again when they reconnect.
#[derive(Clone, Default)]
struct Retries {
    last: Moment,
    backoff: Duration,
}

impl Retries {
    /// Whether the backoff allows a reset now. Repeated calls with the same `now` count as one
    /// attempt, and lengthen the backoff only once.
    fn allow(&mut self, now: Moment) -> bool {
        let pause = now.since(self.last);
        if now == self.last {
            return true;
        }
        if pause < self.backoff {
            return false;
        }
        // If no reset was needed for twice the backoff, the previous reset has worked. Return to
        // the shortest backoff.
        let has_helped = pause >= 2 * self.backoff;
        self.backoff = if has_helped {
            REDIRECT_HOLD_DOWN
        } else {
            2 * self.backoff
        };
        self.last = now;
        true
    }
}

#[derive(Clone, Default)]
pub(crate) struct Sweep {
    /// The connections of the last scan.
    connections: BTreeMap<Inode, TrackedConnection>,
    scanned_at: Moment,
    phase: Phase,
    /// When a scan last saw a change: a new `Phase`, repaired firewall rules, or a connection that
    /// had just become `Lost` or `Unredirectable`. Scans are frequent for `REDIRECT_HOLD_DOWN`
    /// after this.
    changed_at: Moment,
    /// The total time spent in `Phase::Active` since the redirect was last `Phase::Stable`.
    unstable: Duration,
    retries: Retries,
    /// Whether the firewall rules had to be repaired since the last scan.
    pub(crate) was_repaired: bool,
    /// An operator has paused the resets of connections that may still work.
    pub(crate) is_paused: bool,
}

impl Sweep {
    /// Whether the root service should list the node's sockets now, to find connections to reset.
    ///
    /// `phase` is the redirect's current state. While that stays the same, rare scans are enough: a
    /// fault that cuts clients off from the agent almost always deactivates the redirect too.
    pub(crate) fn needs_scan(&self, now: Moment, phase: Phase) -> bool {
        phase != self.phase
            || self.was_repaired
            || self.is_urgent()
            || now.since(self.changed_at) < REDIRECT_HOLD_DOWN
            || now.since(self.scanned_at) >= IDLE_SCAN_INTERVAL
    }

    /// Whether the next scan should run soon, because a connection is due for a reset. A connection
    /// that has already survived `RESETS_PER_ABORT` resets does not count.
    pub(crate) fn is_urgent(&self) -> bool {
        self.connections.values().any(|known| {
            let is_due = known.state == State::Lost
                || known.state == State::Bypassing
                    && self.phase == Phase::Stable
                    && !self.is_paused;
            is_due && known.attempts < RESETS_PER_ABORT
        })
    }

    /// Whether the connections that bypass the agent have waited twice as long as usual to be
    /// reset. Their resets normally start once the redirect has worked for `REDIRECT_HOLD_DOWN`.
    pub(crate) fn is_overdue(&self) -> bool {
        self.unstable >= 2 * REDIRECT_HOLD_DOWN
    }

    pub(crate) fn handle_repair(&mut self) {
        self.was_repaired = true;
    }

    pub(crate) fn handle_scan(&mut self, now: Moment, scan: &Scan) -> Orders {
        let mut orders = Orders::default();
        if scan.phase != self.phase || self.was_repaired {
            self.changed_at = now;
        }
        // Once the redirect is inactive, remove the NAT entries of sockets that are still
        // connecting. Otherwise their retransmitted SYNs would still go to the agent's port, which
        // a firewall may be blocking.
        if scan.phase == Phase::Inactive {
            orders.release.clone_from(&scan.dials);
        }

        let mut connections = BTreeMap::new();
        for (&inode, &ClientSocket { path, .. }) in &scan.clients {
            let known = self.connections.get(&inode);
            let before = known.map(|known| known.state);
            let mut state = self.state_of(scan, path, before);
            // This connection bypassed the agent although the redirect seemed to work, which
            // normally means that a reset is useless. But no other program's NAT rule has diverted
            // it, so the redirect probably just expired between two scans. Reset it, with backoff.
            if scan.phase == Phase::Stable
                && state == State::Unredirectable
                && matches!(path, ClientPath::Direct)
                && self.retries.allow(now)
            {
                state = State::Bypassing;
            }
            let attempts = known.map_or(0, |known| known.attempts);
            connections.insert(inode, TrackedConnection { state, attempts });
            // Do not reset a socket that is still connecting. It was recorded above, so a later
            // scan can reset it once it has connected.
            if matches!(path, ClientPath::Dialling) {
                continue;
            }
            let is_confirmed = before == Some(state);
            match state {
                State::Lost if is_confirmed => orders.reset_lost.push(inode),
                State::Bypassing
                    if is_confirmed && scan.phase == Phase::Stable && !self.is_paused =>
                {
                    orders.reset_bypassing.push(inode);
                }
                State::Bypassing => orders.waiting.push(inode),
                State::Unredirectable if is_confirmed => orders.unredirectable.push(inode),
                State::Lost | State::Unredirectable => self.changed_at = now,
                State::Served => {}
            }
        }
        self.connections = connections;

        self.limit(&mut orders.reset_lost, MAX_LOST_RESETS, scan);
        let later = self.limit(&mut orders.reset_bypassing, MAX_BYPASS_RESETS, scan);
        orders.waiting.extend(later);

        match (self.phase, scan.phase) {
            (_, Phase::Stable) => self.unstable = Duration::ZERO,
            (Phase::Active, Phase::Active) => self.unstable += now.since(self.scanned_at),
            _ => {}
        }
        self.scanned_at = now;
        self.phase = scan.phase;
        self.was_repaired = false;
        orders
    }

    /// Whether the root service may close this socket with `SOCK_DESTROY` if it survives a TCP
    /// reset. That is a last resort, allowed from the second reset attempt on.
    pub(crate) fn may_abort(&self, inode: Inode) -> bool {
        let known = self.connections.get(&inode);
        known.is_some_and(|known| known.attempts >= RESETS_PER_ABORT)
    }

    /// Sorts `resets` by priority, keeps the first `max` sockets, and counts a reset attempt for
    /// each. Returns the other sockets, which must wait for a later scan.
    fn limit(&mut self, resets: &mut Vec<Inode>, max: usize, scan: &Scan) -> Vec<Inode> {
        // Sockets that have survived repeated resets go last, so that they do not crowd out the
        // others in every scan. Then sort by user ID, so that kubelet (root) is among the first.
        resets.sort_by_cached_key(|inode| {
            let aborts = self.connections[inode].attempts / RESETS_PER_ABORT;
            (aborts, scan.clients[inode].user)
        });
        let later = resets.split_off(max.min(resets.len()));
        for inode in resets {
            self.connections
                .entry(*inode)
                .and_modify(|known| known.attempts = known.attempts.saturating_add(1));
        }
        later
    }

    fn state_of(&self, scan: &Scan, path: ClientPath, before: Option<State>) -> State {
        let has_worked_throughout =
            scan.phase == Phase::Stable && self.phase == Phase::Stable && !self.was_repaired;
        match (path, before) {
            (ClientPath::Agent { client, agent }, _)
                if client.cannot_reach(agent) || agent.cannot_reach(client) =>
            {
                State::Lost
            }
            (ClientPath::Agent { .. }, _) => State::Served,
            (ClientPath::Nowhere, _) | (_, Some(State::Served | State::Lost)) => State::Lost,
            (ClientPath::Elsewhere, _) => State::Unredirectable,
            (_, Some(state)) => state,
            // The program that damaged the nftables rules may also have flushed conntrack, which
            // breaks redirected connections. So treat an untracked connection as lost. If it is
            // really a direct connection, it would soon be reset anyway for bypassing the agent.
            (ClientPath::Untracked, None) if self.was_repaired && self.phase != Phase::Inactive => {
                State::Lost
            }
            (_, None) if has_worked_throughout => State::Unredirectable,
            (_, None) => State::Bypassing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test node that starts with a working redirect.
    struct Node {
        sweep: Sweep,
        now: Moment,
        scan: Scan,
    }

    impl Node {
        fn new() -> Node {
            let mut node = Node {
                sweep: Sweep::default(),
                now: Moment::START,
                scan: Scan {
                    phase: Phase::Stable,
                    ..Scan::default()
                },
            };
            node.sees(&[]);
            node
        }

        fn sees(&mut self, paths: &[ClientPath]) -> Orders {
            self.sees_clients(paths.iter().map(|&path| ClientSocket { user: 0, path }))
        }

        fn sees_clients(&mut self, clients: impl Iterator<Item = ClientSocket>) -> Orders {
            self.now += Duration::from_secs(2);
            self.scan.clients = (0..).zip(clients).collect();
            self.sweep.handle_scan(self.now, &self.scan)
        }

        fn sees_twice(&mut self, paths: &[ClientPath]) -> Orders {
            self.sees(paths);
            self.sees(paths)
        }
    }

    fn served() -> ClientPath {
        ClientPath::Agent {
            client: End::default(),
            agent: End::default(),
        }
    }

    #[test]
    fn a_pause_spares_a_bypassing_connection_but_not_a_lost_one() {
        let (mut node, paths) = (Node::new(), [ClientPath::Direct, ClientPath::Nowhere]);
        node.sweep.is_paused = true;
        node.sees(&paths);
        let orders = node.sees_twice(&paths);
        assert_eq!(
            (orders.reset_bypassing, orders.reset_lost),
            (vec![], vec![1])
        );
        node.sweep.is_paused = false;
        assert_eq!(node.sees(&paths).reset_bypassing, [0]);
    }

    #[test]
    fn an_idle_node_scans_twice_a_minute_and_at_once_after_an_expiry() {
        // `Phase::Inactive` stands for a node that holds the VIP, and so is never redirected.
        for (phase, path) in [
            (Phase::Stable, served()),
            (Phase::Inactive, ClientPath::Direct),
        ] {
            let mut node = Node::new();
            node.scan.phase = phase;
            node.sees(&[path]);
            node.now += REDIRECT_HOLD_DOWN;
            let mut scans = 0;
            for _ in 0..300 {
                if node.sweep.needs_scan(node.now, phase) {
                    node.sees(&[path]);
                    scans += 1;
                } else {
                    node.now += Duration::from_secs(2);
                }
                assert!(node.sweep.needs_scan(node.now, Phase::Active));
            }
            assert!((18..=20).contains(&scans), "{scans} in 10 minutes");
        }
    }

    #[test]
    fn a_connection_is_lost_only_if_two_scans_in_a_row_say_so() {
        for path in [
            ClientPath::Nowhere,
            ClientPath::Untracked,
            ClientPath::Direct,
        ] {
            let mut node = Node::new();
            for path in [served(), path, served(), path] {
                assert!(node.sees(&[path]).reset_lost.is_empty());
            }
            assert_eq!(node.sees(&[path]).reset_lost, [0]);
        }
    }

    #[test]
    fn a_blocked_connection_is_lost_and_a_paused_one_is_not() {
        let idle = End {
            silence: Duration::from_secs(60),
            ..End::default()
        };
        let sending = End {
            has_unacknowledged: true,
            ..idle
        };
        let paths = [
            (idle, sending),
            (sending, idle),
            (
                idle,
                End {
                    is_probing: true,
                    ..idle
                },
            ),
            (idle, idle),
            (
                End {
                    has_unread: true,
                    ..idle
                },
                sending,
            ),
            (
                idle,
                End {
                    silence: Duration::from_secs(3),
                    ..sending
                },
            ),
        ]
        .map(|(client, agent)| ClientPath::Agent { client, agent });
        let mut node = Node::new();
        assert_eq!(node.sees_twice(&paths).reset_lost, [0, 1, 2]);
    }

    #[test]
    fn an_unanswered_dial_is_released_when_the_redirect_has_expired() {
        let mut node = Node::new();
        node.scan.dials = vec![7];
        assert!(node.sees(&[]).release.is_empty());
        node.scan.phase = Phase::Inactive;
        assert_eq!(node.sees(&[]).release, [7]);
    }

    #[test]
    fn a_dial_that_outlasts_the_hold_down_is_reset_once_it_connects() {
        let mut node = Node::new();
        node.scan.phase = Phase::Active;
        node.sees(&[ClientPath::Dialling]);
        node.scan.phase = Phase::Stable;
        assert!(
            node.sees_twice(&[ClientPath::Dialling])
                .reset_bypassing
                .is_empty()
        );
        assert_eq!(node.sees(&[ClientPath::Direct]).reset_bypassing, [0]);
    }

    #[test]
    fn bypassing_connections_wait_for_the_hold_down_and_their_turn() {
        let mut node = Node::new();
        node.scan.phase = Phase::Active;
        let paths = [ClientPath::Direct, ClientPath::Untracked].repeat(MAX_BYPASS_RESETS);
        assert_eq!(node.sees_twice(&paths).waiting.len(), paths.len());
        node.scan.phase = Phase::Stable;
        let orders = node.sees(&paths);
        assert_eq!(orders.reset_bypassing.len(), MAX_BYPASS_RESETS);
        assert!(node.sweep.is_urgent());
    }

    #[test]
    fn the_connections_of_root_are_reset_first() {
        let mut node = Node::new();
        let users = [vec![1000; 500], vec![1001, 0]].concat();
        let clients = users.iter().map(|&user| ClientSocket {
            user,
            path: ClientPath::Nowhere,
        });
        node.sees_clients(clients.clone());
        assert_eq!(node.sees_clients(clients).reset_lost[0], 501);
    }

    #[test]
    fn sockets_that_outlast_their_resets_do_not_hold_up_the_others() {
        let mut node = Node::new();
        let paths = [ClientPath::Nowhere].repeat(MAX_LOST_RESETS + 1);
        let last = Inode::try_from(MAX_LOST_RESETS).unwrap();
        assert!(!node.sees_twice(&paths).reset_lost.contains(&last));
        assert!(!node.sweep.may_abort(0));
        assert!(node.sees(&paths).reset_lost.contains(&0) && node.sweep.may_abort(0));
        assert!(node.sees(&paths).reset_lost.contains(&last));
    }

    #[test]
    fn a_redirect_that_keeps_expiring_is_overdue_and_a_long_expiry_is_not() {
        let mut node = Node::new();
        node.scan = Scan::default();
        node.now += Duration::from_secs(600);
        let mut scans = 0;
        while !node.sweep.is_overdue() {
            node.sees(&[ClientPath::Direct]);
            scans += 1;
            node.scan.phase = if scans % 10 == 0 {
                Phase::Inactive
            } else {
                Phase::Active
            };
            assert!(scans < 45);
        }
        assert!(scans > 30);
        node.scan.phase = Phase::Stable;
        node.sees(&[ClientPath::Direct]);
        assert!(!node.sweep.is_overdue());
    }

    #[test]
    fn a_connection_that_missed_the_redirect_is_reset_ever_more_rarely() {
        let mut node = Node::new();
        let mut resets = Vec::new();
        while node.now < Moment::START + Duration::from_secs(3_600) {
            // After each reset, the client reconnects and bypasses the redirect again.
            if !node.sees(&[ClientPath::Direct]).reset_bypassing.is_empty() {
                resets.push(node.now.since(Moment::START).as_secs());
                node.sees(&[]);
            }
        }
        assert_eq!(resets, [6, 36, 96, 216, 456, 936, 1_896]);

        // The backoff starts over after a long time without bypassing connections.
        for pause in [3_600, 30] {
            node.sees(&[]);
            node.now += Duration::from_secs(pause);
            assert_eq!(node.sees_twice(&[ClientPath::Direct]).reset_bypassing, [0]);
        }
    }

    #[test]
    fn a_connection_that_another_rule_keeps_from_the_agent_is_only_named() {
        let paths = [ClientPath::Untracked, ClientPath::Elsewhere];
        assert_eq!(Node::new().sees_twice(&paths).unredirectable, [0, 1]);

        // The connections are not reset after a long gap between scans either.
        let mut node = Node::new();
        node.now += Duration::from_secs(60);
        assert!(node.sees_twice(&paths).reset_bypassing.is_empty());
    }

    #[test]
    fn a_new_connection_without_a_trace_after_a_flush_is_lost() {
        let mut node = Node::new();
        node.scan = Scan::default();
        node.sweep.handle_repair();
        let orders = node.sees_twice(&[ClientPath::Untracked, ClientPath::Direct]);
        assert_eq!((orders.reset_lost, orders.waiting), (vec![0], vec![1]));
    }
}
