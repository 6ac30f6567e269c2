//! What happens in a trial. It is drawn from a seed and the trial's number, so that a single trial
//! can be repeated.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use serde::Serialize;

use lab::fault::{Fault, Target};
use lab::network::Direction;

use super::node_faults::{Blocked, NodeFault};

pub(crate) const APISERVERS: usize = 3;
/// When faults start, in milliseconds after the start of the trial.
const FAULT_START_MS: RangeInclusive<u64> = 1_000..=14_000;
const FAULTS_PER_TRIAL: RangeInclusive<usize> = 2..=6;
const NODE_FAULTS_PER_TRIAL: RangeInclusive<usize> = 0..=3;
/// How many pairs of clients a trial has for each [`ClientKind`].
const PAIRS_PER_KIND: usize = 2;
/// One pair in this many starts during the faults, not before.
const LATE_PAIR_RATIO: u32 = 4;
/// One trial in this many has clients that pause for longer than a kernel remembers a closed
/// connection.
const LONG_PAUSE_RATIO: u32 = 8;
const LONG_PAUSE: Duration = Duration::from_secs(95);
/// One trial in this many has a gap: the node reaches no apiserver for a time in this range.
const GAP_RATIO: u32 = 4;
const GAP_MS: RangeInclusive<u64> = 3_000..=30_000;
/// Attempts to draw a fault that is compatible with those that were drawn before.
const FAULT_ATTEMPTS: usize = 20;
/// The time that both clients of a pair need to connect and send their first request.
const FIRST_REQUEST_TIME: Duration = Duration::from_millis(300);

/// The apiservers of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ApiserverKind {
    /// The lab's own apiservers.
    Lab,
    /// Real Kubernetes API servers.
    Kubernetes,
}

/// What both clients of a pair do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ClientKind {
    /// A watch without events.
    QuietWatch,
    /// A watch with five events per second.
    EventWatch,
    /// A request whose response takes long.
    LongRequest,
    /// A large request body.
    Upload,
    /// A large response, read slowly through a small receive window.
    SlowList,
    /// Bytes in both directions, as for `kubectl exec`.
    Exec,
    /// Short requests, one after another, on one connection.
    ShortRequests,
    /// Pings on an HTTP/2 connection. Only this kind may be reset for lost etcd.
    Http2Pings,
    /// The apiserver answers and closes the connection. The client pauses, and then reads slowly.
    ClosedAnswer,
    /// As `ClosedAnswer`, but the client keeps sending bytes until it has read the answer.
    PingedAnswer,
    /// The apiserver resets the connection when its answer is acknowledged.
    ResetAnswer,
}

impl ClientKind {
    const ALL: [ClientKind; 11] = [
        ClientKind::QuietWatch,
        ClientKind::EventWatch,
        ClientKind::LongRequest,
        ClientKind::Upload,
        ClientKind::SlowList,
        ClientKind::Exec,
        ClientKind::ShortRequests,
        ClientKind::Http2Pings,
        ClientKind::ClosedAnswer,
        ClientKind::PingedAnswer,
        ClientKind::ResetAnswer,
    ];

    /// Whether the apiserver ends the connection before the client has read the answer.
    pub(crate) fn is_last_answer(self) -> bool {
        matches!(
            self,
            ClientKind::ClosedAnswer | ClientKind::PingedAnswer | ClientKind::ResetAnswer
        )
    }

    fn supported_by(apiservers: ApiserverKind) -> impl Iterator<Item = ClientKind> {
        // The API servers that Kubernetes publishes as a library have no pods, and cannot be told
        // how to end a connection.
        ClientKind::ALL.into_iter().filter(move |kind| {
            apiservers == ApiserverKind::Lab
                || (*kind != ClientKind::Exec && !kind.is_last_answer())
        })
    }
}

