//! Decides whether a redirected connection is meant for this cluster.
//!
//! The kernel redirects by address and port, but a load balancer can serve several clusters there,
//! and a monitoring tool may dial one apiserver on purpose. The proxy forwards such *passthrough*
//! connections to their original destination. In doubt it chooses passthrough, which only loses
//! failover, whereas the wrong server would break the client.

use std::collections::BTreeSet;

use crate::engine::Routing;
use crate::engine::endpoint::{Endpoint, HealthState, Source};

/// A client that offers this ALPN protocol is forwarded to its original destination. `doctor` and
/// `enable` use it to test a specific server in spite of the redirect.
pub(crate) const DIRECT_PROTOCOL: &[u8] = b"prismesh-direct";

/// Which server a client wants, judging by its TLS ClientHello.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Addressee {
    /// A ClientHello with this server name, in lower case and without a final dot.
    Named(String),
    /// A ClientHello without a server name, as clients of an IP address send (RFC 6066, section 3).
    Unnamed,
    /// The client must reach the exact address that it dialled, not an apiserver of our choice. It
    /// sent no readable ClientHello, or offered [`DIRECT_PROTOCOL`] by ALPN.
    #[default]
    Destination,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Cluster,
    Passthrough,
}

/// The host whose traffic is redirected to the agent, from the setting `redirect`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Redirected {
    /// The host name in lower case; [`None`] if `redirect` is set to an IP address.
    pub(crate) name: Option<String>,
    /// The host's addresses; empty until its name has been resolved.
    pub(crate) addresses: BTreeSet<Endpoint>,
    /// All apiservers in the configuration, including those that get no new connections. A client
    /// that dials one of these without SNI is forwarded to exactly that apiserver.
    pub(crate) apiservers: BTreeSet<Endpoint>,
}

impl Redirected {
    /// Whether the proxy should wait before it calls [`Redirected::owner`], because the load
    /// balancer's name is not resolved yet or no apiserver answers yet. Always false if the client
    /// has asked for the cluster by name.
    pub(crate) fn lacks_facts(&self, addressee: &Addressee, routing: &Routing) -> bool {
        !self.is_named_by(addressee)
            && (self.addresses.is_empty() || !routing.has_answering_apiserver())
    }

    /// Decides whether a connection may go to any apiserver of this cluster, or must go to
    /// `destination`, the address that its client dialled. `names_of` returns the names in the
    /// certificate that an endpoint last presented.
    pub(crate) fn owner(
        &self,
        destination: Endpoint,
        addressee: &Addressee,
        routing: &Routing,
        names_of: impl Fn(Endpoint) -> BTreeSet<String>,
    ) -> Owner {
        // The client wants this cluster if it asks for the cluster's host, or if it dialled the
        // agent's listener instead of a redirected address.
        if self.is_named_by(addressee) || !self.addresses.contains(&destination) {
            return Owner::Cluster;
        }
        let upstreams = &routing.upstreams;
        let dialled = upstreams
            .iter()
            .find(|upstream| upstream.endpoint == destination);
        let is_passthrough = match addressee {
            Addressee::Destination => true,
            // Ordinary clients send the cluster's name as SNI. A client that dials an apiserver's
            // IP address without SNI wants that specific apiserver.
            Addressee::Unnamed => {
                self.apiservers.contains(&destination)
                    || dialled.is_some_and(|upstream| upstream.sources != [Source::LoadBalancer])
            }
            Addressee::Named(name) => {
                // The proxy may send the connection to any apiserver, so every apiserver's
                // certificate must cover the name that the client asked for (SNI).
                let worst = upstreams
                    .iter()
                    .filter(|upstream| !upstream.is_load_balancer())
                    .map(|upstream| names_of(upstream.endpoint))
                    .filter(|names| !names.is_empty())
                    .map(|names| Coverage::of(name, &names))
                    .min();
                match worst {
                    Some(Coverage::Exact) => false,
                    // A certificate covers the name only by a wildcard, so the name may belong to
                    // another cluster. Forward the client to the address that it dialled, unless
                    // that address is down.
                    Some(Coverage::Wildcard) => {
                        dialled.is_none_or(|upstream| upstream.state != HealthState::Down)
                    }
                    Some(Coverage::Missing) | None => true,
                }
            }
        };
        if is_passthrough {
            Owner::Passthrough
        } else {
            Owner::Cluster
        }
    }

    /// Whether the client's SNI is the host in the setting `redirect`. Clients send no SNI for an
    /// IP address, so if that host is an IP address, a ClientHello without SNI matches.
    fn is_named_by(&self, addressee: &Addressee) -> bool {
        match (addressee, &self.name) {
            (Addressee::Named(name), Some(own)) => name == own.trim_end_matches('.'),
            (Addressee::Unnamed, None) => true,
            _ => false,
        }
    }
}

