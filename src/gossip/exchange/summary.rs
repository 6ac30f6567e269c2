//! What all nodes together observe of endpoints. A core member computes this summary from Reports,
//! and signs it as its view. A worker takes the summary from the views of all core members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::worker_table::Observed;
use super::{Catalog, CoreTable, Keyring, LocalNode, WorkerTable};
use crate::engine::endpoint::EndpointTag;
use crate::engine::event::HealthState;
use crate::engine::policy;
use crate::gossip::wire::{Item, MAX_PRIORS, MAX_REPORTING_NODES, RoundTrip, View};

/// Minimum time between two views of a core member, and between two summaries.
pub(super) const VIEW_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum cluster size that a worker takes from a view: all nodes that can report to a core
/// member, and all core members.
const MAX_CLUSTER_SIZE: u32 = MAX_REPORTING_NODES + 256;
/// Maximum number of nodes whose round trips make a prior.
const MAX_NODES_PER_PRIOR: usize = 5;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ClusterSummary {
    /// The number of nodes, this node included.
    pub(super) cluster_size: u32,
    /// Round trips of other nodes.
    pub(super) priors: BTreeMap<EndpointTag, Duration>,
}

/// Holds the last summary and the last view, and limits how often they are made.
#[derive(Default)]
pub(super) struct Summarizer {
    summary: ClusterSummary,
    made: Option<Instant>,
    due: Option<Instant>,
    /// Round trips of near nodes, which core members have sent to this worker.
    priors: BTreeMap<EndpointTag, Duration>,
    /// This core member's view, and when it was signed.
    view: Option<(Instant, Vec<u8>)>,
    view_number: u64,
    /// The last view was cut to fit, and the log has said so.
    is_view_cut: bool,
}

impl Summarizer {
    pub(super) fn summary(&self) -> &ClusterSummary {
        &self.summary
    }

    /// When the next summary is to be made.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Makes a summary due. It is debounced, because computing it visits all workers.
    pub(super) fn request(&mut self, now: Instant) {
        self.due = Some(self.made.map_or(now, |made| made + VIEW_INTERVAL));
    }

    pub(super) fn add_priors(&mut self, priors: &[RoundTrip]) {
        // Most of a full table is about endpoints that are gone. Core members send the rest again.
        if self.priors.len() >= policy::MAX_ENDPOINTS {
            self.priors.clear();
        }
        self.priors
            .extend(priors.iter().filter_map(|prior| prior.decode()));
    }

    /// Returns the previous summary.
    pub(super) fn replace(&mut self, now: Instant, summary: ClusterSummary) -> ClusterSummary {
        (self.due, self.made) = (None, Some(now));
        std::mem::replace(&mut self.summary, summary)
    }

    /// The summary of a worker.
    pub(super) fn of_views<'a>(&self, views: impl Iterator<Item = &'a View>) -> ClusterSummary {
        let mut summary = ClusterSummary {
            cluster_size: 1,
            priors: self.priors.clone(),
        };
        for view in views {
            summary.cluster_size = summary
                .cluster_size
                .max(view.cluster_size.min(MAX_CLUSTER_SIZE));
            for (endpoint, rtt) in view
                .round_trips
                .iter()
                .filter_map(|round_trip| round_trip.decode())
            {
                summary.priors.entry(endpoint).or_insert(rtt);
            }
        }
        summary
    }

    /// Discards the signed view. Returns the number of the next view.
    pub(super) fn renew_view(&mut self) -> u64 {
        self.view = None;
        self.view_number + 1
    }

    /// This core member's signed view; empty on a worker. A view is reused for a second, because
    /// signing is expensive.
    pub(super) fn view(
        &mut self,
        now: Instant,
        me: &LocalNode,
        core: &CoreTable,
        keyring: &Keyring,
    ) -> Vec<u8> {
        if !me.config.core || me.generation == 0 {
            return Vec::new();
        }
        if let Some((_, view)) = self
            .view
            .as_ref()
            .filter(|(signed, _)| now < *signed + VIEW_INTERVAL)
        {
            return view.clone();
        }
        self.view_number += 1;
        let round_trips = me
            .state
            .health
            .observations
            .iter()
            .filter_map(|seen| Some(RoundTrip::new(seen.endpoint, seen.rtt?)));
        let view = Item::View(View {
            author: me.node,
            generation: me.generation,
            number: self.view_number,
            live: [(me.node, me.generation)]
                .into_iter()
                .chain(core.live_generations())
                .collect(),
            cluster_size: self.summary.cluster_size,
            round_trips: round_trips.collect(),
        });
        let Some(signed) = view.clone().sign(keyring, &me.config.cluster) else {
            return Vec::new();
        };
        if !std::mem::replace(&mut self.is_view_cut, signed.item != view) && self.is_view_cut {
            warn!(
                "this node's view is cut, because there are too many core members or endpoints: workers get only a part of it"
            );
        }
        self.view.insert((now, signed.bytes)).1.clone()
    }
}