/// Two clients that perform the same exchange: one through prismesh, and one directly with an
/// apiserver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pair {
    pub(crate) kind: ClientKind,
    /// When both clients connect, after the start of the trial.
    pub(crate) start: Duration,
    /// How long their exchange takes without faults.
    pub(crate) duration: Duration,
}

/// A fault of one or more apiservers, or of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    pub(crate) kind: Fault,
    pub(crate) targets: Vec<Target>,
    /// Time after the start of the trial.
    pub(crate) start: Duration,
    pub(crate) duration: Duration,
}

impl PlannedFault {
    /// Maps faults that exclude each other to the same value. Two faults with the same value must
    /// not overlap on one target.
    fn group(&self) -> Fault {
        match self.kind {
            Fault::Killed | Fault::Terminated | Fault::EtcdLost => Fault::Suspended,
            Fault::SlowReadyz(_) => Fault::SlowReadyz(Duration::ZERO),
            Fault::SlowResponses(_) => Fault::SlowResponses(Duration::ZERO),
            other => other,
        }
    }

    pub(crate) fn drops_packets(&self) -> bool {
        matches!(self.kind, Fault::PacketLoss(_) | Fault::Unreachable)
    }
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.targets
            .iter()
            .try_for_each(|target| write!(f, "{target} "))?;
        write!(
            f,
            "{:?} {:.2?} to {:.2?}",
            self.kind,
            self.start,
            self.start + self.duration
        )
    }
}

/// The clients and faults of a trial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trial {
    /// The first trial has the number 0.
    pub(crate) number: u64,
    pub(crate) apiservers: ApiserverKind,
    pub(crate) pairs: Vec<Pair>,
    /// In the order of their start.
    pub(crate) faults: Vec<PlannedFault>,
    /// The faults of the clients' node, each with its start time, earliest first.
    pub(crate) node_faults: Vec<(Duration, NodeFault)>,
}

impl Trial {
    /// The trial of this seed and number. On the same machine it is always the same one.
    pub(crate) fn draw(seed: u64, number: u64, has_kubernetes: bool) -> Trial {
        // Multiply the seed first. With a plain sum, trial 1 of seed 5 would equal trial 0 of seed
        // 6.
        let mut random = StdRng::seed_from_u64(
            seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .wrapping_add(number),
        );
        // Draw this value even on a machine without real API servers. Skipping it would shift all
        // later random values, so that the same seed would give other trials there.
        let real = random.random_ratio(1, 3);
        let apiservers = if real && has_kubernetes {
            ApiserverKind::Kubernetes
        } else {
            ApiserverKind::Lab
        };
        let mut trial = Trial {
            number,
            apiservers,
            pairs: draw_pairs(&mut random, apiservers),
            faults: Vec::new(),
            node_faults: Vec::new(),
        };
        let gap = PlannedFault {
            kind: Fault::Unreachable,
            targets: (0..APISERVERS).map(Target::Apiserver).collect(),
            start: millis(&mut random, FAULT_START_MS),
            duration: millis(&mut random, GAP_MS),
        };
        if random.random_ratio(1, GAP_RATIO) && trial.allows(&gap) {
            trial.faults.push(gap);
        }
        for _ in 0..random.random_range(FAULTS_PER_TRIAL) {
            let mut attempts = (0..FAULT_ATTEMPTS).map(|_| draw_fault(&mut random, apiservers));
            let fault = attempts.find(|fault| trial.allows(fault));
            trial.faults.extend(fault);
        }
        trial.faults.sort_by_key(|fault| fault.start);
        for _ in 0..random.random_range(NODE_FAULTS_PER_TRIAL) {
            let start = millis(&mut random, FAULT_START_MS);
            trial
                .node_faults
                .push((start, draw_node_fault(&mut random)));
        }
        trial.node_faults.sort_by_key(|(start, _)| *start);
        trial.avoid_ties();
        trial
    }

