//! Ignores this agent's own listeners as endpoints.
//!
//! An endpoint that is the agent's own proxy would look like a very near apiserver: the proxy forwards the TLS connection to a real one.
//! Each connection to it would return to the agent as another client, in a loop that ends when another upstream is drawn or the file
//! descriptors run out. The engine therefore accepts such an endpoint from no source, and reports it once.
//!
//! The driver sends the addresses as [`Event::OwnListeners`](crate::engine::Event::OwnListeners), and again when this machine gets or
//! loses an address at which a wildcard listener answers. An address that this machine has lost, such as a virtual IP that has moved to
//! another node, can be an endpoint again.

use std::collections::{BTreeMap, BTreeSet};

use crate::engine::Engine;
use crate::engine::endpoint::{Endpoint, Source};
use crate::engine::event::{Effect, Notice};

#[derive(Debug, Default)]
pub(crate) struct OwnListeners {
    addresses: BTreeSet<Endpoint>,
    /// Own listeners that were named as endpoints, with the source that named each of them last.
    ignored: BTreeMap<Endpoint, Source>,
}

impl Engine {
    /// Whether an endpoint that `source` names is an own listener, and must be ignored.
    pub(super) fn is_own_listener(&mut self, endpoint: Endpoint, source: Source, effects: &mut Vec<Effect>) -> bool {
        let listeners = &mut self.own_listeners;
        let is_own = listeners.addresses.contains(&endpoint);
        if is_own && listeners.ignored.insert(endpoint, source).is_none() {
            effects.push(Effect::Notice(Notice::OwnListenerIgnored { endpoint, source }));
        }
        is_own
    }

    /// The configuration now names only these endpoints. Drops the other ignored listeners that it named before.
    pub(super) fn retain_configured_listeners(&mut self, named: &BTreeSet<Endpoint>) {
        self.own_listeners.ignored.retain(|endpoint, source| !source.is_configured() || named.contains(endpoint));
    }

    pub(crate) fn set_own_listeners(&mut self, addresses: BTreeSet<Endpoint>, effects: &mut Vec<Effect>) {
        let previous = std::mem::replace(&mut self.own_listeners.addresses, addresses);
        let addresses = &self.own_listeners.addresses;
        self.own_listeners.ignored.retain(|endpoint, _| addresses.contains(endpoint));
        let has_lost_one = previous.iter().any(|endpoint| !addresses.contains(endpoint));
        let known: Vec<(Endpoint, Source)> = self
            .endpoints
            .values()
            .filter(|known| addresses.contains(&known.endpoint))
            .filter_map(|known| Some((known.endpoint, *known.sources().first()?)))
            .collect();
        for (endpoint, source) in known {
            self.remove(endpoint, "it is this agent's own listener", effects);
            self.is_own_listener(endpoint, source, effects);
        }
        if has_lost_one {
            self.reapply_records(effects);
        }
    }

    /// The endpoints that are ignored because they are own listeners, each with a source that names it.
    pub fn ignored_listeners(&self) -> Vec<(Endpoint, Source)> {
        let is_named = |endpoint: Endpoint, source: Source| source != Source::Gossip || self.cluster.names(endpoint);
        let ignored = self.own_listeners.ignored.iter().map(|(endpoint, source)| (*endpoint, *source));
        ignored.filter(|(endpoint, source)| is_named(*endpoint, *source)).collect()
    }
}
