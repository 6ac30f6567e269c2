//! Pings one endpoint, and turns the answers into [`Interval`]s for the [detector](super::detector).
//!
//! A ping is an HTTP/2 PING frame on a connection that carries nothing else. It needs no
//! credentials, writes no audit line, and costs an apiserver about 50 µs. Every node can therefore
//! ping every apiserver every second, at any cluster size.
//!
//! - One ping is outstanding at a time, so an overloaded apiserver gets fewer pings.
//! - A ping is late after 0.5 s plus the path's round trip, or if the kernel retransmits it.
//! - The ClientHello of a new connection counts as that connection's first ping.
//! - While a ping has no ack, each interval makes a bare TCP dial. The kernel's backoff would
//!   otherwise stretch a gap of 3 s to more than 6 s.
//! - One ping a second measures packet loss too slowly. After a retransmitted ping was answered, all
//!   apiservers get four pings in each of the next five intervals.
//!
//! Time is counted in the [steps](PingSchedule) that the agent has run, and is not read from a clock. A
//! pause of this node therefore makes no ping late.

use std::time::Duration;

use super::detector::{History, Interval};
use super::event::PingOrder;
use super::policy::PING_INTERVAL;
use super::{Moment, Tick};

/// A ping is late if its answer takes this much longer than the network round trip.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// The time between two steps of an interval.
const STEP: Duration = Duration::from_millis(128);
/// The steps that can send a ping. One more step closes the interval.
const PING_STEPS: u32 = 4;
/// After a retransmission, this many intervals send a ping in every step to measure packet loss.
const FAST_INTERVALS: u32 = 5;
/// An apiserver closes a connection without requests after 90 s, in spite of pings. The successor is
/// opened first, so that no interval is unmeasured.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(85);
/// Without HTTP/2, only the handshakes of new connections measure the endpoint.
const HTTP1_CONNECTION_LIFETIME: Duration = Duration::from_secs(20);
/// After more unanswered intervals than this, an apiserver counts as hung rather than overloaded.
pub(super) const OVERLOAD_INTERVALS: u32 = 10;
/// After this wait, TCP's backoff is so long that a new connection detects a recovery sooner.
const MAX_BACKOFF: Duration = Duration::from_secs(7);

/// The steps of the intervals, which all endpoints share.
#[derive(Debug)]
pub(super) struct PingSchedule {
    tick: Tick,
    /// The number of the next step. Step 0 opens an interval.
    step: u32,
    due: Moment,
    /// When `due` was set.
    planned_at: Moment,
    fast_intervals: u32,
}

/// One step of an interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    number: u32,
    /// The time since the previous step, without any time for which the agent was late.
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

    /// The step that is due, if any. `path_rtt` is the longest round trip of an outstanding ping.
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
        (self.planned_at, self.due) = (now, now + STEP);
        if self.step == PING_STEPS {
            self.due += path_rtt.min(3 * STEP);
        }
        Some(step)
    }

    /// Skips the remaining steps, so that an idle agent wakes up once in each interval. Returns
    /// whether that has closed an interval.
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
        (self.step, self.planned_at, self.due) = (0, now, self.tick.next(now, PING_INTERVAL));
    }
}

#[derive(Debug, Default)]
pub(super) struct Pinger {
    pub(super) history: History,
    connection: Option<Connection>,
    /// A new connection is under way.
    pub(super) is_connecting: bool,
    outstanding: Option<Ping>,
    /// What the answers since the last interval have shown: `Good` or `Late`.
    answers: Option<Interval>,
    /// The round trip of the last TCP handshake, or of a quicker ping since. It must not follow the
    /// apiserver's own delay upwards, or a slow apiserver would never be late.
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
    is_acknowledged: bool,
    /// A dial of this interval has connected.
    path_works: bool,
    /// The path works again, but the next retransmission is far off. A new connection measures sooner.
    is_abandoned: bool,
    /// The ping was outstanding while this node had no network.
    spans_gap: bool,
    /// The ping has already made an interval late, so its answer does not count again.
    is_counted: bool,
    /// The ping was still outstanding at the first step of this interval, and counts for it too.
    spans_interval: bool,
}