    /// Starts a pair earlier if it would connect just before an apiserver shuts down. That
    /// apiserver closes the connections whose first request it has not read yet, so chance would
    /// decide which of the two clients survives.
    fn avoid_ties(&mut self) {
        let shutdowns = self.faults.iter().rev();
        for fault in shutdowns.filter(|fault| fault.kind == Fault::Terminated) {
            let tie = fault.start.saturating_sub(FIRST_REQUEST_TIME)..=fault.start;
            for pair in &mut self.pairs {
                if tie.contains(&pair.start) {
                    pair.start = *tie.start();
                }
            }
        }
    }

    fn allows(&self, new: &PlannedFault) -> bool {
        let conflicts = |old: &PlannedFault| {
            let same = old.group() == new.group()
                && old
                    .targets
                    .iter()
                    .any(|target| new.targets.contains(target));
            same && old.start <= new.start + new.duration && new.start <= old.start + old.duration
        };
        !self.faults.iter().any(conflicts)
    }

    /// The end of the last fault.
    pub(crate) fn faults_end(&self) -> Duration {
        self.faults
            .iter()
            .map(|fault| fault.start + fault.duration)
            .chain(self.node_faults.iter().map(|(start, _)| *start))
            .max()
            .unwrap_or_default()
    }
}

fn draw_pairs(random: &mut StdRng, apiservers: ApiserverKind) -> Vec<Pair> {
    let mut pairs = Vec::new();
    let has_long_pauses = random.random_ratio(1, LONG_PAUSE_RATIO);
    for kind in ClientKind::supported_by(apiservers) {
        for _ in 0..PAIRS_PER_KIND {
            let late = random.random_ratio(1, LATE_PAIR_RATIO) || kind == ClientKind::Upload;
            let start = if late {
                millis(random, FAULT_START_MS)
            } else {
                millis(random, 0..=500)
            };
            let duration = match kind {
                ClientKind::LongRequest => Duration::from_secs(20),
                // As fast as possible, or evenly over 8 s.
                ClientKind::Upload => *[Duration::ZERO, Duration::from_secs(8)]
                    .choose(random)
                    .unwrap_or(&Duration::ZERO),
                _ if kind.is_last_answer() && has_long_pauses => LONG_PAUSE,
                _ => millis(random, 12_000..=20_000),
            };
            pairs.push(Pair {
                kind,
                start,
                duration,
            });
        }
    }
    pairs
}

fn draw_fault(random: &mut StdRng, servers: ApiserverKind) -> PlannedFault {
    let is_lab = servers == ApiserverKind::Lab;
    let number = random.random_range(0..if is_lab { 12 } else { 9 });
    let hits_etcd = !is_lab && number > 6;
    let kind = match number {
        _ if hits_etcd => Fault::Suspended,
        0 | 1 => Fault::Suspended,
        2 => Fault::Killed,
        3 => Fault::PacketLoss(Direction::To),
        4 => Fault::PacketLoss(Direction::From),
        5 => Fault::Unreachable,
        6 if !is_lab => Fault::Terminated,
        6 => Fault::SlowReadyz(millis(random, 500..=60_000)),
        7 => Fault::SlowResponses(millis(random, 100..=5_000)),
        8 => Fault::PortClosed,
        9 => Fault::NotReading,
        _ => Fault::EtcdLost,
    };
    let duration = match kind {
        Fault::Suspended if !hits_etcd => mostly_short(random, 200..=2_900, 3_100..=12_000),
        Fault::PacketLoss(_) | Fault::Unreachable => {
            mostly_short(random, 200..=3_000, 3_000..=12_000)
        }
        Fault::Killed => millis(random, 100..=6_000),
        Fault::EtcdLost => millis(random, 500..=12_000),
        Fault::NotReading | Fault::Suspended => millis(random, 1_000..=20_000),
        Fault::SlowReadyz(_) | Fault::SlowResponses(_) | Fault::PortClosed | Fault::Terminated => {
            millis(random, 2_000..=15_000)
        }
    };
    let hits_all =
        matches!(kind, Fault::SlowReadyz(_) | Fault::EtcdLost) && random.random_ratio(1, 3);
    let count = if random.random_ratio(1, 4) { 2 } else { 1 };
    let mut targets: Vec<Target> = if hits_etcd {
        vec![Target::Etcd(0)]
    } else {
        (0..APISERVERS).map(Target::Apiserver).collect()
    };
    if !hits_all && !hits_etcd {
        targets = targets.sample(random, count).copied().collect();
    }
    PlannedFault {
        kind,
        targets,
        start: millis(random, FAULT_START_MS),
        duration,
    }
}

