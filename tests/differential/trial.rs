//! What happens in a trial. It is drawn from a seed and the trial's number, so that a single trial can be repeated.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use serde::Serialize;

use lab::netns::Direction;

/// Number of apiservers.
pub(crate) const APISERVERS: usize = 3;
/// When faults start, in milliseconds after the start of the trial.
const FAULT_START_MS: RangeInclusive<u64> = 1_000..=14_000;
const FAULTS_PER_TRIAL: RangeInclusive<usize> = 2..=6;
/// Pairs of each [`ClientKind`] in a trial.
const PAIRS_PER_KIND: usize = 2;
/// One pair in this many starts during the faults, not before.
const LATE_PAIR_RATIO: u32 = 4;
/// Attempts to draw a fault that is compatible with those that were drawn before.
const FAULT_ATTEMPTS: usize = 20;

/// The apiservers of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ApiserverKind {
    /// The lab's own.
    Lab,
    /// Real Kubernetes API servers.
    Kubernetes,
}

impl fmt::Display for ApiserverKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ApiserverKind::Lab => "lab",
            ApiserverKind::Kubernetes => "kubernetes",
        })
    }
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
}

impl ClientKind {
    const ALL: [ClientKind; 7] = [
        ClientKind::QuietWatch,
        ClientKind::EventWatch,
        ClientKind::LongRequest,
        ClientKind::Upload,
        ClientKind::SlowList,
        ClientKind::Exec,
        ClientKind::ShortRequests,
    ];

    fn supported_by(apiservers: ApiserverKind) -> impl Iterator<Item = ClientKind> {
        // The API servers that Kubernetes publishes as a library have no pods.
        ClientKind::ALL.into_iter().filter(move |kind| apiservers == ApiserverKind::Lab || *kind != ClientKind::Exec)
    }
}

impl fmt::Display for ClientKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ClientKind::QuietWatch => "quiet watch",
            ClientKind::EventWatch => "event watch",
            ClientKind::LongRequest => "long request",
            ClientKind::Upload => "upload",
            ClientKind::SlowList => "slow list",
            ClientKind::Exec => "exec",
            ClientKind::ShortRequests => "short requests",
        })
    }
}

/// Two clients that do the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pair {
    /// What they do.
    pub(crate) kind: ClientKind,
    /// When they connect, after the start of the trial.
    pub(crate) start: Duration,
    /// How long their exchange takes without faults.
    pub(crate) duration: Duration,
}

/// What fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum FaultKind {
    /// The process is suspended (SIGSTOP).
    Suspended,
    /// The process is killed, and started again at the end of the fault.
    Killed,
    /// The process gets SIGTERM and closes its port. It is started again once it has exited and the fault is over.
    Terminated,
    /// Packets are lost in one direction.
    PacketLoss(Direction),
    /// Packets are lost in both directions.
    Unreachable,
    /// `/readyz` answers after this delay.
    SlowReadyz(Duration),
    /// All other requests are answered after this delay.
    SlowResponses(Duration),
    /// The port is closed. Open connections are served.
    PortClosed,
    /// The server does not read request bodies and streams.
    NotReading,
    /// etcd, which all apiservers use, is suspended.
    EtcdSuspended,
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultKind::Suspended => f.write_str("suspended"),
            FaultKind::Killed => f.write_str("killed"),
            FaultKind::Terminated => f.write_str("terminated"),
            FaultKind::PacketLoss(Direction::To) => f.write_str("loses packets to it"),
            FaultKind::PacketLoss(Direction::From) => f.write_str("loses packets from it"),
            FaultKind::Unreachable => f.write_str("unreachable"),
            FaultKind::SlowReadyz(delay) => write!(f, "readyz after {delay:?}"),
            FaultKind::SlowResponses(delay) => write!(f, "responses after {delay:?}"),
            FaultKind::PortClosed => f.write_str("port closed, connections served"),
            FaultKind::NotReading => f.write_str("not reading"),
            FaultKind::EtcdSuspended => f.write_str("etcd suspended"),
        }
    }
}

