//! Ignores this agent's own listeners as endpoints.
//!
//! An endpoint that is the agent's own proxy would look like a very near apiserver: the proxy
//! forwards the TLS connection to a real apiserver. Each connection would return to the agent as
//! another client, in a loop that ends when another upstream is drawn or the file descriptors run
//! out. The engine therefore accepts such an endpoint from no source, and logs it once.
//!
//! The driver sends the addresses as [`Event::OwnListeners`](crate::engine::Event::OwnListeners),
//! and again when this machine gets or loses an address at which a wildcard listener answers. An
//! address that this machine has lost, such as a virtual IP that has moved to another node, can be
//! an endpoint again.

use std::collections::BTreeSet;

use crate::engine::event::Notice;
use crate::engine::{Endpoint, Engine, RemovalReason, Source};

impl Engine {
    /// Whether an endpoint that `source` names is an own listener, and must be ignored.
    pub(super) fn is_own_listener(&mut self, endpoint: Endpoint, source: Source) -> bool {
        let listeners = &mut self.own_listeners;
        let is_own = listeners.addresses.contains(&endpoint);
        if is_own && listeners.ignored.insert(endpoint, source).is_none() {
            self.log(Notice::OwnListenerIgnored { endpoint, source });
        }
        is_own
    }

    pub(crate) fn set_own_listeners(&mut self, addresses: BTreeSet<Endpoint>) {
        let has_lost_one = !self.own_listeners.addresses.is_subset(&addresses);
        self.own_listeners
            .ignored
            .retain(|endpoint, _| addresses.contains(endpoint));
        self.own_listeners.addresses = addresses;
        for endpoint in self.select(|known| self.own_listeners.addresses.contains(&known.endpoint))
        {
            let source = self.endpoints[&endpoint].sources()[0];
            self.remove(endpoint, RemovalReason::OwnListener);
            self.is_own_listener(endpoint, source);
        }
        if has_lost_one {
            self.reapply_records();
        }
    }

    /// The endpoints that are ignored because they are own listeners, each with a source that names
    /// it.
    pub(crate) fn ignored_listeners(&self) -> Vec<(Endpoint, Source)> {
        let ignored = self.own_listeners.ignored.clone().into_iter();
        ignored
            .filter(|(endpoint, source)| *source != Source::Gossip || self.cluster.names(*endpoint))
            .collect()
    }
}