fn draw_node_fault(random: &mut StdRng) -> NodeFault {
    // Half of the firewall rules are never removed. Removing a rule lets a stuck client continue,
    // which would hide that it hung.
    let mut duration = None;
    if random.random() {
        duration = Some(mostly_short(random, 200..=3_000, 3_000..=12_000));
    }
    match random.random_range(0..12) {
        0 => NodeFault::RulesetFlushed,
        1 => NodeFault::RulesetReloaded,
        2 | 3 => NodeFault::ConntrackFlushed,
        4 => NodeFault::Firewall(Blocked::NewConnections, duration),
        5 => NodeFault::Firewall(Blocked::AgentPort, duration),
        6 => NodeFault::Firewall(Blocked::Loopback, duration),
        // Stall for at most 4 s, because systemd's watchdog would kill an agent that stalls much
        // longer.
        7 | 8 => NodeFault::AgentStalled(millis(random, 500..=4_000)),
        9 => NodeFault::AgentKilled,
        _ => NodeFault::AgentRestarted,
    }
}

/// Draws a duration, from `short` in 7 of 10 cases. Short faults test more, because after a long
/// fault prismesh is allowed to reset connections.
fn mostly_short(
    random: &mut StdRng,
    short: RangeInclusive<u64>,
    long: RangeInclusive<u64>,
) -> Duration {
    if random.random_ratio(7, 10) {
        millis(random, short)
    } else {
        millis(random, long)
    }
}

fn millis(random: &mut impl Rng, range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_trial_of_a_seed_is_not_the_first_of_the_next_seed() {
        assert_ne!(Trial::draw(7, 1, true), Trial::draw(8, 0, true));
    }

    #[test]
    fn every_kind_of_client_and_fault_is_drawn() {
        let trials: Vec<Trial> = (0..200)
            .map(|number| Trial::draw(1, number, true))
            .collect();
        for kind in ClientKind::ALL {
            assert!(
                trials
                    .iter()
                    .any(|trial| trial.pairs.iter().any(|pair| pair.kind == kind)),
                "{kind:?}"
            );
        }
        let groups: std::collections::HashSet<_> = trials
            .iter()
            .flat_map(|trial| &trial.faults)
            .map(|fault| (fault.group(), fault.targets == [Target::Etcd(0)]))
            .collect();
        assert_eq!(groups.len(), 9, "{groups:?}");
        let node_faults = trials.iter().flat_map(|trial| &trial.node_faults);
        let kinds: std::collections::HashSet<_> = node_faults
            .map(|(_, fault)| std::mem::discriminant(fault))
            .collect();
        assert_eq!(kinds.len(), 7);
        let is_gap =
            |fault: &PlannedFault| fault.drops_packets() && fault.targets.len() == APISERVERS;
        assert!(trials.iter().flat_map(|trial| &trial.faults).any(is_gap));
        assert!(
            trials
                .iter()
                .any(|trial| trial.apiservers == ApiserverKind::Kubernetes)
        );
    }

    #[test]
    fn real_apiservers_are_drawn_only_if_they_exist() {
        for number in 0..200 {
            assert_eq!(Trial::draw(1, number, false).apiservers, ApiserverKind::Lab);
        }
    }
}
