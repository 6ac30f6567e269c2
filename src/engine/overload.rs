//! Tells a starved apiserver, whose clients should leave at once, from an overloaded one, whose
//! clients would overload the next. Pings look the same in both, so this reads the [`Cpu`] figures
//! that the control-plane nodes gossip.
//!
//! A *target* is another apiserver that is ready and on time.
//!
//! | the slow apiserver | its clients | go to |
//! |---|---|---|
//! | gets less than two fifths of its load | all leave at once. Its leaders are lost for certain, so this needs no room | the targets with a margin of spare CPU, or else any |
//! | was not saturated, and its node has fallen silent while a target's has not | the same, because that node's agent starves too | the same |
//! | has a load that fits into the spare CPU of a target | all leave at once | the targets into which it fits. One client may cause the whole load, so their sum does not count |
//! | none of these, and a target has a margin of spare CPU | leave in turn, node by node, until it is on time or the margins are gone. The more room there is, the faster they leave | the targets with a margin |
//! | none of these | stay, as behind a load balancer | |
//!
//! A target without figures has no room, but is not avoided if another has.
//!
//! The first three rows are *starvation*. A node looks for it before any node may evict, and keeps
//! that verdict while the pings are late. So the handshakes of the first clients to leave cannot strand
//! the others.
//!
//! An overload also delays `/readyz`, fails the etcd check, causes retransmissions, and leaves pings
//! unanswered for seconds. So on a saturated apiserver, these *symptoms* need the same room, for their
//! first 20 s, and for as long as its pings show a backlog.
//!
//! Such an apiserver also keeps its share of new connections while no other has room ([`standing`]). If
//! its backlog makes `/readyz` fail, another one need only be on time, and not recovering: a leader that
//! has lost its lease there would lose it again.
//!
//! A cause may follow its clients, as a heavy client does. So an apiserver that this node has left as
//! slow is no target for five minutes, unless the figures show another cause: its use had fallen, and the
//! clients now saturate another apiserver; or its use had not fallen, and that of the other has. A fall
//! that is only [assumed](Fall::Assumed) counts too, but does not hide a measured one that follows.
//!
//! docs/design/decisions/0026-gossip-cpu.md has the alternatives.

use std::time::Duration;

use super::assessment::{Assessment, Standing};
use super::cpu::Cpu;
use super::endpoint::{Endpoint, HealthState};
use super::event::{ApiserverState, StayReason};
use super::ping_history::{FAULT_INTERVALS, FAULTLESS_INTERVALS};
use super::pinger::HANG_INTERVALS;
use super::policy::PING_INTERVAL;
use super::strain::Fall;

/// In turns, the nodes would fill the targets' spare CPU in this many seconds. The figures show the effect
/// of a turn in about half that time.
const FILLING_SECONDS: f64 = 10.0;
/// A node looks for starvation from this many late intervals on, which is before any node evicts.
const EARLY_INTERVALS: u32 = FAULT_INTERVALS - 2;
/// The control-plane nodes push their figures while so many of the last ten intervals were delayed, if
/// one was late or the apiserver is saturated.
const ALARM_INTERVALS: u32 = 2;
/// Pushed figures are younger than this.
const FRESH_TIME: Duration = Duration::from_secs(3);
/// A node has fallen silent if its figures are this much older than those of a target.
const SILENCE_TIME: Duration = Duration::from_secs(4);
const SYMPTOM_TIME: Duration = Duration::from_secs(20);
const NO_RETURN_TIME: Duration = Duration::from_mins(5);

/// What the load of the apiservers means for the clients of one endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Judgement {
    /// How it ranks for new connections.
    pub(super) standing: Standing,
    pub(super) excuse: Excuse,
    /// It is slow, or has a symptom, for a lack of CPU.
    pub(super) lacks_cpu: bool,
    /// The other apiservers can take this node's clients now.
    pub(super) has_room: bool,
    /// The other apiservers that must not get those clients.
    pub(super) avoided: Vec<Endpoint>,
    /// Why no node's clients leave, although it lacks CPU.
    pub(super) stay: Option<StayReason>,
    /// The share of the nodes whose turn comes in this interval.
    pub(super) turns: Option<f64>,
    pub(super) is_starved: bool,
    pub(super) fall: Option<Fall>,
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

