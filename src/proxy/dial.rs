//! The pending upstream dials of one client.
//!
//! A dial that exceeds its timeout is *late*. It counts as failed, but keeps running until another
//! dial connects or the client disconnects. Otherwise no client could connect while the round-trip
//! time exceeds the timeout.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::event::HealthState;
use crate::engine::{Endpoint, Upstream};
use crate::world::{BoxFuture, Net, Stream};

/// An upstream to dial, with its timeouts and retry limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DialTarget {
    pub(super) endpoint: Endpoint,
    /// The upstream's health state when it was queued for dialling.
    pub(super) state: HealthState,
    /// See [`Upstream::is_responsive`].
    pub(super) is_responsive: bool,
    is_load_balancer: bool,
    head_start: Option<Duration>,
    pub(super) attempt_delay: Duration,
    pub(super) dial_timeout: Duration,
    pub(super) first_byte_timeout: Duration,
    /// How many times to redial after a refusal or an early close. Zero except for a load balancer,
    /// which may pick another backend.
    pub(super) max_redials: u32,
}

impl From<&Upstream> for DialTarget {
    fn from(upstream: &Upstream) -> DialTarget {
        DialTarget {
            endpoint: upstream.endpoint,
            state: upstream.state,
            is_responsive: upstream.is_responsive(),
            is_load_balancer: upstream.is_load_balancer(),
            head_start: upstream.head_start(),
            attempt_delay: upstream.attempt_delay,
            dial_timeout: upstream.dial_timeout,
            first_byte_timeout: upstream.first_byte_timeout,
            max_redials: upstream.max_redials(),
        }
    }
}

pub(super) struct Dial<'n> {
    pub(super) candidate: DialTarget,
    pub(super) started: Instant,
    connecting: BoxFuture<'n, io::Result<Box<dyn Stream>>>,
}

impl Dial<'_> {
    pub(super) fn deadline(&self) -> Instant {
        self.started + self.candidate.dial_timeout
    }
}

/// The dials in flight, in the order in which they started.
pub(super) struct Dials<'n> {
    net: &'n dyn Net,
    in_flight: Vec<Dial<'n>>,
    /// Dials that have timed out but may still connect. Only the oldest per endpoint is kept.
    late: Vec<Dial<'n>>,
    next_start: Instant,
}

impl<'n> Dials<'n> {
    pub(super) fn new(net: &'n dyn Net) -> Dials<'n> {
        Dials {
            net,
            in_flight: Vec::new(),
            late: Vec::new(),
            next_start: Instant::now(),
        }
    }

    pub(super) fn start(&mut self, candidate: DialTarget) {
        let started = Instant::now();
        self.next_start = started + candidate.attempt_delay;
        self.in_flight.push(Dial {
            candidate,
            started,
            connecting: self.net.connect(candidate.endpoint.addr()),
        });
    }

    /// Whether no dial is in flight, ignoring dials that have timed out.
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn contains(&self, endpoint: Endpoint) -> bool {
        self.in_flight
            .iter()
            .any(|dial| dial.candidate.endpoint == endpoint)
    }

    /// When to start dialling `next`, in parallel with the pending dials.
    ///
    /// That is `attempt_delay` after the newest dial began, or at once if that dial has failed or
    /// none is pending. A load balancer waits longer if necessary, to give the oldest pending dial
    /// to a ready apiserver a [head start](Upstream::head_start) of 250 ms.
    pub(super) fn next_start(&self, next: &DialTarget) -> Instant {
        if self.is_empty() {
            return Instant::now();
        }
        self.in_flight
            .iter()
            .find_map(|dial| Some(dial.started + dial.candidate.head_start?))
            .filter(|_| next.is_load_balancer)
            .map_or(self.next_start, |end| end.max(self.next_start))
    }

    /// The earliest time at which a pending dial times out.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.in_flight.iter().map(Dial::deadline).min()
    }

    /// Waits until a dial connects or fails. If several have finished, the oldest is returned.
    /// Never completes while no dial is in flight. Cancel-safe.
    pub(super) async fn finished(&mut self) -> (Dial<'n>, io::Result<Box<dyn Stream>>) {
        poll_fn(|cx| {
            let _ = self.poll_late(cx);
            for index in 0..self.in_flight.len() {
                if let Poll::Ready(connected) = self.in_flight[index].connecting.as_mut().poll(cx) {
                    // If the newest dial has finished, the next may start at once (RFC 8305,
                    // section 5).
                    if index + 1 == self.in_flight.len() {
                        self.next_start = Instant::now();
                    }
                    return Poll::Ready((self.in_flight.remove(index), connected));
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Polls the dials that have timed out. If one has connected after all, moves it back to
    /// `in_flight` for [`Dials::finished`] to return. Failures are dropped, because the timeout was
    /// already reported.
    pub(super) fn poll_late(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for index in (0..self.late.len()).rev() {
            let Poll::Ready(connected) = self.late[index].connecting.as_mut().poll(cx) else {
                continue;
            };
            let mut dial = self.late.remove(index);
            if connected.is_ok() {
                dial.connecting = Box::pin(std::future::ready(connected));
                self.next_start = Instant::now() + dial.candidate.attempt_delay;
                self.in_flight.insert(0, dial);
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// Moves timed-out dials to `late`, where they may still connect, and returns their endpoints.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<Endpoint> {
        let mut expired = Vec::new();
        for dial in self.in_flight.extract_if(.., |dial| dial.deadline() <= now) {
            let endpoint = dial.candidate.endpoint;
            expired.push(endpoint);
            if self
                .late
                .iter()
                .all(|late| late.candidate.endpoint != endpoint)
            {
                self.late.push(dial);
            }
        }
        expired
    }

    /// Removes the dials for which `keep` is false. Returns the removed dials that had not timed
    /// out.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Dial<'n>) -> bool) -> Vec<Dial<'n>> {
        self.late.retain(&mut keep);
        self.in_flight.extract_if(.., |dial| !keep(dial)).collect()
    }
}
