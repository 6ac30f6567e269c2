//! The phases of the demo: what fails, in which order, and how it is described.

use std::time::Duration;

use lab::fault::{Fault, Target};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::FAR_APISERVER;

/// What happens at the beginning of a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Begin(Target, Fault),
    End(Target, Fault),
}

/// A step of the demo.
pub(super) struct Phase {
    /// The row of the final table that this phase begins, in at most 20 characters. A recovery has
    /// no row of its own: it belongs to its fault.
    pub(super) row: Option<String>,
    /// Text that is printed when the phase begins.
    pub(super) description: String,
    pub(super) action: Action,
    pub(super) duration: Duration,
}

/// The phases for a seed, which determines the apiserver for each failure, and the order.
pub(super) fn phases(seed: u64) -> Vec<Phase> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut apiservers = [0, 1, 2].map(Target::Apiserver);
    // The workers use the two near apiservers, so the abrupt failures hit those.
    apiservers[..FAR_APISERVER].shuffle(&mut random);
    let mut failures = [
        (apiservers[0], Fault::Killed, 2.0),
        (apiservers[1], Fault::Suspended, 7.0),
        (apiservers[2], Fault::Terminated, 5.5),
    ];
    failures.shuffle(&mut random);
    // The load balancer fails first: most clusters depend on one.
    let mut steps = vec![
        (Action::Begin(Target::LoadBalancer, Fault::Suspended), 3.0),
        (Action::Begin(Target::LoadBalancer, Fault::Killed), 2.0),
        (Action::End(Target::LoadBalancer, Fault::Killed), 1.0),
    ];
    for (target, fault, seconds) in failures {
        steps.push((Action::Begin(target, fault), seconds));
        steps.push((Action::End(target, fault), 1.0));
    }
    let phase = |(action, seconds)| {
        let (row, description) = describe(action);
        Phase {
            row,
            description,
            action,
            duration: Duration::from_secs_f64(seconds),
        }
    };
    steps.into_iter().map(phase).collect()
}

/// The row and the description of a phase.
fn describe(action: Action) -> (Option<String>, String) {
    let (target, verb, text) = match action {
        Action::Begin(target @ Target::LoadBalancer, Fault::Suspended) => (
            target,
            Some("fails"),
            "hangs (SIGSTOP). It still accepts connections, but forwards nothing.",
        ),
        // The kill gets no row of its own in the table. The requests that wait for the hung load
        // balancer fail only now, so the hang and the kill share a row.
        Action::Begin(target @ Target::LoadBalancer, _) => (target, None, "is killed (SIGKILL)."),
        Action::Begin(target, Fault::Suspended) => (
            target,
            Some("hangs"),
            "hangs (SIGSTOP). Its port still accepts connections, so a TCP check does not notice.",
        ),
        Action::Begin(target, Fault::Killed) => (
            target,
            Some("killed"),
            "is killed (SIGKILL). Its connections are closed, and new ones are refused.",
        ),
        Action::Begin(target, _) => (
            target,
            Some("shuts down"),
            "shuts down (SIGTERM). For 5 s it reports that it is not ready and serves all requests, then it exits.",
        ),
        Action::End(target, Fault::Suspended) => (target, None, "continues (SIGCONT)."),
        Action::End(target, _) => (target, None, "is started again."),
    };
    let target = target.to_string();
    (
        verb.map(|verb| format!("{} {verb}", target.trim_start_matches("the "))),
        format!("{} {text}", target.replace("the ", "The ")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_seed_gives_other_phases() {
        let names = |seed| {
            phases(seed)
                .into_iter()
                .map(|phase| phase.description)
                .collect::<Vec<_>>()
        };
        assert!((0..20).any(|seed| names(seed) != names(7)));
    }

    #[test]
    fn every_apiserver_fails_and_recovers() {
        for seed in 0..20 {
            let actions: Vec<Action> = phases(seed).into_iter().map(|phase| phase.action).collect();
            for index in 0..3 {
                let hit = Target::Apiserver(index);
                let failed = actions.iter().position(
                    |action| matches!(action, Action::Begin(target, _) if *target == hit),
                );
                let recovered = actions
                    .iter()
                    .position(|action| matches!(action, Action::End(target, _) if *target == hit));
                assert!(
                    failed.is_some() && failed < recovered,
                    "api-{} in {actions:?}",
                    index + 1
                );
            }
        }
    }
}
