//! Requirements on clients' connections, leases and data.

use std::net::SocketAddr;

use lab::stats::quantile;

use super::{Endpoints, Expectations, Machines, NO_DELAY, Period, PlayedStep, USUAL};
use crate::sim::model::log::{ClientConn, ClientEnd, ClientKind, UpstreamConn};
use crate::sim::model::state::{Ms, ProcessState, RunId, State};

/// New connections: failures and waits.
/// A leader tries to renew its lease 2 s after the last renewal, and gives up after 10 s more.
const LEADER_DEADLINE: Ms = 12_000;

impl Expectations<'_> {
    pub(crate) fn no_failures(&self) -> &Self {
        self.no_failures_in(..)
    }

    /// No connection opened in this period fails.
    pub(crate) fn no_failures_in(&self, period: impl Into<Period>) -> &Self {
        self.no_failures_of(&self.all_nodes(), period)
    }

    pub(crate) fn no_failures_of(&self, of: &Machines, period: impl Into<Period>) -> &Self {
        for (hello, client) in self
            .connections(of, period.into())
            .filter(|(_, client)| client.failed())
        {
            self.fail(format!(
                "{}: the connection of {hello} ms failed: {}",
                self.name(client.node),
                client.ending()
            ));
        }
        self
    }

    /// Like [`Expectations::no_failures_of`], but includes direct clients, and excuses a connection
    /// if its agent stopped or stalled meanwhile.
    pub(crate) fn no_failures_while_running(
        &self,
        of: &Machines,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        let opened = self
            .log
            .clients
            .iter()
            .filter(|client| of.contains(&client.node) && period.contains(client.opened));
        for client in opened.filter(|client| client.failed()) {
            let until = client.ended.map_or(self.ended, |(at, _)| at);
            let running =
                |state: &State| state.machines[client.node].agent == ProcessState::Running;
            if self.history.throughout(client.opened, until, running) {
                let (kind, name, at) = (client.kind, self.name(client.node), client.opened);
                self.fail(format!(
                    "{kind:?} connection of {name} opened at {at} ms got nothing: {}",
                    client.ending()
                ));
            }
        }
        self
    }

    /// These nodes have no failures while their agents run, and a client of each is answered in
    /// this period.
    pub(crate) fn served(&self, of: &Machines, period: impl Into<Period>) -> &Self {
        let period = self.in_run(period);
        self.no_failures_while_running(of, period.from..period.to);
        for node in of {
            let mut clients = self
                .log
                .clients
                .iter()
                .filter(|client| client.node == *node && client.opened >= period.from);
            if !clients.any(|client| client.first_byte.is_some_and(|at| at < period.to)) {
                self.fail(format!(
                    "no client of {} was answered from {} ms on",
                    self.name(*node),
                    period.from
                ));
            }
        }
        self
    }

    /// A client of each running node is answered in this period.
    pub(crate) fn all_served(&self, period: impl Into<Period>) -> &Self {
        let period = self.in_run(period);
        let answered = |client: &&ClientConn| {
            client
                .first_byte
                .is_some_and(|first| period.contains(first))
        };
        let served: Machines = self
            .log
            .clients
            .iter()
            .filter(answered)
            .map(|client| client.node)
            .collect();
        for (_, run) in self
            .running(period.to)
            .filter(|(_, run)| !served.contains(&run.machine))
        {
            self.fail(format!(
                "{}: no connection was answered from {} to {} ms",
                self.name(run.machine),
                period.from,
                period.to
            ));
        }
        self
    }

    /// Connections wait at most [`NO_DELAY`] longer for their first byte than before the fault.
    pub(crate) fn no_delay(&self, fault: Ms, period: impl Into<Period>) -> &Self {
        self.delay_at_most(NO_DELAY, fault, period)
    }

    pub(crate) fn delay_at_most(&self, max: Ms, fault: Ms, period: impl Into<Period>) -> &Self {
        self.delay_of_at_most(&self.all_nodes(), max, fault, period)
    }

    pub(crate) fn delay_of_at_most(
        &self,
        of: &Machines,
        max: Ms,
        fault: Ms,
        period: impl Into<Period>,
    ) -> &Self {
        let before = Period {
            from: fault.saturating_sub(USUAL),
            to: fault,
        };
        let all = self.all_nodes();
        let waits = self
            .connections(&all, before)
            .filter_map(|(hello, client)| Some(client.first_byte? - hello));
        let mut waits: Vec<Ms> = waits.collect();
        waits.sort_unstable();
        self.first_byte_of_within(of, quantile(&waits, 0.5).unwrap_or(0) + max, period)
    }

    /// The fault delays connections by at most `first` ms during its first `until` ms, and not at
    /// all afterwards.
    pub(crate) fn brief_delay(&self, first: Ms, until: Ms, fault: &PlayedStep) -> &Self {
        self.delay_at_most(first, fault.from, fault.from..fault.from + until)
            .no_delay(fault.from, fault.from + until..)
    }

    pub(crate) fn first_byte_within(&self, max: Ms, period: impl Into<Period>) -> &Self {
        self.first_byte_of_within(&self.all_nodes(), max, period)
    }

    pub(crate) fn first_byte_of_within(
        &self,
        of: &Machines,
        max: Ms,
        period: impl Into<Period>,
    ) -> &Self {
        for (hello, client) in self.connections(of, self.in_run(period)) {
            if let Some(wait) = client
                .first_byte
                .map(|first| first - hello)
                .filter(|wait| *wait > max)
            {
                let name = self.name(client.node);
                self.fail(format!("{name}: the connection of {hello} ms waited {wait} ms for its first byte, more than {max}"));
            }
        }
        self
    }

    /// Connections that are answered get their first byte within `max` ms, counted from `since` if
    /// they were opened earlier.
    pub(crate) fn answered_within(
        &self,
        of: &Machines,
        max: Ms,
        since: Ms,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        for client in self
            .log
            .clients
            .iter()
            .filter(|client| of.contains(&client.node) && period.contains(client.opened))
        {
            if let Some(first) = client
                .first_byte
                .filter(|first| *first > client.opened.max(since) + max)
            {
                self.fail(format!(
                    "{}: the connection of {} ms was answered at {first}",
                    self.name(client.node),
                    client.opened
                ));
            }
        }
        self
    }

    /// Connections opened in this period are answered by a time, or have ended.
    pub(crate) fn answered_by(&self, by: Ms, period: impl Into<Period>) -> &Self {
        for (hello, client) in self.connections(&self.all_nodes(), self.in_run(period)) {
            let open = client.ended.is_none_or(|(at, _)| at > by);
            if client.first_byte.is_none_or(|first| first > by) && open {
                self.fail(format!(
                    "{}: the connection of {hello} ms was not answered by {by} ms",
                    self.name(client.node)
                ));
            }
        }
        self
    }

    /// Connections of this period that fail have waited for at least this long.
    pub(crate) fn failures_waited(&self, min: Ms, period: impl Into<Period>) -> &Self {
        let all = self.all_nodes();
        let failed = self
            .connections(&all, self.in_run(period))
            .filter(|(_, client)| client.failed());
        for (hello, client) in
            failed.filter(|(hello, client)| client.ended.is_some_and(|(at, _)| at < hello + min))
        {
            self.fail(format!(
                "{}: the connection of {hello} ms failed early: {}",
                self.name(client.node),
                client.ending()
            ));
        }
        self
    }

    /// Connections of this period are not answered before its end.
    pub(crate) fn no_answers(&self, of: &Machines, period: impl Into<Period>) -> &Self {
        let period = period.into();
        for (hello, client) in self.connections(of, period) {
            if client.first_byte.is_some_and(|at| at < period.to) {
                self.fail(format!(
                    "{}: the connection of {hello} ms was answered before {} ms",
                    self.name(client.node),
                    period.to
                ));
            }
        }
        self
    }
}

