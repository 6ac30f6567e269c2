//! Pings one endpoint, and records one outcome per second: an [`Interval`].
//!
//! A ping is an HTTP/2 PING frame on a connection that carries nothing else. It needs no
//! credentials, writes no audit line, and costs an apiserver about 50 µs. Every node can therefore
//! ping every apiserver every second, at any cluster size.
//!
//! - One ping is outstanding at a time, so a slow apiserver gets fewer pings.
//! - A ping is late after 0.5 s plus the path's round trip, or if the kernel retransmits it.
//! - The ClientHello of a new connection counts as that connection's first ping.
//! - While TCP has not acknowledged a ping, the agent opens a *test connection* every second. That
//!   detects the end of a network outage sooner than TCP's retransmissions, which back off.
//! - A stopping apiserver ends the ping connection and closes its port, but serves its old watches
//!   for up to a minute. So while dials fail, a test connection every second stands in for the ping.
//!   A refusal counts as its answer, because it shows that the machine is still there.
//!   [`dials`](super::dials) counts the refusals too, because those watches may get no events.
//! - One ping a second measures packet loss too slowly. After a retransmitted ping was answered, all
//!   apiservers get four pings in each of the next five intervals.
//!
//! A timer divides each interval into *steps*: the wake-ups at which pings are sent or checked. A
//! ping's waiting time is counted in steps, not read from the clock. So a stall of this agent does
//! not make its pings late.

use std::time::Duration;

use super::event::PingOrder;
use super::ping_history::{Interval, PingHistory};
use super::policy::PING_INTERVAL;
use super::time::{Moment, Tick};

/// A ping is late if its answer takes this much longer than the network round trip.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// A ping is delayed if its answer takes this much longer than the network round trip. An apiserver
/// with spare CPU needs about a millisecond.
const DELAYED_AFTER: Duration = Duration::from_millis(100);
/// The time between two steps.
const STEP: Duration = Duration::from_millis(128);
/// The number of wake-ups in each interval at which a ping can be sent. One more wake-up then
/// evaluates the answers.
const PING_STEPS: u32 = 4;
/// After a retransmission, the ping rate is raised for this many seconds to measure packet loss.
const FAST_INTERVALS: u32 = 5;
/// A ping connection is replaced within this time, because an apiserver closes a connection without
/// requests after 90 s (`IdleTimeout` in k8s.io/apiserver's pkg/server/secure_serving.go). The new
/// connection is opened first, so that pings never pause.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(85);
/// An endpoint without HTTP/2 cannot be pinged, so it is checked by reconnecting this often.
const HTTP1_CONNECTION_LIFETIME: Duration = Duration::from_secs(20);
/// An apiserver that answers no ping for more than this many seconds counts as hung, not slow.
pub(super) const HANG_INTERVALS: u32 = 10;
/// If a ping has waited this long when the network recovers, the agent may replace the ping
/// connection. By then TCP retransmits so rarely that a new connection gets an answer sooner.
const MAX_BACKOFF: Duration = Duration::from_secs(7);

/// The ping timer that all endpoints share.
#[derive(Debug)]
pub(super) struct PingSchedule {
    tick: Tick,
    /// The number of the next wake-up within the interval. Step 0 starts an interval.
    step: u32,
    due: Moment,
    /// When `due` was set. `due - planned_at` is the planned delay, which, unlike the real delay,
    /// does not grow if the agent stalls.
    planned_at: Moment,
    fast_intervals: u32,
}

/// One wake-up of the ping timer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    number: u32,
    /// The scheduled time since the previous wake-up. It excludes any stall of the agent, so that a
    /// stall does not make pings look late.
    elapsed: Duration,
    is_fast: bool,
}

impl Step {
    pub(super) fn closes_interval(self) -> bool {
        self.number == PING_STEPS
    }
}

impl PingSchedule {
    pub(super) fn new(tick: Tick) -> PingSchedule {
        PingSchedule {
            tick,
            step: 0,
            due: tick.next(Moment::START, PING_INTERVAL),
            planned_at: Moment::START,
            fast_intervals: 0,
        }
    }

    pub(super) fn due(&self) -> Moment {
        self.due
    }