/// What a core member computes its summary from.
pub(super) struct Tables<'a> {
    pub(super) me: &'a LocalNode,
    pub(super) catalog: &'a Catalog,
    pub(super) core: &'a CoreTable,
    pub(super) workers: &'a WorkerTable,
}

/// The summary of a core member.
pub(super) fn of_reports(tables: &Tables<'_>) -> ClusterSummary {
    let Tables {
        me, core, workers, ..
    } = tables;
    let nodes = 1 + core.live_addresses().count() + workers.count(me.config.names_per_address);
    ClusterSummary {
        cluster_size: u32::try_from(nodes).unwrap_or(u32::MAX),
        priors: me
            .addr
            .map(|addr| priors_for(tables, addr))
            .unwrap_or_default(),
    }
}

/// Round trips of other nodes, for a node at this address.
pub(super) fn priors_for(tables: &Tables<'_>, addr: SocketAddr) -> BTreeMap<EndpointTag, Duration> {
    let observed = tables
        .workers
        .observations_near(addr.ip(), 2 * MAX_NODES_PER_PRIOR)
        .chain(tables.core.observations())
        // An Update has room for few round trips, and none is wasted on an endpoint that is down.
        .filter(|(_, seen)| seen.state != HealthState::Down);
    priors(
        observed,
        addr.ip(),
        EndpointFilter::new(&known_endpoints(tables), MAX_PRIORS),
    )
}

/// The endpoints that this node observes itself, or that a record names.
fn known_endpoints(Tables { me, catalog, .. }: &Tables<'_>) -> BTreeSet<EndpointTag> {
    let records = catalog
        .other_records()
        .map(|(_, record)| record)
        .chain(catalog.record(me.node));
    let named = records
        .flat_map(|record| &record.endpoints)
        .map(|endpoint| endpoint.tag());
    me.state
        .health
        .observations
        .iter()
        .map(|seen| seen.endpoint)
        .chain(named)
        .collect()
}

/// Limits the number of endpoints. The endpoints that this node knows always pass, because a
/// hostile node can invent any number of others.
pub(super) struct EndpointFilter<'a> {
    known: &'a BTreeSet<EndpointTag>,
    others: BTreeSet<EndpointTag>,
    limit: usize,
}

impl<'a> EndpointFilter<'a> {
    pub(super) fn new(known: &'a BTreeSet<EndpointTag>, limit: usize) -> EndpointFilter<'a> {
        EndpointFilter {
            known,
            others: BTreeSet::new(),
            limit,
        }
    }

    fn admits(&mut self, endpoint: EndpointTag) -> bool {
        let is_in = self.known.contains(&endpoint) || self.others.contains(&endpoint);
        is_in || (self.known.len() + self.others.len() < self.limit && self.others.insert(endpoint))
    }
}

/// The median round trip by endpoint that a few other nodes report, those in the same network as
/// `near` first. Each address has one vote, however many nodes or observations it reports.
pub(super) fn priors<'a>(
    observed: impl Iterator<Item = Observed<'a>>,
    near: IpAddr,
    mut filter: EndpointFilter<'_>,
) -> BTreeMap<EndpointTag, Duration> {
    let others = observed.filter(|(addr, _)| *addr != near);
    let (same, different): (Vec<_>, Vec<_>) =
        others.partition(|(addr, _)| same_network(*addr, near));
    let mut reports: BTreeMap<EndpointTag, BTreeMap<IpAddr, Duration>> = BTreeMap::new();
    for (addr, observation) in same.into_iter().chain(different) {
        let (Some(rtt), true) = (observation.rtt, filter.admits(observation.endpoint)) else {
            continue;
        };
        let reports = reports.entry(observation.endpoint).or_default();
        if reports.len() < MAX_NODES_PER_PRIOR {
            reports.entry(addr).or_insert(rtt);
        }
    }
    let median = |votes: BTreeMap<IpAddr, Duration>| {
        let mut rtts: Vec<Duration> = votes.into_values().collect();
        rtts.sort_unstable();
        rtts[(rtts.len() - 1) / 2]
    };
    reports
        .into_iter()
        .map(|(endpoint, rtts)| (endpoint, median(rtts)))
        .collect()
}

/// Whether two addresses are in the same /24 or /64.
pub(super) fn same_network(one: IpAddr, other: IpAddr) -> bool {
    match (one.to_canonical(), other.to_canonical()) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.octets()[..3] == other.octets()[..3],
        (IpAddr::V6(one), IpAddr::V6(other)) => one.segments()[..4] == other.segments()[..4],
        _ => false,
    }
}
