//! The [`Monitor`]s of all endpoints, and the checks that concern several of them. This is the first
//! step of a pass, and ends with the [`Assessment`]s.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::assessment::Assessment;
use super::endpoint::{Endpoint, Source};
use super::endpoint_set::Entry;
use super::event::{Cpu, Effect, HealthState, MemberRecord, Notice, PingEvent};
use super::monitor::{Context, Monitor};
use super::ping_history::Interval;
use super::pinger::PingSchedule;
use super::policy::SILENT_MEMBER_TIME;
use super::time::{Moment, Tick};

/// How long the engine at least keeps monitoring a removed endpoint. A dial to it may still be in
/// progress, and the resulting connection must also be reset if the endpoint fails.
const RETIREMENT_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Monitors {
    pub(super) all: BTreeMap<Endpoint, Monitor>,
    schedule: PingSchedule,
}

impl Monitors {
    pub(super) fn new(tick: Tick) -> Monitors {
        Monitors {
            all: BTreeMap::new(),
            schedule: PingSchedule::new(tick),
        }
    }

    pub(super) fn next_deadline(&self) -> Moment {
        self.schedule.due()
    }

    /// Whether a ping to any endpoint was retransmitted recently.
    pub(super) fn has_loss(&self) -> bool {
        self.schedule.measures_loss()
    }

    /// Gives each monitor its entry, and retires those that have none.
    pub(super) fn set_entries(&mut self, now: Moment, mut entries: BTreeMap<Endpoint, Entry>) {
        for (endpoint, monitor) in &mut self.all {
            match entries.remove(endpoint) {
                Some(entry) => monitor.set_entry(now, entry),
                None => monitor.retire(now),
            }
        }
    }

    pub(super) fn count_connections(
        &mut self,
        open: &BTreeMap<Endpoint, u32>,
        effects: &mut Vec<Effect>,
    ) {
        let (mut connections, mut knows_apiserver) = (0, false);
        for monitor in self.all.values_mut() {
            let count = open.get(&monitor.endpoint).copied().unwrap_or(0);
            if monitor.entry.is_load_balancer() {
                connections += count.saturating_sub(monitor.connections);
            } else {
                knows_apiserver = true;
            }
            monitor.connections = count;
        }
        if connections > 0 && knows_apiserver {
            effects.push(Effect::Notice(Notice::FellBack { connections }));
        }
    }

    pub(super) fn handle_ping_event(
        &mut self,
        now: Moment,
        endpoint: Endpoint,
        event: PingEvent,
        effects: &mut Vec<Effect>,
    ) {
        if matches!(event, PingEvent::PathWorks) {
            self.all.values_mut().for_each(Monitor::handle_end_of_gap);
        }
        let Some(monitor) = self.all.get_mut(&endpoint) else {
            return;
        };
        match event {
            PingEvent::Answered {
                was_retransmitted: true,
                ..
            } => self.schedule.measure_loss(),
            PingEvent::Connected { .. } | PingEvent::PathWorks => {
                effects.push(Effect::ReleaseClients);
            }
            _ => {}
        }
        monitor.handle_ping_event(now, event);
    }

    /// Orders the pings and probes that are due, and returns whether an interval of pings has ended.
    /// `own_cpu` has the figures of this node's own apiserver.
    pub(super) fn check(
        &mut self,
        now: Moment,
        own_cpu: Option<Cpu>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let has_ended = self.advance_interval(now, effects);
        if has_ended {
            self.close_interval(now, effects);
        }
        let context = self.context(now);
        for monitor in self.all.values_mut() {
            monitor.update_excuse(now, context);
            monitor.update_strain(now, own_cpu);
            monitor.start_checks(now, context, effects);
        }
        has_ended
    }

    /// The assessments are in the order of the monitors.
    pub(super) fn assess(&self, now: Moment) -> Vec<Assessment> {
        self.all
            .values()
            .map(|monitor| monitor.assess(now))
            .collect()
    }

    fn advance_interval(&mut self, now: Moment, effects: &mut Vec<Effect>) -> bool {
        let awaited = self.all.values().map(Monitor::awaited_rtt);
        let path_rtt = awaited.max().flatten().unwrap_or_default();
        if let Some(step) = self.schedule.take_step(now, path_rtt) {
            for monitor in self.all.values_mut() {
                monitor.step(step, effects);
            }
            return step.closes_interval();
        }
        let context = self.context(now);
        let is_busy = self.all.values().any(|monitor| monitor.is_busy(context));
        !is_busy && self.schedule.close_early(now)
    }

    fn close_interval(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let (mut intervals, mut remote) = (Vec::new(), Vec::new());
        for monitor in self.all.values_mut() {
            let interval = monitor.close_interval();
            intervals.push(interval);
            if !monitor.entry.is_local() && interval != Some(Interval::Unmeasured) {
                remote.extend(interval);
            }
        }
        let is_offline = !remote.is_empty()
            && remote
                .iter()
                .all(|interval| *interval == Interval::Unreachable);
        for (monitor, interval) in self.all.values_mut().zip(intervals) {
            monitor.record_interval(interval, is_offline);
        }

        // Let the clients in the proxy's wait queue retry if an endpoint answers. Also let them
        // retry if an endpoint has used up its rate limit for handshakes: the engine cannot probe
        // that endpoint now, and so would not notice its recovery.
        let may_work =
            |monitor: &Monitor| monitor.is_answering() || !monitor.probes.has_probe_token(now);
        if self.all.values().any(may_work) {
            effects.push(Effect::ReleaseClients);
        }

        let is_over = |_: &Endpoint, monitor: &mut Monitor| {
            monitor.connections == 0
                && monitor
                    .retired
                    .is_some_and(|at| now >= at + RETIREMENT_GRACE)
        };
        for (endpoint, _) in self.all.extract_if(.., is_over) {
            effects.push(Effect::ForgetEndpoint(endpoint));
            effects.push(Effect::Notice(Notice::EndpointRemoved(endpoint)));
        }
    }