    /// Returns the next wake-up of the ping timer, if it is due.
    ///
    /// `path_rtt` is the longest RTT of any endpoint with an unanswered ping. Each second's last
    /// wake-up, which evaluates the answers, is delayed by that much (at most three `STEP`s), so
    /// that distant endpoints can answer.
    pub(super) fn take_step(&mut self, now: Moment, path_rtt: Duration) -> Option<Step> {
        if now < self.due {
            return None;
        }
        let step = Step {
            number: self.step,
            elapsed: self.due.since(self.planned_at),
            is_fast: self.fast_intervals > 0,
        };
        if step.closes_interval() {
            self.fast_intervals = self.fast_intervals.saturating_sub(1);
            self.await_next_interval(now);
            return Some(step);
        }
        self.step += 1;
        self.planned_at = now;
        self.due = now + STEP;
        if self.step == PING_STEPS {
            self.due += path_rtt.min(3 * STEP);
        }
        Some(step)
    }

    /// Ends the current interval now, and skips its remaining wake-ups to save CPU. Call this only
    /// if nothing is pending. Returns false if no interval is open, or while extra pings measure
    /// packet loss.
    pub(super) fn close_early(&mut self, now: Moment) -> bool {
        let may_close = self.step > 0 && self.fast_intervals == 0;
        if may_close {
            self.await_next_interval(now);
        }
        may_close
    }

    pub(super) fn measure_loss(&mut self) {
        self.fast_intervals = FAST_INTERVALS;
    }

    pub(super) fn measures_loss(&self) -> bool {
        self.fast_intervals > 0
    }

    fn await_next_interval(&mut self, now: Moment) {
        self.step = 0;
        self.planned_at = now;
        self.due = self.tick.next(now, PING_INTERVAL);
    }
}

#[derive(Debug, Default)]
pub(super) struct Pinger {
    history: PingHistory,
    connection: Option<Connection>,
    /// A new connection for pings is being opened.
    is_connecting: bool,
    outstanding: Option<Ping>,
    /// The worst answer to a ping in the current interval; `None` if none has been counted yet.
    answers: Option<Interval>,
    /// The network's RTT, which is added to the time allowed for a ping. It is taken from the last
    /// TCP handshake, and any faster ping lowers it. Pings never raise it, because a slow apiserver
    /// would then get ever more time to answer.
    path_rtt: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Connection {
    has_http2: bool,
    replace_at: Moment,
}

#[derive(Debug, Default)]
struct Ping {
    waited: Duration,
    phase: Phase,
    delivery: Delivery,
    /// The number of intervals that have ended with the answer overdue.
    overdue_intervals: u32,
    /// The agent should open a new connection instead of waiting for this ping's answer. The
    /// network works again, but TCP has backed off and will not retransmit soon.
    is_abandoned: bool,
    /// While this ping was waiting for its answer, this node was offline for a time: it could reach
    /// no remote endpoint.
    spans_gap: bool,
}

/// How a ping's wait relates to the intervals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// No interval has ended with the answer overdue.
    #[default]
    Sent,
    /// The last interval has ended with the answer overdue, and the next has not begun.
    Overdue,
    /// The overdue ping was still outstanding when the current interval began.
    CarriedOver,
}

/// What is known about a ping's way to the endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Delivery {
    #[default]
    Unacknowledged,
    /// The ping has no TCP ACK, but this interval's test connection got through.
    Overtaken,
    /// The endpoint's kernel has the ping.
    Acknowledged,
}

impl Ping {
    fn is_overdue(&self) -> bool {
        self.phase != Phase::Sent
    }

    fn is_acknowledged(&self) -> bool {
        self.delivery == Delivery::Acknowledged
    }
}

impl Pinger {
    /// Continues the history of the previous agent process.
    pub(super) fn inherit(&mut self, history: PingHistory) {
        self.history = history;
    }

    pub(super) fn history(&self) -> PingHistory {
        self.history
    }

    pub(super) fn path_rtt(&self) -> Duration {
        self.path_rtt
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.is_connecting
    }

