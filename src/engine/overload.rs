//! Says whether the clients of a slow apiserver stay or leave, and for where. Leaving helps only if the
//! other apiservers can do the work, so this reads the [`Cpu`] figures that the control-plane nodes gossip.
//!
//! A *target* is another apiserver that is ready and on time. One without figures has no headroom.
//!
//! 1. If the slow apiserver's load fits into the targets' summed headroom, all nodes leave at once. A node
//!    looks for that before any node may evict, and keeps the result while the pings are late. So the first
//!    clients to leave cannot strand the others.
//! 2. Otherwise the nodes leave in turn while a target has a margin, and else they stay.
//! 3. The cause of a saturation may follow its clients, as a heavy client does. So they stay if this node
//!    has left slow apiservers twice in the last five minutes.
//!
//! An apiserver is *overloaded* if its pings show more work than it gets CPU for, whether its own clients or
//! its neighbours are the cause. That also delays `/readyz`, fails the etcd check and causes a
//! retransmission now and then, so these *symptoms* need the same room. So do unanswered pings while fresh
//! figures show a saturation: an apiserver that hangs uses no CPU, and a machine that is gone sends none.
//!
//! A saturated apiserver keeps its share of new connections while no other has a margin ([`standing`]).
//!
//! docs/design/decisions/0026-gossip-cpu.md has the alternatives.

use std::collections::BTreeMap;
use std::time::Duration;

use super::assessment::{Assessment, Standing};
use super::cpu::Cpu;
use super::endpoint::{Endpoint, HealthState};
use super::event::{ApiserverState, StayReason};
use super::ping_history::{FAULT_INTERVALS, FAULTLESS_INTERVALS};

/// In turns, the nodes would fill the targets' headroom in this many seconds. The figures show the effect
/// of a turn in about half that time.
const FILLING_SECONDS: f64 = 10.0;
/// One departure can take a heavy client to a fuller apiserver, and the second undoes that.
const MAX_DEPARTURES: usize = 2;
/// A node looks for an overload from this many intervals on, which is before any node evicts.
const EARLY_INTERVALS: u32 = FAULT_INTERVALS - 2;
/// The control-plane nodes push their figures from this many delayed intervals on.
const ALARM_INTERVALS: u32 = 2;
/// No overload leaves a ping unanswered for this many intervals.
const SILENCE_INTERVALS: u32 = 20;
/// Pushed figures are younger than this.
const FRESH_TIME: Duration = Duration::from_secs(3);

/// What the load of the apiservers means for the clients of one endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Judgement {
    /// How it ranks for new connections.
    pub(super) standing: Standing,
    pub(super) excuse: Excuse,
    /// It is slow, or has a symptom, for a lack of CPU.
    pub(super) lacks_cpu: bool,
    /// Its whole load fits into the targets, by figures from this fault.
    pub(super) fits: bool,
    /// The share of the nodes whose turn comes in this interval.
    pub(super) turns: Option<f64>,
    /// The targets can take this node's clients now.
    pub(super) has_room: bool,
    /// The other apiservers that must not get those clients.
    pub(super) avoided: Vec<Endpoint>,
    /// Why no node's clients leave, although it lacks CPU.
    pub(super) stay: Option<StayReason>,
}

/// The faults that an overload explains, so that they evict only if the clients have room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Excuse {
    #[default]
    None,
    Symptoms,
    /// The symptoms, and unanswered pings too.
    Silence,
}

/// `has_loss` means that a ping to any endpoint was retransmitted recently.
pub(super) fn judge(endpoint: &Assessment, all: &[Assessment], has_loss: bool) -> Judgement {
    let (pings, strain) = (&endpoint.pings, &endpoint.strain);
    let excuse = excuse(endpoint);
    let is_overloaded = excuse != Excuse::None;
    let mut judgement = Judgement {
        standing: standing(endpoint, all),
        excuse,
        ..Judgement::default()
    };
    let has_symptom = is_overloaded
        && (endpoint.without_etcd.is_some()
            || endpoint.readiness == Some(ApiserverState::NoAnswer));
    if endpoint.is_load_balancer() || !pings.is_late_now() && !has_symptom {
        return judgement;
    }
    judgement.lacks_cpu = has_symptom || pings.is_slow() && (!strain.has_loss || is_overloaded);

    let intervals = if has_loss {
        FAULTLESS_INTERVALS
    } else {
        FAULT_INTERVALS
    };
    let is_reference = |other: &&Assessment| other.is_reference_for(endpoint, has_loss, intervals);
    let mut targets: Vec<_> = all.iter().filter(is_reference).collect();
    let has_reference = !targets.is_empty();
    if strain.is_saturated() && earlier_departures(endpoint, all) >= MAX_DEPARTURES {
        targets.clear();
    }
    // An apiserver with several addresses counts once.
    let by_apiserver: BTreeMap<_, _> = targets
        .iter()
        .filter_map(|target| Some((target.apiserver(), target.strain.cpu?)))
        .collect();
    let figures: Vec<Cpu> = by_apiserver.into_values().collect();
    // Without figures, the slow apiserver is taken for a saturated one of the targets' size.
    let size = figures.iter().map(|cpu| cpu.capacity()).max();
    let load = f64::from(strain.peak_load.or(size).unwrap_or(0).max(1));
    let headroom: f64 = figures.iter().map(|cpu| f64::from(cpu.headroom())).sum();

    if !targets.is_empty() && (strain.has_fitted || load < headroom) {
        // Older figures may be from before the fault, and are kept only if no others come in time.
        let is_early = pings.late_of_last(2 * FAULT_INTERVALS) >= EARLY_INTERVALS
            && strain.cpu_age < FRESH_TIME;
        judgement.fits = is_early || pings.is_slow();
        judgement.has_room = true;
    } else if figures.iter().any(|cpu| cpu.has_margin()) {
        judgement.turns = judgement
            .lacks_cpu
            .then_some(headroom / load / FILLING_SECONDS);
        judgement.has_room = strain.is_turn;
    } else if judgement.lacks_cpu {
        judgement.stay = Some(if !has_reference {
            StayReason::NoTarget
        } else if targets.is_empty() {
            StayReason::MovedTwice
        } else if figures.is_empty() {
            StayReason::NoFigures
        } else {
            StayReason::NoRoom
        });
    }

    targets.retain(|target| {
        target
            .strain
            .cpu
            .is_none_or(|cpu| gets_clients(cpu, &figures, load))
    });
    let is_avoided = |other: &&Assessment| {
        let is_target = targets
            .iter()
            .any(|target| target.endpoint == other.endpoint);
        other.endpoint != endpoint.endpoint && !other.is_load_balancer() && !is_target
    };
    judgement.avoided = all
        .iter()
        .filter(is_avoided)
        .map(|other| other.endpoint)
        .collect();
    judgement
}

