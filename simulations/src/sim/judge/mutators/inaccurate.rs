//! Agents with wrong round trips, or with incomplete answers from DNS.

use std::collections::BTreeMap;
use std::time::Duration;

use prismesh::internal::engine::event::{Configured, ProbeResult, UpstreamEvent};
use prismesh::internal::engine::{Endpoint, Event, Moment};

use crate::sim::model::world::host::DNS_TURN;
use crate::sim::play::node::mutation::Mutator;

/// Multiplies every other series of round trips by ten.
#[derive(Default)]
pub(crate) struct UnstableRoundTrips(u64);

impl Mutator for UnstableRoundTrips {
    fn event(&mut self, _: Moment, mut event: Event) -> Vec<Event> {
        if let Event::ProbeFinished(ProbeResult { rtt: Some(rtt), .. }) = &mut event {
            self.0 += 1;
            // The series is long enough for the estimate to follow.
            if (self.0 / 60).is_multiple_of(2) {
                *rtt *= 10;
            }
        }
        vec![event]
    }
}

/// Repeats the first round trip of each endpoint.
#[derive(Default)]
pub(crate) struct ConstantRoundTrips(BTreeMap<Endpoint, Duration>);

impl Mutator for ConstantRoundTrips {
    fn event(&mut self, _: Moment, mut event: Event) -> Vec<Event> {
        if let Event::ProbeFinished(ProbeResult {
            rtt: Some(rtt),
            endpoint,
            ..
        }) = &mut event
        {
            *rtt = *self.0.entry(*endpoint).or_insert(*rtt);
        }
        if let Event::Traffic {
            event: UpstreamEvent::Connected(rtt),
            endpoint,
        } = &mut event
        {
            *rtt = *self.0.entry(*endpoint).or_insert(*rtt);
        }
        vec![event]
    }
}

/// Passes on only one of the addresses behind a name, and changes to the next address whenever DNS
/// rotates.
#[derive(Default)]
pub(crate) struct OneAddressPerName {
    all: Vec<Configured>,
    next: Option<Moment>,
    turn: usize,
}

impl Mutator for OneAddressPerName {
    fn event(&mut self, now: Moment, event: Event) -> Vec<Event> {
        let mut events = vec![event];
        if let Some(Event::Configured(all)) = events.first() {
            self.all.clone_from(all);
        }
        if now
            >= *self
                .next
                .get_or_insert(now + Duration::from_millis(DNS_TURN))
        {
            self.next = Some(now + Duration::from_millis(DNS_TURN));
            self.turn += 1;
            let named: Vec<Endpoint> = self
                .all
                .iter()
                .filter(|one| one.by_name)
                .map(|one| one.endpoint)
                .collect();
            let answer = named.get(self.turn % named.len().max(1)).copied();
            let answered = self
                .all
                .iter()
                .filter(|one| !one.by_name || Some(one.endpoint) == answer);
            events.push(Event::Configured(answered.cloned().collect()));
        }
        events
    }

    fn due(&self) -> Option<Moment> {
        self.next
    }
}
