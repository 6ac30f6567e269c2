//! What all nodes together observe of endpoints, as a core member works it out of Reports and as workers take it from its views.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::pushes::ViewChange;
use super::worker_table::Observed;
use super::{Change, Exchange};
use crate::engine::endpoint::EndpointTag;
use crate::engine::event::{HealthState, Observation};
use crate::engine::policy;
use crate::gossip::wire::{Item, MAX_PRIORS, MAX_REPORTING_NODES, MAX_VIEW_ENDPOINTS, RoundTrip, View, endpoint_tag, tag_bytes};

/// Minimum time between two views of a core member, and between two summaries.
pub(super) const VIEW_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two summaries if an endpoint may have begun to fail.
pub(super) const FAILURE_SUMMARY_INTERVAL: Duration = Duration::from_millis(250);
/// A view is valid for two Report intervals and this.
const VIEW_LIFETIME_SLACK: Duration = Duration::from_secs(6);
/// Maximum cluster size that a worker takes from a view: all nodes that can report to a core member, and all core members.
const MAX_CLUSTER_SIZE: u32 = MAX_REPORTING_NODES + 256;

/// What other nodes report. On a worker it comes from the views of core members.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ClusterSummary {
    /// The number of nodes, this one included.
    pub(crate) cluster_size: u32,
    /// Connections of all nodes by endpoint.
    pub(crate) connections: BTreeMap<EndpointTag, u32>,
    /// Endpoints that several other nodes report as failing.
    pub(crate) failing: BTreeSet<EndpointTag>,
    /// Round trips of other nodes.
    pub(crate) priors: BTreeMap<EndpointTag, Duration>,
}

impl Exchange {
    /// This core member's signed view; empty on a worker. A new one is made if the last one is a second old.
    pub(super) fn view(&mut self, now: Instant) -> Vec<u8> {
        if !self.config.core || self.generation == 0 {
            return Vec::new();
        }
        if let Some((_, view)) = self.view.as_ref().filter(|(signed, _)| now < *signed + VIEW_INTERVAL) {
            return view.clone();
        }
        self.view_number += 1;
        let live = self.core.iter().filter(|(_, member)| member.live).map(|(node, member)| (*node, member.generation));
        let round_trips = self.observations.iter().filter_map(|seen| Some(RoundTrip::new(seen.endpoint, seen.rtt?)));
        let view = View {
            author: self.node,
            generation: self.generation,
            number: self.view_number,
            live: live.chain([(self.node, self.generation)]).collect(),
            cluster_size: self.summary.cluster_size,
            connections: self.summary.connections.iter().map(|(tag, sum)| (tag_bytes(*tag), *sum)).collect(),
            failing: self.failing.iter().copied().map(tag_bytes).collect(),
            round_trips: round_trips.collect(),
        };
        let signed = Item::View(view).sign(self.catalog.keyring(), self.catalog.cluster());
        let view = signed.map(|signed| signed.bytes).unwrap_or_default();
        self.view = Some((now, view.clone()));
        view
    }

    /// The endpoints that this node observes itself, or that a record names.
    fn known_endpoints(&self) -> BTreeSet<EndpointTag> {
        let named = self.catalog.records().flat_map(|(_, record)| record.endpoints.iter().map(|endpoint| endpoint.tag()));
        self.observations.iter().map(|seen| seen.endpoint).chain(named).collect()
    }

    fn core_observations(&self) -> impl Iterator<Item = Observed<'_>> {
        let live = self.core.values().filter(|member| member.live);
        live.flat_map(|member| member.observations.iter().map(|seen| (member.addr.ip(), seen)))
    }

    /// Round trips of other nodes, for a node at this address.
    pub(super) fn priors_for(&self, addr: SocketAddr) -> BTreeMap<EndpointTag, Duration> {
        let observed = self.workers.observations_near(addr.ip(), 2 * MAX_NODES_PER_PRIOR).chain(self.core_observations());
        priors(observed, addr.ip(), EndpointFilter::new(&self.known_endpoints(), MAX_PRIORS))
    }

    /// The summary is to be made again this long after the last one.
    pub(super) fn summarise_within(&mut self, interval: Duration) {
        let due = self.summarised + interval;
        self.summary_due = Some(self.summary_due.map_or(due, |other| other.min(due)));
    }

    pub(super) fn summarise(&mut self, now: Instant) {
        (self.summary_due, self.summarised) = (None, now);
        let summary = if self.config.core { self.summarise_reports(now) } else { self.summarise_views(now) };
        if summary != self.summary {
            self.schedule.cluster_size = summary.cluster_size;
            self.catalog.set_view_lifetime(2 * self.schedule.interval() + VIEW_LIFETIME_SLACK);
            self.summary = summary;
            self.changes.push(Change::Summary);
        }
    }

    /// On a core member. That an endpoint begins to fail is pushed to all workers, which then probe it.
    fn summarise_reports(&mut self, now: Instant) -> ClusterSummary {
        let known = self.known_endpoints();
        let filter = || EndpointFilter::new(&known, MAX_VIEW_ENDPOINTS);
        let own_ip = self.own_addr.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |addr| addr.ip());
        let others = || self.core_observations().chain(self.workers.observations());
        let own = || self.observations.iter().map(move |seen| (own_ip, seen));
        let failing = find_failing(own().chain(others()), filter());
        let core = 1 + self.live_core().count();
        let summary = ClusterSummary {
            cluster_size: u32::try_from(core + self.workers.count(self.config.names_per_address)).unwrap_or(u32::MAX),
            connections: connections(own().chain(others()), filter()),
            failing: find_failing(others(), filter()),
            priors: self.own_addr.map(|addr| self.priors_for(addr)).unwrap_or_default(),
        };
        let begun = failing.difference(&self.failing).filter(|endpoint| known.contains(endpoint));
        let begun: BTreeSet<ViewChange> = begun.copied().map(ViewChange::Endpoint).collect();
        self.failing = failing;
        if !begun.is_empty() {
            self.push_view(now, &begun);
        }
        summary
    }

    /// On a worker.
    fn summarise_views(&self, now: Instant) -> ClusterSummary {
        let mut summary = ClusterSummary { cluster_size: 1, priors: self.priors.clone(), ..ClusterSummary::default() };
        for view in self.catalog.valid_views(now) {
            summary.cluster_size = summary.cluster_size.max(view.cluster_size.min(MAX_CLUSTER_SIZE));
            summary.failing.extend(view.failing.iter().copied().map(endpoint_tag));
            for (endpoint, connections) in &view.connections {
                let largest = summary.connections.entry(endpoint_tag(*endpoint)).or_default();
                *largest = (*largest).max(*connections);
            }
            for (endpoint, rtt) in view.round_trips.iter().filter_map(|round_trip| round_trip.decode()) {
                summary.priors.entry(endpoint).or_insert(rtt);
            }
        }
        summary
    }
}