    /// Whether a connection is open that can carry pings.
    pub(super) fn can_ping(&self) -> bool {
        self.connection
            .is_some_and(|connection| connection.has_http2)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn lacks_http2(&self) -> bool {
        self.connection
            .is_some_and(|connection| !connection.has_http2)
    }

    /// Whether a test connection may stand in for the ping at this step, which [`Pinger::step`] has
    /// handled.
    pub(super) fn needs_stand_in(&self, step: Step) -> bool {
        step.number == 0
            && self.connection.is_none()
            && self.outstanding.is_none()
            && !self.history.is_unreachable()
    }

    /// Whether a ping is overdue although the endpoint's kernel has acknowledged it.
    pub(super) fn is_waiting_for_process(&self) -> bool {
        self.outstanding
            .as_ref()
            .is_some_and(|ping| ping.is_overdue() && ping.is_acknowledged())
    }

    /// For how many intervals a ping on an established connection has been without a TCP ACK.
    pub(super) fn unacknowledged_intervals(&self) -> u32 {
        match (&self.outstanding, self.connection) {
            (Some(ping), Some(connection)) if connection.has_http2 && !ping.is_acknowledged() => {
                ping.overdue_intervals
            }
            _ => 0,
        }
    }

    /// The network RTT to the endpoint, if a ping is outstanding.
    pub(super) fn awaited_rtt(&self) -> Option<Duration> {
        self.outstanding.as_ref().map(|_| self.path_rtt)
    }

    /// Returns the commands for this endpoint's ping connection at this wake-up of the ping timer.
    /// After a retransmission, apiservers get extra pings to measure packet loss. A load balancer
    /// gets none, because clients never fail over from it merely for late answers.
    pub(super) fn step(&mut self, step: Step, is_load_balancer: bool) -> Vec<PingOrder> {
        let is_fast = step.is_fast && !is_load_balancer;
        let mut orders = Vec::new();
        if let Some(ping) = &mut self.outstanding {
            ping.waited += step.elapsed;
            if ping.is_overdue() && step.number == 0 {
                ping.phase = Phase::CarriedOver;
            }
            if !ping.is_acknowledged() && !step.closes_interval() {
                orders.push(PingOrder::CheckAck);
            }
            if !ping.is_acknowledged() && step.number == 0 {
                ping.delivery = Delivery::Unacknowledged;
                orders.push(PingOrder::Dial);
            }
        } else if self.can_ping() && (step.number == 0 || is_fast && !step.closes_interval()) {
            self.outstanding = Some(Ping::default());
            orders.push(PingOrder::Ping);
        } else if self.history.is_unreachable() && step.number == 0 {
            // The agent has restarted, and has no ping connection yet. The previous process found
            // the endpoint unreachable, so dial it to notice when it recovers.
            orders.push(PingOrder::Dial);
        }
        orders
    }

    /// Ends the interval and returns its outcome; [`None`] if it is inconclusive.
    pub(super) fn close_interval(&mut self) -> Option<Interval> {
        let answers = self.answers.take();
        match &mut self.outstanding {
            Some(ping) if ping.waited >= LATE_AFTER + self.path_rtt => {
                ping.phase = Phase::Overdue;
                ping.overdue_intervals = ping.overdue_intervals.saturating_add(1);
                match ping.delivery {
                    Delivery::Acknowledged => Some(Interval::Unanswered),
                    // The network works again, and the ping may only wait for TCP to retransmit it.
                    Delivery::Overtaken => None,
                    Delivery::Unacknowledged => Some(Interval::Unreachable),
                }
            }
            Some(_) => answers,
            None => match self.connection {
                Some(connection) if connection.has_http2 => answers,
                Some(_) => answers.or(Some(Interval::Good)),
                // There is no ping connection. The previous agent process left a history of
                // unanswered pings, and no dial has succeeded since the restart, so the endpoint is
                // still unreachable.
                None if self.history.unanswered() > 0 => Some(Interval::Unreachable),
                None => Some(Interval::Unmeasured),
            },
        }
    }

    /// Adds the outcome of a interval to the history. `is_offline` means that this node reached no
    /// remote endpoint in that interval.
    pub(super) fn record(&mut self, interval: Option<Interval>, is_offline: bool) {
        self.history.push(interval, is_offline);
        if let Some(ping) = &mut self.outstanding {
            ping.spans_gap |= is_offline;
        }
    }

    /// Whether to open a new ping connection, replacing any current one. `has_other_backend` means
    /// that the endpoint is a load balancer, and reconnecting may reach a healthier backend.
    pub(super) fn wants_connection(&self, now: Moment, has_other_backend: bool) -> bool {
        if self.is_connecting {
            return false;
        }
        let Some(connection) = self.connection else {
            return true;
        };
        match &self.outstanding {
            Some(ping) if ping.is_overdue() && ping.is_acknowledged() => {
                // The endpoint's kernel has acknowledged the ping, but the apiserver has not
                // answered. If it is merely slow, replace the connection on schedule, or all
                // nodes would reconnect together when it recovers. If it hangs, skip the scheduled
                // replacement, because the handshakes would only pile up there.
                let is_hung = self.history.unanswered() > HANG_INTERVALS;
                ping.is_abandoned || has_other_backend || now >= connection.replace_at && !is_hung
            }
            Some(ping) if ping.is_overdue() => ping.is_abandoned,
            _ => now >= connection.replace_at,
        }
    }

    pub(super) fn start_connecting(&mut self) {
        self.is_connecting = true;
    }

    /// Whether the ping connection has become due for renewal in this period.
    pub(super) fn has_expired_between(&self, from: Moment, to: Moment) -> bool {
        self.connection
            .is_some_and(|connection| from < connection.replace_at && connection.replace_at <= to)
    }

    /// Marks the ping connection for immediate replacement.
    pub(super) fn expire_connection(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.replace_at = Moment::START;
        }
    }