/// Established connections and client data.
impl Expectations<'_> {
    /// Connections to the fault's endpoints that were open when the fault began end within this
    /// time. Those of the fault's own machines are not checked.
    pub(crate) fn others_leave_within(&self, within: Ms, fault: &PlayedStep) -> &Self {
        self.leave_within(&(&self.all_nodes() - &fault.machines), within, fault)
    }

    pub(crate) fn leave_within(&self, of: &Machines, within: Ms, fault: &PlayedStep) -> &Self {
        let by = fault.from + within;
        let open = self
            .log
            .upstreams
            .values()
            .filter(|it| fault.endpoints.contains(&it.to) && it.bytes <= fault.from);
        for it in open.filter(|it| it.ended.is_none_or(|(at, _)| at > by) && of.contains(&it.by.0))
        {
            let until = it
                .ended
                .map_or("the end".to_owned(), |(at, _)| format!("{at} ms"));
            self.fail(format!(
                "{}: a connection to {} stayed open until {until}, past {by} ms",
                self.name(it.by.0),
                it.to
            ));
        }
        self
    }

    /// There are leaders on the fault's endpoints when the fault begins, and their connections end
    /// within this time. Those of machines that lose power are not counted.
    pub(crate) fn leaders_leave_within(&self, within: Ms, fault: &PlayedStep) -> &Self {
        let machines = &self.history.at(fault.from).machines;
        let leaders = self.log.clients.iter().filter(|client| {
            client.kind == ClientKind::Leader
                && machines[client.node].up
                && client.first_byte.is_some_and(|at| at <= fault.from)
                && self
                    .upstream(client)
                    .is_some_and(|it| fault.endpoints.contains(&it.to))
        });
        let ends = leaders.map(|client| client.ended.map_or(self.ended, |(at, _)| at));
        match ends.filter_map(|end| end.checked_sub(fault.from)).max() {
            Some(last) => {
                self.figure("leader_left_last_ms", last as f64, within as f64);
            }
            None => self.fail("no leader used the apiserver".to_owned()),
        }
        self
    }

    /// There are pods on the fault's endpoints when the fault begins, and their connections end within
    /// this time. All other connections of pods last.
    pub(crate) fn pods_leave_within(&self, within: Ms, fault: &PlayedStep) -> &Self {
        let mut last = None;
        for (number, to) in &self.log.pod_connections {
            let client = &self.log.clients[*number];
            let ended = client.ended.filter(|(at, _)| *at < self.ended);
            if fault.endpoints.contains(to) && client.opened <= fault.from {
                let end = ended.map_or(self.ended, |(at, _)| at);
                last = last.max(end.checked_sub(fault.from));
            } else if !fault.endpoints.contains(to) && ended.is_some() {
                self.fail(format!(
                    "a pod of {} lost {to}: {}",
                    self.name(client.node),
                    client.ending()
                ));
            }
        }
        match last {
            Some(last) => self.figure("pod_left_last_ms", last as f64, within as f64),
            None => self.fail("no pod used the apiserver".to_owned()),
        }
        self
    }

    /// The leaders that went without a renewal for longer than client-go allows.
    pub(crate) fn lost_leases(&self) -> usize {
        let is_lost = |renewals: &&Vec<Ms>| {
            let next = renewals.iter().skip(1).chain([&self.ended]);
            (renewals.iter().zip(next)).any(|(last, next)| next - last > LEADER_DEADLINE)
        };
        self.log.leader_leases.values().filter(is_lost).count()
    }

    /// The established connections that an agent has ended by itself, with their endpoints and the
    /// times.
    pub(crate) fn resets(&self) -> impl Iterator<Item = (&ClientConn, SocketAddr, Ms)> {
        let established = (self.log.clients.iter()).filter(|client| client.first_byte.is_some());
        established.filter_map(|client| {
            let (Some(upstream), Some((at, false))) = (self.upstream(client), client.agent_ended)
            else {
                return None;
            };
            let stopped = self
                .log
                .runs
                .get(&upstream.holder)
                .and_then(|run| run.gone)
                .is_some_and(|gone| gone <= at);
            let is_reset = upstream.ended.is_some_and(|(_, peer_first)| !peer_first) && !stopped;
            is_reset.then_some((client, upstream.to, at))
        })
    }

    /// No agent ends an established connection by itself.
    pub(crate) fn no_resets(&self, period: impl Into<Period>) -> &Self {
        let period = self.in_run(period);
        self.none_is_reset(|_, at| period.contains(at))
    }

    /// No agent ends a connection without HTTP/2 by itself.
    pub(crate) fn execs_stay(&self) -> &Self {
        self.none_is_reset(|client, _| !client.kind.is_http2())
    }

    fn none_is_reset(&self, must_stay: impl Fn(&ClientConn, Ms) -> bool) -> &Self {
        for (client, endpoint, at) in self.resets() {
            if must_stay(client, at) {
                let node = self.name(client.node);
                self.fail(format!(
                    "{node}: a connection to {endpoint} was reset at {at} ms"
                ));
            }
        }
        self
    }

    /// Watches, uploads and other long exchanges that end in this period are finished, or ended by
    /// the apiserver.
    pub(crate) fn exchanges_complete(&self, period: impl Into<Period>) -> &Self {
        let period = self.in_run(period);
        let long = |client: &&ClientConn| {
            client.kind == ClientKind::Exchange && client.first_byte.is_some()
        };
        for client in self.log.clients.iter().filter(long) {
            let Some((at, end)) = client.ended.filter(|(at, _)| period.contains(*at)) else {
                continue;
            };
            let by_apiserver = || {
                self.upstream(client)
                    .is_some_and(|it| it.ended.is_some_and(|(_, peer_first)| peer_first))
            };
            let complete = match end {
                ClientEnd::Done | ClientEnd::Over => true,
                ClientEnd::Closed => by_apiserver(),
                _ => false,
            };
            if !complete {
                let (name, opened) = (self.name(client.node), client.opened);
                self.fail(format!(
                    "{name}: an exchange of {opened} ms was not finished at {at} ms: {}",
                    client.ending()
                ));
            }
        }
        self
    }

    pub(crate) fn no_client_data_to(
        &self,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        self.no_client_data_from(&self.all_nodes(), endpoints, period)
    }

    pub(crate) fn no_client_data_from(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        self.no_client_data(endpoints, |it| {
            of.contains(&it.by.0) && period.contains(it.bytes)
        })
    }

    /// Agents that start after a time send no client data to these endpoints.
    pub(crate) fn new_agents_send_nothing(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        started: Ms,
    ) -> &Self {
        let new = |run: &RunId| {
            self.log
                .runs
                .get(run)
                .is_some_and(|run| run.from >= started)
        };
        self.no_client_data(endpoints, |it| of.contains(&it.by.0) && new(&it.by.1))
    }

    fn no_client_data(&self, endpoints: &Endpoints, sent: impl Fn(&UpstreamConn) -> bool) -> &Self {
        for it in self
            .log
            .upstreams
            .values()
            .filter(|it| endpoints.contains(&it.to) && sent(it))
        {
            self.fail(format!(
                "{}: client data went to {} at {} ms",
                self.name(it.by.0),
                it.to,
                it.bytes
            ));
        }
        self
    }

    /// The time between two renewals of a node lease is at most this long.
    pub(crate) fn leases_renewed_within(&self, max: Ms) -> &Self {
        self.leases_of_renewed_within(&self.all_nodes(), max)
    }

    pub(crate) fn leases_of_renewed_within(&self, of: &Machines, max: Ms) -> &Self {
        for (machine, renewals) in self
            .log
            .leases
            .iter()
            .filter(|(machine, _)| of.contains(machine))
        {
            if let Some(gap) = renewals.windows(2).find(|two| two[1] - two[0] > max) {
                self.fail(format!(
                    "{}: its lease was not renewed from {} to {} ms",
                    self.name(*machine),
                    gap[0],
                    gap[1]
                ));
            }
        }
        self
    }
}