/// Says whether the clients of `endpoint` stay or leave if it is slow, and for where. `has_loss` means that
/// a ping to any endpoint was retransmitted recently.
pub(super) fn judge(endpoint: &Assessment, all: &[Assessment], has_loss: bool) -> Judgement {
    let (pings, strain) = (&endpoint.pings, &endpoint.strain);
    let is_overloaded = explains_symptoms(endpoint);
    let mut judgement = Judgement {
        standing: standing(endpoint, all),
        excuse: match is_overloaded {
            true if explains_silence(endpoint) => Excuse::Silence,
            true => Excuse::Symptoms,
            false => Excuse::None,
        },
        ..Judgement::default()
    };
    let has_symptom = is_overloaded
        && (endpoint.without_etcd.is_some()
            || endpoint.readiness == Some(ApiserverState::NoAnswer));
    if endpoint.is_load_balancer() || !pings.is_late_now() && !has_symptom {
        return judgement;
    }

    let intervals = if has_loss {
        FAULTLESS_INTERVALS
    } else {
        FAULT_INTERVALS
    };
    let is_reference = |other: &&Assessment| other.is_reference_for(endpoint, has_loss, intervals);
    let references: Vec<_> = all.iter().filter(is_reference).collect();
    judgement.fall = fall(endpoint, &references);
    judgement.lacks_cpu = has_symptom || pings.is_slow() && (!strain.has_loss || is_overloaded);
    match find_exit(endpoint, judgement.fall, &references, all) {
        Ok(Exit {
            pace: Pace::Together,
            avoided,
        }) => {
            judgement.has_room = true;
            judgement.avoided = avoided;
            judgement.is_starved = is_verdict_due(endpoint);
        }
        Ok(Exit {
            pace: Pace::InTurn(share),
            avoided,
        }) => {
            judgement.has_room = strain.is_turn;
            judgement.avoided = avoided;
            judgement.turns = judgement.lacks_cpu.then_some(share);
        }
        Err(reason) => judgement.stay = judgement.lacks_cpu.then_some(reason),
    }
    judgement
}

/// Whether the nodes may soon have to decide about an apiserver, so that they need fresh figures.
pub(super) fn needs_fresh_figures(all: &[Assessment]) -> bool {
    all.iter().any(|endpoint| {
        let (pings, strain) = (&endpoint.pings, &endpoint.strain);
        let is_slowing = pings.delayed_of_last(2 * FAULT_INTERVALS) >= ALARM_INTERVALS
            && (pings.late_of_last(2 * FAULT_INTERVALS) > 0 || strain.is_saturated())
            && pings.unanswered() <= HANG_INTERVALS;
        let has_symptom = explains_symptoms(endpoint) && !strain.symptom_time.is_zero();
        !endpoint.is_load_balancer() && (is_slowing || has_symptom)
    })
}

/// Whether a failing `/readyz` or packet loss may be only a symptom of the apiserver's own load.
fn explains_symptoms(endpoint: &Assessment) -> bool {
    let (pings, strain) = (&endpoint.pings, &endpoint.strain);
    let has_backlog = pings.has_backlog()
        && !strain.has_repeated_loss
        && pings.unanswered() * PING_INTERVAL < SYMPTOM_TIME;
    strain.is_saturated() && (strain.symptom_time < SYMPTOM_TIME || has_backlog)
}

/// Whether unanswered pings may be such a symptom too. An apiserver that hangs uses no CPU, and a
/// machine that is gone sends no figures.
fn explains_silence(endpoint: &Assessment) -> bool {
    explains_symptoms(endpoint)
        && endpoint.strain.cpu_age < FRESH_TIME
        && !endpoint.pings.is_unreachable()
}