impl Pinger {
    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn lacks_http2(&self) -> bool {
        self.connection.is_some_and(|one| !one.has_http2)
    }

    /// Whether a ping is overdue although the endpoint's kernel has acknowledged it.
    pub(super) fn is_waiting_for_process(&self) -> bool {
        (self.outstanding.as_ref()).is_some_and(|ping| ping.is_counted && ping.is_acknowledged)
    }

    /// The path's round trip, if a ping is outstanding.
    pub(super) fn awaited_rtt(&self) -> Option<Duration> {
        self.outstanding.as_ref().map(|_| self.path_rtt)
    }

    /// Returns the orders for one step. A load balancer gets no extra pings to measure packet loss,
    /// because the detector would not use the result.
    pub(super) fn step(&mut self, step: Step, is_load_balancer: bool) -> Vec<PingOrder> {
        let is_fast = step.is_fast && !is_load_balancer;
        let mut orders = Vec::new();
        if let Some(ping) = &mut self.outstanding {
            ping.waited += step.elapsed;
            ping.spans_interval |= step.number == 0;
            if !ping.is_acknowledged && !step.closes_interval() {
                orders.push(PingOrder::CheckAck);
            }
            if !ping.is_acknowledged && step.number == 0 {
                ping.path_works = false;
                orders.push(PingOrder::Dial);
            }
        } else if self.connection.is_some_and(|one| one.has_http2)
            && (step.number == 0 || is_fast && !step.closes_interval())
        {
            self.outstanding = Some(Ping::default());
            orders.push(PingOrder::Ping);
        } else if self.history.is_unreachable() && step.number == 0 {
            // The inherited history says unreachable, so dial to detect a recovery quickly.
            orders.push(PingOrder::Dial);
        }
        orders
    }

    /// Ends the interval, and returns what it has shown; [`None`] if it has shown nothing.
    pub(super) fn close_interval(&mut self) -> Option<Interval> {
        let answers = self.answers.take();
        match &mut self.outstanding {
            Some(ping) if ping.waited >= LATE_AFTER + self.path_rtt => {
                (ping.is_counted, ping.spans_interval) = (true, false);
                if ping.is_acknowledged {
                    Some(Interval::Unanswered)
                } else if ping.path_works {
                    // The network works again, and the ping is only waiting for TCP to retransmit.
                    None
                } else {
                    Some(Interval::Unreachable)
                }
            }
            Some(_) => answers,
            None => match self.connection {
                Some(connection) if connection.has_http2 => answers,
                Some(_) => answers.or(Some(Interval::Good)),
                // The endpoint was silent before the handover, and is still not connected.
                None if self.history.unanswered() > 0 => Some(Interval::Unreachable),
                None => Some(Interval::Unmeasured),
            },
        }
    }

    /// Adds an interval to the history. This node `is_offline` if all remote endpoints are unreachable.
    pub(super) fn record(&mut self, interval: Option<Interval>, is_offline: bool) {
        self.history.push(interval, is_offline);
        if let Some(ping) = &mut self.outstanding {
            ping.spans_gap |= is_offline;
        }
    }

    /// Whether a new connection should be opened, to replace the current one if there is any.
    /// `has_other_backend`: a new connection may reach an apiserver that answers.
    pub(super) fn wants_connection(&self, now: Moment, has_other_backend: bool) -> bool {
        if self.is_connecting {
            return false;
        }
        let Some(connection) = self.connection else {
            return true;
        };
        match &self.outstanding {
            Some(ping) if ping.is_counted && ping.is_acknowledged => {
                // Do not renew the connection to a hung apiserver, where handshakes would pile up.
                // Renew on schedule during an overload, or all nodes would later renew at once.
                let is_hung = self.history.unanswered() > OVERLOAD_INTERVALS;
                ping.is_abandoned || has_other_backend || now >= connection.replace_at && !is_hung
            }
            Some(ping) if ping.is_counted => ping.is_abandoned,
            _ => now >= connection.replace_at,
        }
    }

