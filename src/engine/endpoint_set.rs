//! Computes the set of endpoints from the configuration, the Service `kubernetes`, gossip, and the
//! addresses remembered from earlier gossip.
//!
//! A discovered address can pass every check and still be harmful, like an apiserver with an emptied
//! etcd or an attacker's relay. So some are *last resorts*, which get clients only while all endpoints
//! of a better [`Tier`] fail. Last resorts are still monitored: after all control-plane nodes were
//! replaced, they may be the only apiservers left.

use std::collections::{BTreeMap, BTreeSet};

use super::baseline::Baseline;
use super::endpoint::{Endpoint, Source};
use super::event::{ApiserverState, Configuration, Cpu, LeftOut, MemberRecord};
use super::policy::MAX_ENDPOINTS;
use super::score::is_load_balancer;

/// The inputs from which the set of endpoints is computed.
#[derive(Debug, Default)]
pub(super) struct EndpointInputs {
    pub(super) configuration: Configuration,
    /// The addresses at which other nodes reach this node's own apiserver.
    pub(super) advertised: Vec<Endpoint>,
    /// This agent's listen addresses. Using one as an upstream would create a proxy loop.
    pub(super) own_listeners: BTreeSet<Endpoint>,
    pub(super) records: Vec<MemberRecord>,
    /// Verified apiserver addresses from gossip, remembered across restarts in case gossip fails.
    pub(super) learnt: BTreeSet<Endpoint>,
    pub(super) baseline: Baseline,
}

/// How far an endpoint is trusted with clients, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    #[default]
    Regular,
    /// The Service `kubernetes` lists a trusted address, and not this one.
    Unlisted,
    /// Only that Service has named the address, and the [baseline](super::baseline) lacks it.
    Unsigned,
}

#[derive(Debug, Default)]
pub(super) struct EndpointSet {
    pub(super) entries: BTreeMap<Endpoint, Entry>,
    /// The addresses that were rejected as endpoints, each with its source and the reason.
    pub(super) left_out: BTreeMap<Endpoint, (Source, LeftOut)>,
}

/// What the configuration and discovery say about one endpoint.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Entry {
    /// Where the endpoint was learnt from, sorted.
    pub(super) sources: Vec<Source>,
    /// The name that the certificate must cover, if it is not the cluster's usual name.
    pub(super) server_name: Option<String>,
    /// The addresses under which the Service `kubernetes` lists this apiserver, or did so recently.
    /// For this node's own apiserver, they can differ from the address that this node dials.
    pub(super) service_addresses: Vec<Endpoint>,
    /// The Service lists other addresses, trusted or not. Pods follow that list in any case.
    pub(super) is_omitted: bool,
    pub(super) tier: Tier,
    /// The apiserver's state as its own node gossips it; `None` while that node is silent.
    pub(super) status: Option<ApiserverState>,
    /// Why the apiserver is not ready, as its own node gossips it together with `status`.
    pub(super) reason: String,
    /// The figures that the same node gossips.
    pub(super) cpu: Option<Cpu>,
    /// The first address that the same node announces.
    pub(super) first_address: Option<Endpoint>,
}

impl Entry {
    pub(super) fn is_local(&self) -> bool {
        self.sources.contains(&Source::Local)
    }

    pub(super) fn is_load_balancer(&self) -> bool {
        is_load_balancer(&self.sources)
    }

    pub(super) fn is_last_resort(&self) -> bool {
        self.tier != Tier::Regular
    }

    pub(super) fn is_configured(&self) -> bool {
        self.sources.iter().any(|source| source.is_configured())
    }
}

