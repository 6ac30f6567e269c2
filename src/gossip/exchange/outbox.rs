//! Events that the engine has not received yet. A later event replaces an earlier event of the same
//! kind about the same node. So an engine that is slow for a while gets the present state, and the
//! outbox cannot grow beyond the size of the catalog.

use std::collections::{BTreeSet, VecDeque};
use std::mem::discriminant;
use std::net::{IpAddr, SocketAddr};

use super::summary::ClusterSummary;
use super::{DropReason, Event, NodeId, Record, Stats};
use crate::engine::event::MemberRecord;

#[derive(Default)]
pub(super) struct Outbox {
    events: VecDeque<Event>,
    /// The content of the last [`Event::LiveMembers`].
    live: BTreeSet<NodeId>,
}

impl Outbox {
    pub(super) fn put(&mut self, event: Event) {
        let subject = |event: &Event| match event {
            Event::Record(MemberRecord { node, .. })
            | Event::RecordExpired(node)
            | Event::NodeRemoved { node } => Some(*node),
            _ => None,
        };
        self.events.retain(|earlier| {
            (discriminant(earlier), subject(earlier)) != (discriminant(&event), subject(&event))
        });
        self.events.push_back(event);
    }

    /// Leaves out and counts the endpoints that no record may name. The engine applies
    /// `allow-cidrs`.
    pub(super) fn put_record(
        &mut self,
        record: &Record,
        own_addr: Option<SocketAddr>,
        stats: &Stats,
    ) {
        // A cluster that gossips at loopback addresses has its apiservers there too.
        let allows_loopback = own_addr.is_some_and(|addr| addr.ip().is_loopback());
        let mut endpoints = record.endpoints.clone();
        for _ in endpoints.extract_if(.., |endpoint| {
            !is_addressable(endpoint.addr(), allows_loopback)
        }) {
            stats.count_drop(DropReason::Endpoint);
        }
        let Record {
            generation,
            version,
            role,
            agent,
            apiserver,
            ..
        } = *record;
        let (node, name) = (NodeId::of(&record.name), record.name.clone());
        self.put(Event::Record(MemberRecord {
            node,
            name,
            generation,
            version,
            role,
            agent,
            apiserver,
            endpoints,
        }));
    }

    /// Puts the parts of the summary that have changed.
    pub(super) fn put_summary(&mut self, before: &ClusterSummary, summary: ClusterSummary) {
        if summary.cluster_size != before.cluster_size {
            self.put(Event::ClusterSize(summary.cluster_size));
        }
        if summary.priors != before.priors {
            self.put(Event::Priors(summary.priors));
        }
    }

    pub(super) fn put_live_members(&mut self, live: BTreeSet<NodeId>) {
        if live != self.live {
            self.live.clone_from(&live);
            self.put(Event::LiveMembers(live));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn next(&mut self) -> Option<Event> {
        self.events.pop_front()
    }
}

/// Keeps records from aiming the probes of a cluster at each node itself, or at the metadata
/// service of a cloud.
pub(super) fn is_addressable(addr: SocketAddr, allows_loopback: bool) -> bool {
    let ip = addr.ip().to_canonical();
    let is_special = match ip {
        // 0.0.0.0/8 is "this network" (RFC 1122); Linux takes its first address for the machine
        // itself.
        IpAddr::V4(v4) => v4.octets()[0] == 0 || v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unspecified() || v6.is_unicast_link_local(),
    };
    addr.port() != 0 && !is_special && !ip.is_multicast() && (allows_loopback || !ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Endpoint;
    use crate::engine::event::{AgentState, Role};

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn record(version: u64) -> Record {
        Record {
            name: "cp-1".to_owned(),
            generation: 3,
            version,
            role: Role::ControlPlane,
            agent: AgentState::Running,
            apiserver: None,
            endpoints: vec![addr("127.0.0.1:1").into(), addr("10.0.0.1:6443").into()],
            gossip: Vec::new(),
        }
    }

    #[test]
    fn a_record_may_not_name_special_addresses() {
        for refused in [
            "127.0.0.1:6443",
            "[::1]:6443",
            "[::ffff:127.0.0.1]:6443",
            "0.0.0.0:6443",
            "0.1.2.3:6443",
            "[::]:6443",
            "224.0.0.1:6443",
            "[ff02::1]:6443",
            "169.254.169.254:80",
            "[::ffff:169.254.169.254]:80",
            "[fe80::1]:6443",
            "255.255.255.255:6443",
            "10.0.0.1:0",
        ] {
            assert!(!is_addressable(addr(refused), false), "{refused}");
        }
        assert!(is_addressable(addr("10.0.0.1:6443"), false));
        assert!(is_addressable(addr("[fd00::1]:6443"), false));
        assert!(is_addressable(addr("127.0.0.1:6443"), true));
    }

    #[test]
    fn an_endpoint_that_is_not_permitted_is_left_out_and_counted() {
        let (mut outbox, stats) = (Outbox::default(), Stats::default());
        outbox.put_record(&record(4), Some(addr("10.0.0.2:7447")), &stats);
        let Some(Event::Record(member)) = outbox.next() else {
            panic!("a record")
        };
        assert_eq!(member.endpoints, [Endpoint::from(addr("10.0.0.1:6443"))]);
        assert_eq!((member.generation, member.version), (3, 4));
        assert_eq!(stats.dropped(DropReason::Endpoint), 1);
    }

    #[test]
    fn a_slow_engine_gets_the_latest_event_of_each_kind_in_order() {
        let (mut outbox, stats) = (Outbox::default(), Stats::default());
        let removal = Event::NodeRemoved {
            node: NodeId::of("cp-1"),
        };
        outbox.put_record(&record(4), None, &stats);
        outbox.put(removal.clone());
        outbox.put_record(&record(5), None, &stats);
        assert_eq!(outbox.next(), Some(removal));
        assert!(matches!(
            outbox.next(),
            Some(Event::Record(MemberRecord { version: 5, .. }))
        ));
        assert!(outbox.is_empty());
    }
}