    /// Makes the connection due for its replacement.
    pub(super) fn expire_connection(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.replace_at = Moment::START;
        }
    }

    /// The dial of a new connection has connected, and its ClientHello is under way.
    pub(super) fn handle_dialled(&mut self, rtt: Duration) {
        self.path_rtt = rtt;
        if self.connection.is_none_or(|one| !one.has_http2) {
            self.outstanding = Some(Ping::default());
        }
    }

    /// `random` is between 0 and 1. It spreads the handshakes of nodes that have connected together.
    pub(super) fn handle_connected(&mut self, now: Moment, has_http2: bool, random: f64) {
        let lifetime = if has_http2 {
            CONNECTION_LIFETIME
        } else {
            HTTP1_CONNECTION_LIFETIME
        };
        // After an apiserver restart or a network outage, all nodes connect at once. The first
        // lifetime gets more jitter, so that their renewals are not synchronised.
        let is_renewal = self.connection.is_some_and(|old| now >= old.replace_at);
        let spread = if has_http2 && !is_renewal { 0.75 } else { 0.2 };
        self.is_connecting = false;
        self.connection = Some(Connection {
            has_http2,
            replace_at: now + lifetime.mul_f64(1.0 - random * spread),
        });
        self.handle_answer(self.path_rtt, false);
    }

    pub(super) fn handle_connect_failed(&mut self) {
        self.is_connecting = false;
        if self.connection.is_none_or(|one| !one.has_http2) {
            self.handle_closed();
        }
    }

    pub(super) fn handle_closed(&mut self) {
        self.connection = None;
        if self.outstanding.take().is_some() {
            self.history.end_silence();
        }
    }

    /// Returns whether the answer was in time.
    pub(super) fn handle_answer(&mut self, took: Duration, was_retransmitted: bool) -> bool {
        self.history.end_silence();
        self.path_rtt = self.path_rtt.min(took);
        let ping = self.outstanding.take().unwrap_or_default();
        if ping.is_counted {
            // The process was slow in this interval too, unless the kernel's backoff was the cause.
            if ping.spans_interval && ping.is_acknowledged && !was_retransmitted {
                self.answers = Some(Interval::Late);
            }
            return false;
        }
        if was_retransmitted || ping.waited >= LATE_AFTER + self.path_rtt {
            self.answers = Some(Interval::Late);
            return false;
        }
        self.answers.get_or_insert(Interval::Good);
        true
    }

    pub(super) fn handle_ack(&mut self) {
        if let Some(ping) = &mut self.outstanding {
            ping.is_acknowledged = true;
        }
    }

    /// Called when the network recovers. Abandons a long-overdue acknowledged ping, whose answer
    /// may be stuck in the server's TCP backoff.
    pub(super) fn handle_end_of_gap(&mut self) {
        if let Some(ping) = &mut self.outstanding {
            ping.is_abandoned |= ping.is_acknowledged && ping.waited >= MAX_BACKOFF;
        }
    }

    /// Handles a refused dial. A firewall can refuse dials too, so a refusal counts as a working
    /// path only after a network outage of this node, or if no ping is outstanding.
    pub(super) fn handle_refusal(&mut self, random: f64) {
        if self.outstanding.as_ref().is_none_or(|ping| ping.spans_gap) {
            self.handle_path_works(random);
        }
    }

    /// `random` is between 0 and 1. It spreads the handshakes of all nodes after a gap.
    pub(super) fn handle_path_works(&mut self, random: f64) {
        if self.outstanding.is_none() && self.history.is_unreachable() {
            self.history.end_silence();
        }
        if let Some(ping) = &mut self.outstanding
            && !ping.is_acknowledged
        {
            ping.path_works = true;
            ping.is_abandoned |= ping.waited >= MAX_BACKOFF && random < 0.3;
            self.history.end_silence();
        }
    }
}