impl FaultKind {
    /// Two faults of the same group cannot overlap on one apiserver.
    fn group(self) -> u8 {
        match self {
            FaultKind::Suspended | FaultKind::Killed | FaultKind::Terminated => 0,
            FaultKind::PacketLoss(Direction::To) => 1,
            FaultKind::PacketLoss(Direction::From) => 2,
            FaultKind::Unreachable => 3,
            FaultKind::SlowReadyz(_) => 4,
            FaultKind::SlowResponses(_) => 5,
            FaultKind::PortClosed => 6,
            FaultKind::NotReading => 7,
            FaultKind::EtcdSuspended => 8,
        }
    }

    fn drops_packets(self) -> bool {
        matches!(self, FaultKind::PacketLoss(_) | FaultKind::Unreachable)
    }
}

/// A fault of one or more apiservers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// What fails.
    pub(crate) kind: FaultKind,
    /// Indices of the apiservers.
    pub(crate) apiservers: Vec<usize>,
    /// When it starts, after the start of the trial.
    pub(crate) start: Duration,
    /// How long it lasts.
    pub(crate) duration: Duration,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.apiservers.iter().map(|index| format!("api-{}", index + 1)).collect();
        let (from, to) = (self.start.as_secs_f64(), (self.start + self.duration).as_secs_f64());
        write!(f, "{} {} {from:.2} to {to:.2} s", names.join(" "), self.kind)
    }
}

/// The clients and faults of a trial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trial {
    /// Its number, from 0.
    pub(crate) number: u64,
    /// Its apiservers.
    pub(crate) apiservers: ApiserverKind,
    /// Its clients.
    pub(crate) pairs: Vec<Pair>,
    /// Its faults, in the order of their start.
    pub(crate) faults: Vec<Fault>,
}

/// What this machine supports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capabilities {
    /// Packets can be dropped.
    pub(crate) packet_loss: bool,
    /// Real API servers can be started.
    pub(crate) kubernetes: bool,
}

impl Trial {
    /// The trial of this seed and number. On the same machine it is always the same one.
    pub(crate) fn draw(seed: u64, number: u64, capabilities: Capabilities) -> Trial {
        // Neighbouring seeds must not share their trials.
        let mut random = StdRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(number));
        // Drawn even if there are no real API servers, so that other draws depend as little as possible on the machine.
        let real = random.random_ratio(1, 3);
        let apiservers = if real && capabilities.kubernetes { ApiserverKind::Kubernetes } else { ApiserverKind::Lab };
        let mut trial = Trial { number, apiservers, pairs: draw_pairs(&mut random, apiservers), faults: Vec::new() };
        for _ in 0..random.random_range(FAULTS_PER_TRIAL) {
            let mut attempts = (0..FAULT_ATTEMPTS).map(|_| draw_fault(&mut random, apiservers));
            let fault = attempts.find(|fault| trial.allows(fault, capabilities));
            trial.faults.extend(fault);
        }
        trial.faults.sort_by_key(|fault| fault.start);
        trial
    }

    fn allows(&self, new: &Fault, capabilities: Capabilities) -> bool {
        let conflicts = |old: &Fault| {
            let same = old.kind.group() == new.kind.group() && old.apiservers.iter().any(|index| new.apiservers.contains(index));
            same && old.start <= new.start + new.duration && new.start <= old.start + old.duration
        };
        (capabilities.packet_loss || !new.kind.drops_packets()) && !self.faults.iter().any(conflicts)
    }

    /// The end of the last fault.
    pub(crate) fn faults_end(&self) -> Duration {
        self.faults.iter().map(|fault| fault.start + fault.duration).max().unwrap_or_default()
    }
}

fn draw_pairs(random: &mut StdRng, apiservers: ApiserverKind) -> Vec<Pair> {
    let mut pairs = Vec::new();
    for kind in ClientKind::supported_by(apiservers) {
        for _ in 0..PAIRS_PER_KIND {
            let late = random.random_ratio(1, LATE_PAIR_RATIO) || kind == ClientKind::Upload;
            let start = if late { millis(random, FAULT_START_MS) } else { millis(random, 0..=500) };
            let duration = match kind {
                ClientKind::LongRequest => Duration::from_secs(20),
                // As fast as possible, or evenly over 8 s.
                ClientKind::Upload => *[Duration::ZERO, Duration::from_secs(8)].choose(random).unwrap_or(&Duration::ZERO),
                _ => millis(random, 12_000..=20_000),
            };
            pairs.push(Pair { kind, start, duration });
        }
    }
    pairs
}