/// How well a certificate matches a hostname. The variants are ordered from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Coverage {
    Missing,
    Wildcard,
    Exact,
}

impl Coverage {
    fn of(name: &str, certificate: &BTreeSet<String>) -> Coverage {
        let mut coverage = Coverage::Missing;
        for entry in certificate {
            if entry.eq_ignore_ascii_case(name) {
                return Coverage::Exact;
            }
            // A wildcard stands for exactly one label (RFC 9525, section 6.3).
            if let Some(domain) = entry.strip_prefix("*.")
                && let Some((_, parent)) = name.split_once('.')
                && domain.eq_ignore_ascii_case(parent)
            {
                coverage = Coverage::Wildcard;
            }
        }
        coverage
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use super::Addressee::{Destination, Unnamed};
    use super::Owner::{Cluster, Passthrough};
    use super::*;
    use crate::engine::Upstream;

    fn at(host: u8) -> Endpoint {
        SocketAddr::from(([10, 0, 0, host], 6443)).into()
    }

    fn named(name: &str) -> Addressee {
        Addressee::Named(name.to_owned())
    }

    /// The redirected addresses for these tests. Host 4 is a configured apiserver that is missing
    /// from `routing()`. Host 9 is left out, as an address that is not redirected.
    fn redirected(name: Option<&str>) -> Redirected {
        Redirected {
            name: name.map(str::to_owned),
            addresses: [1, 2, 3, 4, 10, 11].map(at).into(),
            apiservers: [at(4)].into(),
        }
    }

    fn routing() -> Routing {
        let upstreams = [
            (1, Source::Gossip, HealthState::Ready),
            (2, Source::Gossip, HealthState::Ready),
            (3, Source::Cache, HealthState::Down),
            (10, Source::LoadBalancer, HealthState::Ready),
            (11, Source::LoadBalancer, HealthState::Down),
        ];
        let upstreams = upstreams.map(|(host, source, state)| Upstream {
            endpoint: at(host),
            state,
            is_answering: state == HealthState::Ready,
            is_available: true,
            has_late_pings: false,
            group: 0,
            rtt: None,
            attempt_delay: Duration::ZERO,
            dial_timeout: Duration::ZERO,
            first_byte_timeout: Duration::ZERO,
            sources: vec![source],
        });
        Routing {
            holds_resets: false,
            upstreams: upstreams.into(),
        }
    }

    fn names_of(endpoint: Endpoint) -> BTreeSet<String> {
        if endpoint == at(3) {
            return BTreeSet::new();
        }
        let own = if endpoint == at(1) { "cp-1" } else { "cp-2" };
        [own, "Alias", "*.example"].map(str::to_owned).into()
    }

    #[test]
    fn the_name_and_the_destination_decide_the_owner() {
        let api = Some("api.example.");
        for (name, host, addressee, expected) in [
            (api, 10, named("api.example"), Cluster),
            (api, 3, named("api.example"), Cluster),
            (api, 10, named("alias"), Cluster),
            (api, 10, named("other"), Passthrough),
            (api, 11, named("other"), Passthrough),
            (api, 9, named("other"), Cluster),
            (api, 1, named("cp-1"), Passthrough),
            (api, 10, named("other.example"), Passthrough),
            (api, 11, named("other.example"), Cluster),
            (api, 11, named("two.labels.example"), Passthrough),
            (api, 11, named("example"), Passthrough),
            (api, 10, Unnamed, Cluster),
            (api, 1, Unnamed, Passthrough),
            (api, 3, Unnamed, Passthrough),
            (api, 4, Unnamed, Passthrough),
            (None, 3, Unnamed, Cluster),
            (None, 10, named("other"), Passthrough),
            (None, 10, Destination, Passthrough),
            (None, 9, Destination, Cluster),
        ] {
            let owner = redirected(name).owner(at(host), &addressee, &routing(), names_of);
            assert_eq!(owner, expected, "{name:?}, {host}, {addressee:?}");
        }
    }

    #[test]
    fn only_the_own_name_needs_no_certificate() {
        let (redirected, empty) = (redirected(Some("api")), Routing::default());
        for (name, expected) in [("api", Cluster), ("alias", Passthrough)] {
            let name = named(name);
            assert_eq!(redirected.owner(at(10), &name, &empty, names_of), expected);
            assert_eq!(
                redirected.lacks_facts(&name, &empty),
                expected == Passthrough
            );
            assert!(!redirected.lacks_facts(&name, &routing()));
        }
    }
}