    fn context(&self, now: Moment) -> Context {
        let all = || self.all.values();
        let ready = || {
            all().filter(|monitor| {
                !monitor.entry.is_load_balancer() && monitor.state() == HealthState::Ready
            })
        };
        Context {
            has_answering_endpoint: all().any(Monitor::is_answering),
            has_ready_apiserver: ready().next().is_some(),
            has_responsive_apiserver: ready().any(|monitor| !monitor.probes.has_stalled(now)),
            has_silent_backend: all().any(Monitor::may_silence_load_balancer),
        }
    }

    /// Finds the shortest way to each endpoint via a control-plane node: this node's round trip to
    /// that node's apiserver, plus the round trip that the node reports to the endpoint.
    pub(super) fn update_round_trips_via_peers(&mut self, records: &[MemberRecord]) {
        let mut ways = Vec::new();
        for record in records {
            let apiservers = record
                .endpoints
                .iter()
                .filter_map(|endpoint| self.all.get(endpoint));
            if let Some(to_peer) = apiservers
                .filter_map(|monitor| monitor.latency.own_estimate())
                .min()
            {
                ways.push((to_peer, &record.round_trips));
            }
        }
        for monitor in self.all.values_mut() {
            monitor.latency.via_peer = ways
                .iter()
                .filter_map(|(to_peer, onward)| Some(*to_peer + *onward.get(&monitor.tag)?))
                .min();
        }
    }

    /// Asks for the probes that show whether a failed apiserver's clients have somewhere to go.
    pub(super) fn seek_references(&mut self, now: Moment, all: &[Assessment]) {
        self.probe_reference(now, all, self.has_loss());
        self.find_reference(all, self.has_loss());
    }

    /// Looks for an apiserver to fail over to, if an endpoint has stopped answering pings and no
    /// other is ready. Probes the apiservers that were last seen as not ready, because one may have
    /// recovered. Skips those whose own node gossips their readiness.
    fn find_reference(&mut self, all: &[Assessment], has_loss: bool) {
        let is_silent = |endpoint: &Assessment| endpoint.pings.unanswered() > 0;
        let has_reference = all
            .iter()
            .any(|endpoint| endpoint.is_reference(has_loss) && !is_silent(endpoint));
        if has_reference || !all.iter().any(is_silent) {
            return;
        }
        for (monitor, endpoint) in self.all.values_mut().zip(all) {
            if endpoint.state == HealthState::NotReady && !endpoint.is_reported {
                monitor.trigger_probe();
            }
        }
    }

    /// When an apiserver loses etcd, probes a ready apiserver to learn whether that one still
    /// reaches etcd, so that failing over would help. No probe is needed if a ready apiserver is
    /// known to have reached etcd since the fault began. Gossip usually tells this node that.
    fn probe_reference(&mut self, now: Moment, all: &[Assessment], has_loss: bool) {
        let faults = all.iter().filter(|endpoint| !endpoint.is_load_balancer());
        let Some(since) = faults
            .filter_map(|fault| Some(*fault.without_etcd.as_ref()?.start()))
            .max()
        else {
            return;
        };
        let references = self.all.values_mut().zip(all);
        let last_seen = references
            .filter(|(_, endpoint)| endpoint.is_reference(has_loss))
            .filter_map(|(monitor, endpoint)| Some((*endpoint.with_etcd.as_ref()?.end(), monitor)))
            .max_by_key(|(at, _)| *at);
        if let Some((at, reference)) = last_seen
            && at < since
            && now >= since
        {
            reference.trigger_probe();
        }
    }

    /// Adds the apiserver addresses from gossip that have shown a valid certificate to `learnt`. Forgets
    /// an address once gossip no longer names it and it has been down for ten minutes, but only while
    /// another apiserver is ready.
    pub(super) fn learn(&self, now: Moment, mut learnt: BTreeSet<Endpoint>) -> BTreeSet<Endpoint> {
        let is_named = |monitor: &Monitor| {
            monitor.retired.is_none() && monitor.entry.sources.contains(&Source::Gossip)
        };
        if self.all.values().any(|monitor| {
            (is_named(monitor) || monitor.entry.is_local()) && monitor.state() == HealthState::Ready
        }) {
            learnt.retain(|endpoint| {
                self.all.get(endpoint).is_some_and(|monitor| {
                    let is_gone = monitor.state() == HealthState::Down
                        && now >= monitor.tracker.since() + SILENT_MEMBER_TIME;
                    monitor.retired.is_none() && (is_named(monitor) || !is_gone)
                })
            });
        }
        let verified = self
            .all
            .values()
            .filter(|monitor| is_named(monitor) && monitor.is_verified());
        learnt.extend(verified.map(|monitor| monitor.endpoint));
        learnt
    }
}
