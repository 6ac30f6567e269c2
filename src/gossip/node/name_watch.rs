//! Detects another machine with this node's name, and tells it from a former generation of this node.
//!
//! chitchat shows both as another generation of this node's name. The heartbeat of a former generation stands still, and then
//! this node has to start a higher generation, if it is not higher already. The heartbeat of another machine keeps advancing.
//! That is for an administrator to end: two machines that start ever higher generations would not end it.
//!
//! What other nodes know of a former generation can arrive bit by bit, when nodes return that had heard more of it. So a few
//! advances do not count, and none does at this node's own address, where no other machine can be.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::gossip::exchange::CoreMember;

/// The heartbeat of another machine advances so often without standing still in between.
const ADVANCES: u32 = 3;
/// Minimum time between two advances. Several within this time count as one.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(2);
/// A live node makes several heartbeats a second. Old messages bring one or two.
const MIN_ADVANCE: u64 = 4;
/// After this time a heartbeat that stood still belongs to a former generation.
const STILL_TIME: Duration = Duration::from_secs(5);
/// A name conflict is over when there has been no sign of the other machine for this time.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameFinding {
    /// This node has to start a generation above this one, which is its own former one.
    RestartAbove(u64),
    /// The machine at this address has this node's name.
    Conflict(SocketAddr),
    ConflictOver,
}

/// See the module.
#[derive(Default)]
pub(super) struct NameWatch {
    heartbeats: BTreeMap<(u64, SocketAddr), HeartbeatWatch>,
    /// Where chitchat shows another machine with this name, and when it was last noticed.
    machine: Option<(SocketAddr, Instant)>,
    /// The same as a Report or an Update says it. Any worker can claim a name, so this changes nothing but what is reported.
    claim: Option<(SocketAddr, Instant)>,
}

struct HeartbeatWatch {
    /// When the heartbeat last advanced, or was first seen.
    since: Instant,
    heartbeat: u64,
    /// Advances since it last stood still.
    advances: u32,
}

enum Heartbeat {
    Advancing,
    Still,
    Unknown,
}

impl HeartbeatWatch {
    fn check(&mut self, now: Instant, heartbeat: u64) -> Heartbeat {
        let age = now - self.since;
        if age >= ADVANCE_INTERVAL && heartbeat >= self.heartbeat + MIN_ADVANCE {
            *self = HeartbeatWatch { since: now, heartbeat, advances: self.advances + 1 };
        } else if age >= STILL_TIME {
            self.advances = 0;
            return Heartbeat::Still;
        }
        if self.advances >= ADVANCES { Heartbeat::Advancing } else { Heartbeat::Unknown }
    }
}

impl NameWatch {
    /// Where chitchat shows another machine with this name.
    pub(super) fn machine(&self) -> Option<SocketAddr> {
        self.machine.map(|(addr, _)| addr)
    }

    /// A Report or an Update claims this node's name at this address. Returns whether that is news.
    pub(super) fn notice(&mut self, now: Instant, addr: SocketAddr) -> bool {
        self.claim.replace((addr, now)).is_none() && self.machine.is_none()
    }

    /// Checks all other generations of this node's name, as chitchat shows them. `generation` and `addr` are this node's own.
    pub(super) fn check(
        &mut self,
        now: Instant,
        generation: u64,
        addr: SocketAddr,
        namesakes: &[CoreMember],
    ) -> Option<NameFinding> {
        self.heartbeats.retain(|key, _| namesakes.iter().any(|other| (other.generation, other.addr) == *key));
        let mut former = None;
        for other in namesakes {
            let watch = self.heartbeats.entry((other.generation, other.addr));
            let watch = watch.or_insert(HeartbeatWatch { since: now, heartbeat: other.heartbeat, advances: 0 });
            match watch.check(now, other.heartbeat) {
                Heartbeat::Unknown => {}
                Heartbeat::Advancing if other.addr != addr => {
                    if self.machine.replace((other.addr, now)).is_none_or(|(known, _)| known != other.addr) {
                        return Some(NameFinding::Conflict(other.addr));
                    }
                }
                _ => former = former.max(Some(other.generation).filter(|other| *other > generation)),
            }
        }
        let expire =
            |sign: &mut Option<(SocketAddr, Instant)>| sign.take_if(|(_, noticed)| now >= *noticed + CONFLICT_TIMEOUT).is_some();
        let has_expired = expire(&mut self.machine) | expire(&mut self.claim);
        if has_expired && self.machine.is_none() && self.claim.is_none() {
            return Some(NameFinding::ConflictOver);
        }
        former.filter(|_| self.machine.is_none()).map(NameFinding::RestartAbove)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATION: u64 = 50;

    const fn addr(host: u8) -> SocketAddr {
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, host)), 7447)
    }

    /// Looks twice a second at one namesake whose heartbeat is what `heartbeat` makes of the half seconds. What was found, and
    /// when.
    fn watched(namesake: &CoreMember, halves: u32, heartbeat: impl Fn(u64) -> u64) -> Vec<(u32, NameFinding)> {
        let (mut names, began) = (NameWatch::default(), Instant::now());
        let mut check = |half: u32| {
            let other = CoreMember { heartbeat: heartbeat(half.into()), ..namesake.clone() };
            Some((half, names.check(began + half * Duration::from_millis(500), GENERATION, addr(1), &[other])?))
        };
        (0..halves).filter_map(&mut check).collect()
    }

    fn other(generation: u64, host: u8) -> CoreMember {
        let (addr, observations) = (addr(host), Vec::new());
        CoreMember { generation, addr, live: true, heartbeat: 0, heard: None, observations, info: None }
    }

    #[test]
    fn a_heartbeat_that_keeps_advancing_is_another_machine() {
        for generation in [40, 60] {
            let found = watched(&other(generation, 2), 60, |half| 100 + 2 * half);
            assert!(matches!(found[..], [(4..=16, NameFinding::Conflict(theirs))] if theirs == addr(2)), "{found:?}");
        }
    }

    #[test]
    fn late_heartbeats_after_a_partition_are_no_other_machine() {
        let found = watched(&other(40, 2), 200, |half| if half < 20 { 100 } else { 400 });
        assert_eq!(found, []);
    }

    #[test]
    fn several_healed_partitions_are_no_other_machine() {
        let found = watched(&other(40, 2), 200, |half| 100 + 50 * (half / 30));
        assert_eq!(found, []);
    }

    #[test]
    fn no_other_machine_is_at_this_nodes_own_address() {
        assert_eq!(watched(&other(40, 1), 60, |half| 100 + 2 * half), []);
        let found = watched(&other(60, 1), 60, |half| 100 + 2 * half);
        assert!(found.iter().all(|(_, found)| *found == NameFinding::RestartAbove(60)) && !found.is_empty());
    }

    #[test]
    fn a_claimed_name_keeps_no_node_from_starting_above_its_former_generation() {
        let (mut names, began) = (NameWatch::default(), Instant::now());
        let mut found = Vec::new();
        for half in 0..11 {
            let now = began + half * Duration::from_millis(500);
            names.notice(now, addr(9));
            found.extend(names.check(now, GENERATION, addr(1), &[other(60, 2)]));
        }
        assert_eq!(found, [NameFinding::RestartAbove(60)]);
    }

    #[test]
    fn a_higher_generation_that_stands_still_is_a_former_one() {
        assert_eq!(watched(&other(60, 2), 11, |_| 100), [(10, NameFinding::RestartAbove(60))]);
    }
}