fn draw_fault(random: &mut StdRng, servers: ApiserverKind) -> Fault {
    let kind = match servers {
        ApiserverKind::Lab => draw_lab_fault(random),
        ApiserverKind::Kubernetes => draw_kubernetes_fault(random),
    };
    let duration = match kind {
        FaultKind::Suspended => mostly_short(random, 200..=2_900, 3_100..=12_000),
        FaultKind::PacketLoss(_) | FaultKind::Unreachable => mostly_short(random, 200..=3_000, 3_000..=12_000),
        FaultKind::Killed => millis(random, 100..=6_000),
        FaultKind::NotReading | FaultKind::EtcdSuspended => millis(random, 1_000..=20_000),
        FaultKind::SlowReadyz(_) | FaultKind::SlowResponses(_) | FaultKind::PortClosed | FaultKind::Terminated => {
            millis(random, 2_000..=15_000)
        }
    };
    let all = kind == FaultKind::EtcdSuspended || (matches!(kind, FaultKind::SlowReadyz(_)) && random.random_ratio(1, 3));
    let several = random.random_ratio(1, 4);
    let mut apiservers: Vec<usize> = (0..APISERVERS).collect();
    if !all {
        apiservers = apiservers.sample(random, if several { 2 } else { 1 }).copied().collect();
        apiservers.sort_unstable();
    }
    Fault { kind, apiservers, start: millis(random, FAULT_START_MS), duration }
}

fn draw_lab_fault(random: &mut StdRng) -> FaultKind {
    match random.random_range(0..10) {
        0 | 1 => FaultKind::Suspended,
        2 => FaultKind::Killed,
        3 => FaultKind::PacketLoss(Direction::To),
        4 => FaultKind::PacketLoss(Direction::From),
        5 => FaultKind::Unreachable,
        6 => FaultKind::SlowReadyz(millis(random, 500..=60_000)),
        7 => FaultKind::SlowResponses(millis(random, 100..=5_000)),
        8 => FaultKind::PortClosed,
        _ => FaultKind::NotReading,
    }
}

fn draw_kubernetes_fault(random: &mut StdRng) -> FaultKind {
    match random.random_range(0..9) {
        0 | 1 => FaultKind::Suspended,
        2 => FaultKind::Killed,
        3 => FaultKind::PacketLoss(Direction::To),
        4 => FaultKind::PacketLoss(Direction::From),
        5 => FaultKind::Unreachable,
        6 => FaultKind::Terminated,
        _ => FaultKind::EtcdSuspended,
    }
}

/// Short faults are more interesting: after a long one prismesh is expected to reset connections.
fn mostly_short(random: &mut StdRng, short: RangeInclusive<u64>, long: RangeInclusive<u64>) -> Duration {
    if random.random_ratio(7, 10) { millis(random, short) } else { millis(random, long) }
}

fn millis(random: &mut impl Rng, range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Capabilities = Capabilities { packet_loss: true, kubernetes: true };

    #[test]
    fn the_next_trial_of_a_seed_is_not_the_first_of_the_next_seed() {
        assert_ne!(Trial::draw(7, 1, ALL), Trial::draw(8, 0, ALL));
    }

    #[test]
    fn every_kind_of_client_and_fault_is_drawn() {
        let trials: Vec<Trial> = (0..200).map(|number| Trial::draw(1, number, ALL)).collect();
        for kind in ClientKind::ALL {
            assert!(trials.iter().any(|trial| trial.pairs.iter().any(|pair| pair.kind == kind)), "{kind}");
        }
        let groups: std::collections::BTreeSet<u8> =
            trials.iter().flat_map(|trial| &trial.faults).map(|fault| fault.kind.group()).collect();
        assert_eq!(groups.len(), 9, "{groups:?}");
        assert!(trials.iter().any(|trial| trial.apiservers == ApiserverKind::Kubernetes));
    }

    #[test]
    fn only_supported_faults_and_apiservers_are_drawn() {
        let none = Capabilities { packet_loss: false, kubernetes: false };
        for trial in (0..200).map(|number| Trial::draw(1, number, none)) {
            assert_eq!(trial.apiservers, ApiserverKind::Lab);
            assert!(!trial.faults.iter().any(|fault| fault.kind.drops_packets()), "{trial:?}");
        }
    }
}
