//! The phases of the demo: what fails, in which order, and how it is described.

use std::time::Duration;

use lab::fault::{Fault, Target};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

/// What happens at the beginning of a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    Begin(Target, Fault),
    End(Target, Fault),
}

/// A phase of the demo, and a row of the table at its end.
pub(super) struct Phase {
    /// Name in the table, at most 20 characters.
    pub(super) name: String,
    /// Text that is printed when the phase begins.
    pub(super) description: String,
    pub(super) action: Action,
    pub(super) duration: Duration,
}

/// The phases for a seed, which determines the apiserver for each failure, and the order.
pub(super) fn phases(seed: u64, fast: bool) -> Vec<Phase> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut apiservers = [0, 1, 2].map(Target::Apiserver);
    apiservers.shuffle(&mut random);
    // The numbers are seconds, without and with `--fast`: for the fault, and for the time after it.
    let mut failures = [
        (apiservers[0], Fault::Killed, [6.0, 2.0], [4.0, 2.0]),
        (apiservers[1], Fault::Suspended, [10.0, 5.0], [4.0, 2.0]),
        (apiservers[2], Fault::Terminated, [7.0, 6.0], [4.0, 1.5]),
    ];
    failures.shuffle(&mut random);
    // The load balancer fails first: most clusters depend on one.
    let mut steps = vec![
        (Action::Nothing, [5.0, 2.0]),
        (
            Action::Begin(Target::LoadBalancer, Fault::Suspended),
            [5.0, 2.0],
        ),
        (
            Action::Begin(Target::LoadBalancer, Fault::Killed),
            [4.0, 1.5],
        ),
        (Action::End(Target::LoadBalancer, Fault::Killed), [3.0, 1.0]),
    ];
    for (target, fault, during, after) in failures {
        steps.extend([
            (Action::Begin(target, fault), during),
            (Action::End(target, fault), after),
        ]);
    }
    let phase = |(action, seconds): (Action, [f64; 2])| {
        let (name, description) = describe(action);
        Phase {
            name,
            description,
            action,
            duration: Duration::from_secs_f64(seconds[usize::from(fast)]),
        }
    };
    steps.into_iter().map(phase).collect()
}

/// The name and the description of a phase.
fn describe(action: Action) -> (String, String) {
    let (target, verb, text) = match action {
        Action::Nothing => {
            return (
                "all healthy".into(),
                "Everything works, with and without prismesh.".into(),
            );
        }
        Action::Begin(target @ Target::LoadBalancer, Fault::Suspended) => (
            target,
            "hangs",
            "hangs (SIGSTOP). It still accepts connections, but forwards nothing.",
        ),
        Action::Begin(target, Fault::Suspended) => (
            target,
            "hangs",
            "hangs (SIGSTOP). Its port still accepts connections, so a TCP check does not notice.",
        ),
        Action::Begin(target, Fault::Killed) => (
            target,
            "killed",
            "is killed (SIGKILL). Its connections are closed, and new ones are refused.",
        ),
        Action::Begin(target, _) => (
            target,
            "shuts down",
            "shuts down (SIGTERM). For 5 s it reports that it is not ready and serves all requests, then it exits.",
        ),
        Action::End(target, Fault::Suspended) => (target, "resumes", "continues (SIGCONT)."),
        Action::End(target, _) => (target, "back", "is started again."),
    };
    let target = target.to_string();
    (
        format!("{} {verb}", target.trim_start_matches("the ")),
        format!("{} {text}", target.replace("the ", "The ")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_seed_gives_other_phases() {
        let names = |seed| {
            phases(seed, false)
                .into_iter()
                .map(|phase| phase.name)
                .collect::<Vec<_>>()
        };
        assert!((0..20).any(|seed| names(seed) != names(7)));
    }

    #[test]
    fn every_apiserver_fails_and_recovers() {
        for seed in 0..20 {
            let actions: Vec<Action> = phases(seed, false)
                .into_iter()
                .map(|phase| phase.action)
                .collect();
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

    #[test]
    fn the_demo_takes_a_minute_or_half_of_it() {
        let seconds = |fast| {
            phases(1, fast)
                .iter()
                .map(|phase| phase.duration)
                .sum::<Duration>()
                .as_secs()
        };
        assert!((45..=60).contains(&seconds(false)), "{}", seconds(false));
        assert!((20..=28).contains(&seconds(true)), "{}", seconds(true));
    }
}
