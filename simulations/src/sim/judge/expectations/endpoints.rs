//! Requirements on the endpoints that new connections use, and on what agents know of them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use prismesh::internal::engine::Source;
use prismesh::internal::engine::event::HealthState;
use prismesh::internal::gossip::DropReason;

use super::{Endpoints, Expectations, Machines, Period, PlayedStep};
use crate::sim::judge::queries::state_in;
use crate::sim::model::log::ClientConn;
use crate::sim::model::state::Ms;

/// Which endpoints new connections use.
impl Expectations<'_> {
    pub(crate) fn uses_only(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        self.uses(of, period, |to| endpoints.contains(to))
    }

    pub(crate) fn uses_none_of(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        self.uses(of, period, |to| !endpoints.contains(to))
    }

    pub(crate) fn unused(&self, endpoints: &Endpoints, period: impl Into<Period>) -> &Self {
        self.uses_none_of(&self.all_nodes(), endpoints, period)
    }

    /// Only the machines of a fault use its endpoints.
    pub(crate) fn unused_by_others(&self, fault: &PlayedStep, period: impl Into<Period>) -> &Self {
        self.uses_none_of(
            &(&self.all_nodes() - &fault.machines),
            &fault.endpoints,
            period,
        )
    }

    fn uses(
        &self,
        of: &Machines,
        period: impl Into<Period>,
        right: impl Fn(&SocketAddr) -> bool,
    ) -> &Self {
        for (hello, client) in self.connections(of, self.in_run(period)) {
            if let Some(upstream) = self
                .upstream(client)
                .filter(|upstream| !right(&upstream.to))
            {
                self.fail(format!(
                    "{}: the connection of {hello} ms went to {}",
                    self.name(client.node),
                    upstream.to
                ));
            }
        }
        self
    }

    /// Like [`Expectations::uses_none_of`], by the time when connections were opened, and also for
    /// clients that do not use prismesh.
    pub(crate) fn no_connections_to(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        for client in self
            .log
            .clients
            .iter()
            .filter(|client| of.contains(&client.node) && period.contains(client.opened))
        {
            if let Some(upstream) = self
                .upstream(client)
                .filter(|upstream| endpoints.contains(&upstream.to))
            {
                let (kind, name, at) = (client.kind, self.name(client.node), client.opened);
                self.fail(format!(
                    "{kind:?} connection of {name} opened at {at} ms went to {}",
                    self.name_of(upstream.to)
                ));
            }
        }
        self
    }

    /// A client of each of these nodes was answered by one of these endpoints.
    pub(crate) fn all_use(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        let there = |client: &&ClientConn| {
            period.contains(client.opened)
                && self
                    .upstream(client)
                    .is_some_and(|upstream| endpoints.contains(&upstream.to))
        };
        let using: Machines = self
            .log
            .clients
            .iter()
            .filter(there)
            .map(|client| client.node)
            .collect();
        for node in of - &using {
            self.fail(format!(
                "no client of {} used {endpoints:?} from {} ms on",
                self.name(node),
                period.from
            ));
        }
        self
    }

    /// No endpoint gets more new connections than it would if they were spread evenly over all
    /// apiservers.
    pub(crate) fn at_most_equal_share(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        let apiservers = self
            .history
            .at(period.to)
            .servers
            .values()
            .filter(|server| server.backends.is_none())
            .count();
        self.shares(of, endpoints, apiservers, period, |got, equal| got <= equal)
    }

    /// Each endpoint gets between half and twice an equal share.
    pub(crate) fn balanced(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        self.shares(of, endpoints, endpoints.len(), period, |got, equal| {
            2 * got >= equal && got <= 2 * equal
        })
    }

    /// Each endpoint gets at most `max` equal shares.
    pub(crate) fn share_at_most(
        &self,
        max: usize,
        of: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        self.shares(of, endpoints, endpoints.len(), period, |got, equal| {
            got <= max * equal
        })
    }

    fn shares(
        &self,
        of: &Machines,
        endpoints: &Endpoints,
        among: usize,
        period: impl Into<Period>,
        right: impl Fn(usize, usize) -> bool,
    ) -> &Self {
        let period = self.in_run(period);
        let upstreams = self
            .connections(of, period)
            .filter_map(|(_, client)| Some(self.upstream(client)?.to));
        let upstreams: Vec<SocketAddr> = upstreams.collect();
        let equal = upstreams.len() / among.max(1);
        for endpoint in endpoints {
            let got = upstreams.iter().filter(|to| *to == endpoint).count();
            if !right(got, equal) {
                let Period { from, to } = period;
                self.fail(format!("{endpoint} got {got} new connections from {from} to {to} ms; an equal share is {equal}"));
            }
        }
        self
    }
}