/// How often this node has lately left slow apiservers, before it began to leave `endpoint`.
fn earlier_departures(endpoint: &Assessment, all: &[Assessment]) -> usize {
    // An apiserver with several addresses counts once.
    let mut counts = BTreeMap::new();
    for other in all {
        let goes_on = other.apiserver() == endpoint.apiserver() && other.strain.is_being_left;
        let count: &mut usize = counts.entry(other.apiserver()).or_default();
        *count = (*count).max(other.strain.departures - usize::from(goes_on));
    }
    counts.values().sum()
}

/// Whether `target` gets a share of `load`. Clients spread evenly, so they go to as many targets as can take
/// an even share, or else to the one with most headroom.
fn gets_clients(target: Cpu, all: &[Cpu], load: f64) -> bool {
    let headrooms = || all.iter().map(|cpu| cpu.headroom());
    let takes_share = |least: &u32| {
        let count = headrooms().filter(|headroom| headroom >= least).count();
        load < f64::from(*least) * count as f64
    };
    let least = headrooms().filter(takes_share).min().or(headrooms().max());
    Some(target.headroom()) >= least
}

/// Whether the nodes may soon have to decide about an apiserver, so that they need fresh figures.
pub(super) fn needs_fresh_figures(all: &[Assessment]) -> bool {
    all.iter()
        .any(|endpoint| !endpoint.is_load_balancer() && has_waited(endpoint, ALARM_INTERVALS))
}

/// Whether pings have waited in so many of the last ten intervals, and a lack of CPU is a likely cause.
fn has_waited(endpoint: &Assessment, intervals: u32) -> bool {
    let pings = &endpoint.pings;
    pings.delayed_of_last(2 * FAULT_INTERVALS) >= intervals
        && (pings.late_of_last(2 * FAULT_INTERVALS) > 0 || endpoint.strain.is_saturated())
        && pings.unanswered() < SILENCE_INTERVALS
}

fn excuse(endpoint: &Assessment) -> Excuse {
    let strain = &endpoint.strain;
    if strain.cpu.is_none() || strain.has_repeated_loss || !has_waited(endpoint, EARLY_INTERVALS) {
        Excuse::None
    } else if strain.is_saturated()
        && strain.cpu_age < FRESH_TIME
        && !endpoint.pings.is_unreachable()
    {
        Excuse::Silence
    } else {
        Excuse::Symptoms
    }
}

/// How the load changes the ranking of `endpoint` for new connections.
fn standing(endpoint: &Assessment, all: &[Assessment]) -> Standing {
    let strain = &endpoint.strain;
    if strain.is_avoided {
        return Standing::Avoided;
    }
    let still_answers = endpoint.pings.unanswered() < FAULT_INTERVALS
        && !endpoint.pings.is_unreachable()
        && !endpoint.has_failed_connection
        && !strain.has_repeated_loss;
    // A leader that has lost its lease to a backlog that fails `/readyz` would lose it there again.
    let fails_requests =
        endpoint.state_while_answering != HealthState::Ready || endpoint.is_recovering;
    let is_better = |other: &Assessment| {
        other.endpoint != endpoint.endpoint
            && other.is_reference(false)
            && (other.strain.cpu.is_none_or(Cpu::has_margin)
                || fails_requests
                    && !other.is_recovering
                    && other.pings.is_good_for(FAULT_INTERVALS))
    };
    if strain.is_saturated() && still_answers && !strain.has_fitted && !all.iter().any(is_better) {
        Standing::KeepsClients
    } else {
        Standing::Usual
    }
}