    /// Handles the completed TCP handshake of a new ping connection. If there is no HTTP/2
    /// connection to send pings on, the TLS handshake that follows counts as a ping, and its
    /// completion as the answer.
    pub(super) fn handle_dialled(&mut self, rtt: Duration) {
        self.path_rtt = rtt;
        if !self.can_ping() {
            self.outstanding = Some(Ping::default());
        }
    }

    /// Adopts a new ping connection. `random` (0 to 1) jitters its lifetime, so that nodes do not
    /// all reconnect at once.
    pub(super) fn handle_connected(&mut self, now: Moment, has_http2: bool, random: f64) {
        let lifetime = if has_http2 {
            CONNECTION_LIFETIME
        } else {
            HTTP1_CONNECTION_LIFETIME
        };
        // If this is not a scheduled renewal, the apiserver may have restarted or the network
        // recovered, and then all nodes connect at once. Jitter the lifetime more in that case, so
        // that the nodes do not also renew their connections at once.
        let is_renewal = self.connection.is_some_and(|old| now >= old.replace_at);
        let spread = if has_http2 && !is_renewal { 0.75 } else { 0.2 };
        self.is_connecting = false;
        self.connection = Some(Connection {
            has_http2,
            replace_at: now + lifetime.mul_f64(1.0 - random * spread),
        });
        self.handle_answer(self.path_rtt, false);
    }

    pub(super) fn handle_connect_failed(&mut self, was_refused: bool) {
        self.is_connecting = false;
        // A refusal is a response, so clear the count of unanswered pings. Keep the count if a ping
        // connection is still open, because that connection may really hang.
        if was_refused && !self.is_connected() {
            self.history.end_silence();
        }
        if !self.can_ping() {
            self.handle_closed();
        }
    }

    pub(super) fn handle_closed(&mut self) {
        self.connection = None;
        if self.outstanding.take().is_some() {
            self.history.end_silence();
        }
    }

    /// Records the answer to a ping, and returns whether it arrived in time.
    pub(super) fn handle_answer(&mut self, took: Duration, was_retransmitted: bool) -> bool {
        self.history.end_silence();
        self.path_rtt = self.path_rtt.min(took);
        let ping = self.outstanding.take().unwrap_or_default();
        if ping.is_overdue() {
            // This ping was already counted as overdue in an earlier interval. Count the current
            // interval as late too, but only if the delay was the server's and not packet loss: TCP
            // delivered the ping without retransmitting it.
            if ping.phase == Phase::CarriedOver && ping.is_acknowledged() && !was_retransmitted {
                self.answers = Some(Interval::Late);
            }
            return false;
        }
        if was_retransmitted || ping.waited >= LATE_AFTER + self.path_rtt {
            self.answers = Some(Interval::Late);
            return false;
        }
        let answer = if took >= DELAYED_AFTER + self.path_rtt {
            Interval::Delayed
        } else {
            Interval::Good
        };
        self.answers = self.answers.max(Some(answer));
        true
    }

    pub(super) fn handle_ack(&mut self) {
        if let Some(ping) = &mut self.outstanding {
            ping.delivery = Delivery::Acknowledged;
        }
    }