/// Maximum number of nodes whose round trips make a prior.
const MAX_NODES_PER_PRIOR: usize = 5;

/// Limits the number of endpoints. Those that this node knows come first: a hostile node can invent any number of others.
pub(super) struct EndpointFilter<'a> {
    known: &'a BTreeSet<EndpointTag>,
    others: BTreeSet<EndpointTag>,
    limit: usize,
}

impl<'a> EndpointFilter<'a> {
    pub(super) fn new(known: &'a BTreeSet<EndpointTag>, limit: usize) -> EndpointFilter<'a> {
        EndpointFilter { known, others: BTreeSet::new(), limit }
    }

    fn admits(&mut self, endpoint: EndpointTag) -> bool {
        let is_in = self.known.contains(&endpoint) || self.others.contains(&endpoint);
        is_in || (self.known.len() + self.others.len() < self.limit && self.others.insert(endpoint))
    }
}

/// All connections by endpoint.
pub(super) fn connections<'a>(
    observed: impl Iterator<Item = Observed<'a>>,
    mut filter: EndpointFilter<'_>,
) -> BTreeMap<EndpointTag, u32> {
    let mut sums: BTreeMap<EndpointTag, u32> = BTreeMap::new();
    for (_, observation) in observed {
        if observation.connections > 0 && filter.admits(observation.endpoint) {
            let sum = sums.entry(observation.endpoint).or_default();
            *sum = sum.saturating_add(observation.connections);
        }
    }
    sums
}

/// Endpoints that several addresses report as failing.
pub(super) fn find_failing<'a>(
    observed: impl Iterator<Item = Observed<'a>>,
    mut filter: EndpointFilter<'_>,
) -> BTreeSet<EndpointTag> {
    let mut reporters: BTreeMap<EndpointTag, BTreeSet<IpAddr>> = BTreeMap::new();
    for (addr, observation) in observed.filter(|(_, observation)| is_failing(observation)) {
        if filter.admits(observation.endpoint) {
            reporters.entry(observation.endpoint).or_default().insert(addr);
        }
    }
    let enough = reporters.into_iter().filter(|(_, addrs)| addrs.len() >= policy::MIN_REPORTING_NODES);
    enough.map(|(endpoint, _)| endpoint).collect()
}

pub(super) fn is_failing(observation: &Observation) -> bool {
    matches!(observation.state, HealthState::Suspect | HealthState::Down)
}

/// The median round trip by endpoint that a few other nodes report, those in the same network as `near` first.
pub(super) fn priors<'a>(
    observed: impl Iterator<Item = Observed<'a>>,
    near: IpAddr,
    mut filter: EndpointFilter<'_>,
) -> BTreeMap<EndpointTag, Duration> {
    let others = observed.filter(|(addr, _)| *addr != near);
    let (same, different): (Vec<_>, Vec<_>) = others.partition(|(addr, _)| same_network(*addr, near));
    let mut reports: BTreeMap<EndpointTag, Vec<Duration>> = BTreeMap::new();
    for (_, observation) in same.into_iter().chain(different) {
        let (Some(rtt), true) = (observation.rtt, filter.admits(observation.endpoint)) else { continue };
        let reports = reports.entry(observation.endpoint).or_default();
        if reports.len() < MAX_NODES_PER_PRIOR {
            reports.push(rtt);
        }
    }
    let median = |mut rtts: Vec<Duration>| {
        rtts.sort_unstable();
        rtts[(rtts.len() - 1) / 2]
    };
    reports.into_iter().map(|(endpoint, rtts)| (endpoint, median(rtts))).collect()
}

/// Whether two addresses are in the same /24 or /64.
pub(super) fn same_network(one: IpAddr, other: IpAddr) -> bool {
    match (one.to_canonical(), other.to_canonical()) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.octets()[..3] == other.octets()[..3],
        (IpAddr::V6(one), IpAddr::V6(other)) => one.segments()[..4] == other.segments()[..4],
        _ => false,
    }
}
