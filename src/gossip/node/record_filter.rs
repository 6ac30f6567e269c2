//! Decides which addresses a record may name, and converts records for the engine.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use crate::engine::endpoint::{Endpoint, NodeId};
use crate::engine::event::MemberRecord;
use crate::gossip::stats::{DropReason, Stats};
use crate::gossip::wire::Record;

/// Keeps records from aiming the probes of a cluster at a third party.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct RecordFilter {
    /// This node gossips at a loopback address, so others may do that, too.
    pub(super) loopback: bool,
    /// Endpoints have to be in one of these networks; empty: in any.
    pub(super) allow: Vec<IpNet>,
}

impl RecordFilter {
    fn permits(&self, endpoint: Endpoint) -> bool {
        let ip = endpoint.addr().ip();
        is_addressable(endpoint.addr(), self.loopback)
            && (self.allow.is_empty() || self.allow.iter().any(|net| net.contains(&ip)))
    }

    /// The record for the engine. Endpoints that it may not name are left out and counted.
    pub(super) fn member_record(&self, record: &Record, stats: &Stats) -> MemberRecord {
        let mut endpoints = Vec::with_capacity(record.endpoints.len());
        for endpoint in &record.endpoints {
            if !self.permits(*endpoint) {
                stats.count_drop(DropReason::Endpoint);
            } else if !endpoints.contains(endpoint) {
                endpoints.push(*endpoint);
            }
        }
        MemberRecord {
            node: NodeId::of(&record.name),
            name: record.name.clone(),
            generation: record.generation,
            version: record.version,
            role: record.role,
            agent: record.agent,
            apiserver: record.apiserver,
            endpoints,
        }
    }
}

fn is_addressable(addr: SocketAddr, loopback: bool) -> bool {
    let ip = addr.ip().to_canonical();
    let is_special = match ip {
        // 0.0.0.0/8 is "this network" (RFC 1122); Linux takes its first address for the machine itself.
        IpAddr::V4(v4) => v4.octets()[0] == 0 || v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unspecified() || v6.is_unicast_link_local(),
    };
    addr.port() != 0 && !is_special && !ip.is_multicast() && (loopback || !ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::event::{AgentState, Role};

    fn endpoint(text: &str) -> Endpoint {
        Endpoint::from(text.parse::<SocketAddr>().unwrap())
    }

    #[test]
    fn a_record_may_not_name_special_addresses() {
        let filter = RecordFilter::default();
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
            assert!(!filter.permits(endpoint(refused)), "{refused}");
        }
        assert!(filter.permits(endpoint("10.0.0.1:6443")));
        assert!(filter.permits(endpoint("[fd00::1]:6443")));
        let loopback = RecordFilter { loopback: true, allow: Vec::new() };
        assert!(loopback.permits(endpoint("127.0.0.1:6443")));
        let allow = RecordFilter { loopback: false, allow: vec!["10.0.0.0/8".parse().unwrap()] };
        assert!(allow.permits(endpoint("10.9.9.9:6443")));
        assert!(!allow.permits(endpoint("203.0.113.1:6443")));
    }

    #[test]
    fn an_endpoint_that_is_not_permitted_is_left_out_and_counted() {
        let record = Record {
            name: "cp-1".to_owned(),
            generation: 3,
            version: 4,
            role: Role::ControlPlane,
            agent: AgentState::Running,
            apiserver: None,
            endpoints: vec![endpoint("127.0.0.1:1"), endpoint("10.0.0.1:6443"), endpoint("10.0.0.1:6443")],
            gossip: Vec::new(),
        };
        let stats = Stats::default();
        let member = RecordFilter::default().member_record(&record, &stats);
        assert_eq!(member.endpoints, [endpoint("10.0.0.1:6443")]);
        assert_eq!((member.generation, member.version), (3, 4));
        assert_eq!(stats.dropped(DropReason::Endpoint), 1);
    }
}