impl EndpointInputs {
    pub(super) fn endpoint_set(&self) -> EndpointSet {
        let mut set = EndpointSet::default();
        for configured in &self.configuration.endpoints {
            if let Some(entry) = self.add(&mut set, configured.endpoint, configured.source) {
                entry.server_name = entry.server_name.take().or(configured.server_name.clone());
            }
        }

        for record in &self.records {
            for endpoint in &record.endpoints {
                if let Some(entry) = self.add(&mut set, *endpoint, Source::Gossip)
                    && entry.status.is_none()
                {
                    entry.status = record.status;
                    entry.cpu = record.cpu;
                    entry.first_address = record.endpoints.first().copied();
                    entry.reason.clone_from(&record.reason);
                }
            }
        }
        for endpoint in self
            .records
            .iter()
            .flat_map(|record| &record.member_endpoints)
        {
            self.add(&mut set, *endpoint, Source::Gossip);
        }
        for endpoint in &self.learnt {
            if !set.entries.contains_key(endpoint) {
                self.add(&mut set, *endpoint, Source::Cache);
            }
        }

        self.apply_list(&mut set);
        set
    }

    fn add<'m>(
        &self,
        set: &'m mut EndpointSet,
        endpoint: Endpoint,
        source: Source,
    ) -> Option<&'m mut Entry> {
        let EndpointSet { entries, left_out } = set;
        let is_allowed = self.configuration.allowlist.allows(endpoint.addr());
        let is_new = !entries.contains_key(&endpoint);
        let obstacle = if self.own_listeners.contains(&endpoint) {
            Some(LeftOut::OwnListener)
        } else if source.is_configured() || !is_new {
            None
        } else if self.advertised.contains(&endpoint) {
            // Skip this node's own apiserver, which is already known by its configured address.
            return None;
        } else if !is_allowed {
            Some(LeftOut::NotAllowed)
        } else if entries.len() >= MAX_ENDPOINTS && source != Source::Service {
            Some(LeftOut::TooMany)
        } else {
            None
        };
        if let Some(obstacle) = obstacle {
            left_out.entry(endpoint).or_insert((source, obstacle));
            return None;
        }
        left_out.remove(&endpoint);
        let entry = entries.entry(endpoint).or_default();
        if let Err(place) = entry.sources.binary_search(&source) {
            entry.sources.insert(place, source);
        }
        Some(entry)
    }

    fn apply_list(&self, set: &mut EndpointSet) {
        let listed = self.configuration.endpoints_of(Source::Service);
        let departed = self.configuration.endpoints_of(Source::Departed);
        let is_trusted = |address: &Endpoint| self.is_trusted(*address, &set.entries);
        let has_trusted_address = listed.iter().any(is_trusted);
        // A forged list must not displace the real apiservers, which the root service may have forgotten.
        if !listed.iter().chain(&departed).all(is_trusted) {
            for endpoint in self.baseline.addresses() {
                if !set.entries.contains_key(&endpoint) {
                    self.add(set, endpoint, Source::Cache);
                }
            }
        }

        let mut unsigned = BTreeSet::from_iter(set.entries.keys().copied());
        unsigned.retain(|address| !self.is_trusted(*address, &set.entries));
        for (endpoint, entry) in &mut set.entries {
            let mut addresses = BTreeSet::from([*endpoint]);
            if entry.is_local() {
                addresses.extend(&self.advertised);
            }
            let is_chosen =
                |source: &Source| matches!(source, Source::Static | Source::LoadBalancer);
            entry.is_omitted = !listed.is_empty()
                && listed.is_disjoint(&addresses)
                && !entry.sources.iter().any(is_chosen);
            entry.tier = if unsigned.contains(endpoint) {
                Tier::Unsigned
            } else if entry.is_omitted && has_trusted_address {
                Tier::Unlisted
            } else {
                Tier::Regular
            };
            addresses.retain(|address| listed.contains(address) || departed.contains(address));
            entry.service_addresses = Vec::from_iter(addresses);
        }
    }

    /// Whether anything but a later version of the Service's list vouches for this address.
    fn is_trusted(&self, address: Endpoint, entries: &BTreeMap<Endpoint, Entry>) -> bool {
        let is_independent =
            |source: &Source| !matches!(source, Source::Service | Source::Departed);
        let entry = entries.get(&address);
        !self.configuration.demands_signatures()
            || entry.is_some_and(|entry| entry.sources.iter().any(is_independent))
            || self.advertised.contains(&address)
            || self.learnt.contains(&address)
            || self.baseline.addresses().any(|first| first == address)
    }
}