    /// Called when a test connection to any endpoint succeeds, which may mean that a network outage
    /// has ended.
    ///
    /// If the server has received a ping, but has not answered for `MAX_BACKOFF`, the answer may
    /// have been lost in the outage. The agent then reconnects instead of waiting for the server's
    /// TCP to retransmit it.
    pub(super) fn handle_end_of_gap(&mut self) {
        if let Some(ping) = &mut self.outstanding {
            ping.is_abandoned |= ping.is_acknowledged() && ping.waited >= MAX_BACKOFF;
        }
    }

    /// Handles the refusal of a TCP connection that was opened to test the network.
    ///
    /// A firewall can refuse too, so this does not prove that the endpoint's host is reachable. It
    /// counts as a successful test only if no ping is outstanding, or if this node was offline at
    /// some time while the ping waited.
    pub(super) fn handle_refusal(&mut self, random: f64) {
        if self.outstanding.as_ref().is_none_or(|ping| ping.spans_gap) {
            self.handle_path_works(random);
        }
    }

    /// Handles a successful TCP dial that tested whether the endpoint is reachable.
    ///
    /// If a ping has had no TCP ACK for `MAX_BACKOFF`, the agent replaces the ping connection. It
    /// does so only with a chance of 30%, decided by `random` (0 to 1), so that the nodes do not all
    /// reconnect at once.
    pub(super) fn handle_path_works(&mut self, random: f64) {
        if self.outstanding.is_none() && self.history.is_unreachable() {
            self.history.end_silence();
        }
        if let Some(ping) = &mut self.outstanding
            && !ping.is_acknowledged()
        {
            ping.delivery = Delivery::Overtaken;
            ping.is_abandoned |= ping.waited >= MAX_BACKOFF && random < 0.3;
            self.history.end_silence();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Interval::{Good, Late, Unanswered, Unmeasured, Unreachable};
    use super::*;

    const RTT: Duration = Duration::from_millis(1);

    /// Plays one word of `script` in each interval, and returns the pinger and the outcomes.
    ///
    /// The letters are events: `a` an answer, `r` an answer after a retransmission, `k` a TCP ACK,
    /// `d` a successful test connection, `x` a refused one, `c` the end of the connection, `-` none.
    fn play(script: &str) -> (Pinger, Vec<Option<Interval>>) {
        let mut pinger = Pinger::default();
        pinger.handle_connected(Moment::START, true, 0.0);
        pinger.close_interval();
        let mut schedule = PingSchedule::new(Tick::default());
        let mut outcomes = Vec::new();
        for word in script.split(' ') {
            for number in 0..=PING_STEPS {
                let step = schedule.take_step(schedule.due(), RTT).unwrap();
                pinger.step(step, false);
                if number == 0 {
                    word.chars().for_each(|letter| happen(&mut pinger, letter));
                }
            }
            let outcome = pinger.close_interval();
            pinger.record(outcome, false);
            outcomes.push(outcome);
        }
        (pinger, outcomes)
    }

    fn happen(pinger: &mut Pinger, letter: char) {
        match letter {
            'a' | 'r' => _ = pinger.handle_answer(RTT, letter == 'r'),
            'k' => pinger.handle_ack(),
            'd' => pinger.handle_path_works(0.0),
            'x' => pinger.handle_refusal(0.0),
            'c' => pinger.handle_closed(),
            _ => {}
        }
    }

    #[test]
    fn an_interval_blames_the_process_the_path_or_nothing() {
        for (script, last) in [
            ("a", Some(Good)),
            ("r", Some(Late)),
            ("k", Some(Unanswered)),
            ("-", Some(Unreachable)),
            ("- x", Some(Unreachable)),
            ("- d", None),
            ("- d -", Some(Unreachable)),
            ("- d k", Some(Unanswered)),
            // A slow process spoils the interval of its answer too. A lost packet does not.
            ("k a", Some(Late)),
            ("- r", None),
            ("- r a", Some(Good)),
            ("k c", Some(Unmeasured)),
        ] {
            assert_eq!(play(script).1.last(), Some(&last), "{script}");
        }
    }

    #[test]
    fn a_connection_is_replaced_early_only_if_tcp_has_backed_off() {
        for (script, is_replaced) in [
            ("a a", false),
            ("a c", true),
            ("- - - d", false),
            ("- - - - - - - -", false),
            ("- - - - - - - d", true),
            ("k - - - - - - -", false),
        ] {
            let (pinger, _) = play(script);
            let wants = pinger.wants_connection(Moment::START, false);
            assert_eq!(wants, is_replaced, "{script}");
        }
    }
}