/// What agents know of endpoints.
impl Expectations<'_> {
    /// Every running agent considers these endpoints ready.
    pub(crate) fn ready_everywhere(&self, endpoints: &Endpoints, at: Ms) -> &Self {
        self.states(&self.all_nodes(), endpoints, at, |state| {
            state == Some(HealthState::Ready)
        })
    }

    pub(crate) fn not_ready_everywhere(&self, endpoints: &Endpoints, at: Ms) -> &Self {
        self.states(&self.all_nodes(), endpoints, at, |state| {
            state == Some(HealthState::NotReady)
        })
    }

    /// Every running agent may use these endpoints.
    pub(crate) fn eligible_everywhere(&self, endpoints: &Endpoints, at: Ms) -> &Self {
        let eligible = [
            HealthState::Ready,
            HealthState::NotReady,
            HealthState::Suspect,
        ];
        self.states(&self.all_nodes(), endpoints, at, |state| {
            state.is_some_and(|state| eligible.contains(&state))
        })
    }

    /// These nodes no longer know these endpoints.
    pub(crate) fn forgotten_by(&self, nodes: &Machines, endpoints: &Endpoints, at: Ms) -> &Self {
        self.states(nodes, endpoints, at, |state| state.is_none())
    }

    fn states(
        &self,
        nodes: &Machines,
        endpoints: &Endpoints,
        at: Ms,
        right: impl Fn(Option<HealthState>) -> bool,
    ) -> &Self {
        for (run, agent) in self
            .running(at)
            .filter(|(_, agent)| nodes.contains(&agent.machine))
        {
            for endpoint in endpoints {
                let state = self
                    .routing_of(run, at)
                    .and_then(|routing| state_in(routing, *endpoint));
                if !right(state) {
                    self.fail(format!(
                        "{} at {at} ms: the state of {endpoint} is {state:?}",
                        self.name(agent.machine)
                    ));
                }
            }
        }
        self
    }

    /// These nodes consider these endpoints ready, and know them from gossip or from their own
    /// machine.
    pub(crate) fn all_know(&self, nodes: &Machines, endpoints: &Endpoints, at: Ms) -> &Self {
        for node in nodes {
            let upstreams = self
                .routing(*node, at)
                .map_or(&[][..], |routing| &routing.upstreams);
            for endpoint in endpoints {
                let known = upstreams
                    .iter()
                    .find(|upstream| upstream.endpoint.addr() == *endpoint);
                let is_right = known.is_some_and(|upstream| {
                    let advertised =
                        |source: &Source| matches!(source, Source::Gossip | Source::Local);
                    upstream.state == HealthState::Ready && upstream.sources.iter().any(advertised)
                });
                if !is_right {
                    let known = known.map(|upstream| (upstream.state, &upstream.sources));
                    self.fail(format!(
                        "{} at {at} ms: {} is {known:?}",
                        self.name(*node),
                        self.name_of(*endpoint)
                    ));
                }
            }
        }
        self
    }

    /// These nodes never consider one of these endpoints down.
    pub(crate) fn never_down(
        &self,
        nodes: &Machines,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        let down = self
            .log
            .health_changes
            .iter()
            .filter(|it| it.to == HealthState::Down && period.contains(it.at));
        for it in
            down.filter(|it| nodes.contains(&it.machine) && endpoints.contains(&it.endpoint.addr()))
        {
            let (name, endpoint) = (self.name(it.machine), self.name_of(it.endpoint.addr()));
            self.fail(format!("{name} considered {endpoint} down at {} ms", it.at));
        }
        self
    }

    /// Once the cluster has started, no client of these nodes fails, and the nodes never consider
    /// each other's apiservers down.
    pub(crate) fn undisturbed(&self, nodes: &Machines) -> &Self {
        self.no_failures_while_running(nodes, 5_000..).never_down(
            nodes,
            &self.endpoints(nodes, 0),
            5_000..,
        )
    }

    pub(crate) fn no_health_changes(&self, period: impl Into<Period>) -> &Self {
        let period = self.in_run(period);
        for it in self
            .log
            .health_changes
            .iter()
            .filter(|it| period.contains(it.at))
        {
            let (name, endpoint) = (self.name(it.machine), self.name_of(it.endpoint.addr()));
            self.fail(format!(
                "{name} considered {endpoint} {:?} from {} ms on",
                it.to, it.at
            ));
        }
        self
    }

    /// Each of these nodes dropped gossip datagrams for this reason.
    pub(crate) fn dropped_gossip(&self, nodes: &Machines, reason: DropReason) -> &Self {
        let reason = reason.as_str();
        for node in nodes {
            if self
                .gossip_drops
                .get(node)
                .and_then(|drops| drops.get(reason))
                .is_none_or(|count| *count == 0)
            {
                self.fail(format!(
                    "{} dropped no gossip as {reason}",
                    self.name(*node)
                ));
            }
        }
        self
    }

    pub(crate) fn probes_per_second_at_most(
        &self,
        max: usize,
        endpoints: &Endpoints,
        period: impl Into<Period>,
    ) -> &Self {
        let period = self.in_run(period);
        let mut seconds = BTreeMap::<(SocketAddr, Ms), usize>::new();
        for probe in self
            .log
            .probes
            .iter()
            .filter(|probe| endpoints.contains(&probe.endpoint) && period.contains(probe.at))
        {
            *seconds
                .entry((probe.endpoint, probe.at / 1_000))
                .or_default() += 1;
        }
        for ((endpoint, second), count) in seconds.into_iter().filter(|(_, count)| *count > max) {
            self.fail(format!(
                "{endpoint} got {count} probes in second {second}, more than {max}"
            ));
        }
        self
    }
}