/// How the clients of a slow apiserver may leave it.
#[derive(Clone, Debug, PartialEq)]
struct Exit {
    pace: Pace,
    /// The other apiservers that must not get these clients.
    avoided: Vec<Endpoint>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Pace {
    /// The apiserver is starved, so all nodes leave now.
    Together,
    /// This share of the nodes leaves in each second.
    InTurn(f64),
}

/// Finds room for the clients of `slow` among `references`: those of `all` that are ready and on time.
fn find_exit(
    slow: &Assessment,
    fall: Option<Fall>,
    references: &[&Assessment],
    all: &[Assessment],
) -> Result<Exit, StayReason> {
    let mut targets = references.to_vec();
    targets.retain(|target| !would_return(slow, fall, target));
    let figures = || targets.iter().filter_map(|target| target.strain.cpu);
    let exit = |pace, has_room: &dyn Fn(Cpu) -> bool| {
        let is_avoided = |other: &&Assessment| {
            let is_target = targets
                .iter()
                .any(|target| target.endpoint == other.endpoint);
            let is_another = other.endpoint != slow.endpoint && !other.is_load_balancer();
            is_another && !(is_target && other.strain.cpu.is_none_or(has_room))
        };
        let avoided = all.iter().filter(is_avoided);
        let avoided = avoided.map(|other| other.endpoint).collect();
        Ok(Exit { pace, avoided })
    };
    let has_any_margin = figures().any(Cpu::has_margin);
    let cpu = slow.strain.cpu;
    let fits = |target: Cpu| cpu.is_some_and(|cpu| target.can_replace(cpu));

    if references.is_empty() {
        Err(StayReason::NoTarget)
    } else if targets.is_empty() {
        Err(StayReason::WouldReturn)
    } else if figures().any(fits) {
        exit(Pace::Together, &fits)
    } else if slow.strain.is_starved || fall.is_some() {
        exit(Pace::Together, &|target| {
            target.has_margin() || !has_any_margin
        })
    } else if has_any_margin {
        let with_margin = || figures().filter(|target| target.has_margin());
        let room: f64 = with_margin().map(|target| f64::from(target.room())).sum();
        // Without figures, the slow apiserver is taken for one of the targets' size.
        let size = with_margin().map(Cpu::capacity).max().unwrap_or_default();
        let load = cpu.map_or(size, |cpu| cpu.load).max(1);
        let share = room / f64::from(load) / FILLING_SECONDS;
        exit(Pace::InTurn(share), &Cpu::has_margin)
    } else if figures().next().is_some() {
        Err(StayReason::NoRoom)
    } else {
        Err(StayReason::NoFigures)
    }
}

/// Whether a verdict of starvation would rest on figures from this fault. Older ones may be from before
/// an overload, and count only if no others come in time.
fn is_verdict_due(slow: &Assessment) -> bool {
    let pings = &slow.pings;
    let is_early = pings.late_of_last(2 * FAULT_INTERVALS) >= EARLY_INTERVALS
        && slow.strain.cpu_age < FRESH_TIME;
    pings.is_late_now() && (pings.is_slow() || is_early)
}

/// Whether the apiserver's use of CPU has fallen, and how that is known.
fn fall(slow: &Assessment, references: &[&Assessment]) -> Option<Fall> {
    let is_heard = |other: &&Assessment| {
        other.strain.cpu.is_some() && other.strain.cpu_age + SILENCE_TIME <= slow.strain.cpu_age
    };
    let is_silent = references.iter().any(is_heard);
    match slow.strain.cpu? {
        cpu if cpu.has_fallen() => Some(Fall::Measured),
        cpu if is_silent && !cpu.is_saturated() => Some(Fall::Assumed),
        _ => None,
    }
}

fn would_return(slow: &Assessment, fall: Option<Fall>, target: &Assessment) -> bool {
    target.strain.departure.is_some_and(|departure| {
        let has_other_cause = match (departure.fall, fall) {
            (None, Some(_)) | (Some(Fall::Assumed), Some(Fall::Measured)) => true,
            (earlier, _) => earlier.is_some() && slow.strain.is_saturated(),
        };
        departure.ago < NO_RETURN_TIME && !has_other_cause
    })
}

/// How the overload changes the ranking of `endpoint` for new connections.
fn standing(endpoint: &Assessment, all: &[Assessment]) -> Standing {
    if endpoint.strain.is_avoided {
        return Standing::Avoided;
    }
    let Some(cpu) = endpoint.strain.cpu else {
        return Standing::Usual;
    };
    let still_answers = endpoint.pings.unanswered() < FAULT_INTERVALS
        && !endpoint.pings.is_unreachable()
        && !endpoint.has_failed_connection;
    // Requests that wait for as long as `/readyz` does cost leases, so only the excess goes elsewhere.
    let fails_requests =
        endpoint.state_while_answering != HealthState::Ready || endpoint.is_recovering;
    let is_better = |other: &Assessment| {
        let has_room = |figures: Cpu| figures.has_margin() || figures.can_replace(cpu);
        other.endpoint != endpoint.endpoint
            && other.is_reference(false)
            && (other.strain.cpu.is_none_or(has_room)
                || fails_requests
                    && !other.is_recovering
                    && other.pings.is_good_for(FAULT_INTERVALS))
    };
    if explains_symptoms(endpoint)
        && still_answers
        && !endpoint.strain.is_starved
        && !all.iter().any(is_better)
    {
        Standing::KeepsClients
    } else {
        Standing::Usual
    }
}
