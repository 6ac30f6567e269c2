//! The phases of the demo: what fails, in which order, and how it is described.

use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

/// Something that happens to the control plane. Numbers are indices of apiservers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing happens.
    Nothing,
    /// The load balancer hangs. Its kernel still accepts connections.
    SuspendLoadBalancer,
    /// The load balancer is killed, so connections to it are refused.
    KillLoadBalancer,
    /// The load balancer is started again.
    StartLoadBalancer,
    /// An apiserver is killed.
    Kill(usize),
    /// An apiserver is started again.
    Start(usize),
    /// An apiserver hangs. Its kernel still accepts connections.
    Suspend(usize),
    /// An apiserver that hung continues.
    Resume(usize),
    /// An apiserver shuts down: it reports for five seconds that it is not ready, then it exits.
    Terminate(usize),
}

/// A phase of the demo, and a row of the table at its end.
#[derive(Clone, Debug)]
pub struct Phase {
    /// Name in the table, at most 20 characters.
    pub name: String,
    /// Text that is printed when the phase begins.
    pub description: String,
    /// What happens at its beginning.
    pub action: Action,
    /// How long it lasts.
    pub duration: Duration,
}

/// The phases for a seed, which determines the apiserver for each failure, and the order.
pub fn phases(seed: u64, apiservers: &[String], fast: bool) -> Vec<Phase> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut order: Vec<usize> = (0..apiservers.len()).collect();
    order.shuffle(&mut random);
    let apiserver = |place: usize| {
        let index = order.get(place % order.len().max(1)).copied().unwrap_or_default();
        (index, apiservers.get(index).map_or("?", String::as_str))
    };
    let mut failures = [load_balancer(fast), kill(apiserver(0), fast), hang(apiserver(1), fast), drain(apiserver(2), fast)];
    // The load balancer fails first: most clusters depend on one.
    if let Some(rest) = failures.get_mut(1..) {
        rest.shuffle(&mut random);
    }
    let healthy = phase("all healthy", "Everything works, with and without prismesh.", Action::Nothing, fast, (5.0, 2.0));
    std::iter::once(healthy).chain(failures.into_iter().flatten()).collect()
}

/// `seconds`: the duration, and the duration with `--fast`.
fn phase(name: &str, description: &str, action: Action, fast: bool, seconds: (f64, f64)) -> Phase {
    let duration = Duration::from_secs_f64(if fast { seconds.1 } else { seconds.0 });
    Phase { name: name.to_owned(), description: description.to_owned(), action, duration }
}

fn load_balancer(fast: bool) -> Vec<Phase> {
    vec![
        phase(
            "load balancer hangs",
            "The load balancer hangs (SIGSTOP). It still accepts connections, but forwards nothing.",
            Action::SuspendLoadBalancer,
            fast,
            (5.0, 2.0),
        ),
        phase(
            "load balancer killed",
            "The load balancer is killed (SIGKILL). Its connections are closed, and new ones are refused.",
            Action::KillLoadBalancer,
            fast,
            (4.0, 1.5),
        ),
        phase("load balancer back", "The load balancer is started again.", Action::StartLoadBalancer, fast, (3.0, 1.0)),
    ]
}

fn kill((index, name): (usize, &str), fast: bool) -> Vec<Phase> {
    vec![
        phase(
            &format!("{name} killed"),
            &format!("{name} is killed (SIGKILL). Its connections are closed, and new ones are refused."),
            Action::Kill(index),
            fast,
            (6.0, 2.0),
        ),
        phase(&format!("{name} back"), &format!("{name} is started again."), Action::Start(index), fast, (4.0, 2.0)),
    ]
}

fn hang((index, name): (usize, &str), fast: bool) -> Vec<Phase> {
    vec![
        phase(
            &format!("{name} hangs"),
            &format!("{name} hangs (SIGSTOP). Its port still accepts connections, so a TCP check does not notice."),
            Action::Suspend(index),
            fast,
            (10.0, 5.0),
        ),
        phase(&format!("{name} resumes"), &format!("{name} continues (SIGCONT)."), Action::Resume(index), fast, (4.0, 2.0)),
    ]
}

fn drain((index, name): (usize, &str), fast: bool) -> Vec<Phase> {
    vec![
        phase(
            &format!("{name} shuts down"),
            &format!(
                "{name} shuts down (SIGTERM). For 5 s it reports that it is not ready and serves all requests, then it exits."
            ),
            Action::Terminate(index),
            fast,
            (7.0, 6.0),
        ),
        phase(&format!("{name} back"), &format!("{name} is started again."), Action::Start(index), fast, (4.0, 1.5)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apiservers() -> Vec<String> {
        ["api-1", "api-2", "api-3"].map(str::to_owned).to_vec()
    }

    #[test]
    fn another_seed_gives_other_phases() {
        let names = |seed| phases(seed, &apiservers(), false).into_iter().map(|phase| phase.name).collect::<Vec<_>>();
        assert!((0..20).any(|seed| names(seed) != names(7)));
    }

    #[test]
    fn every_apiserver_fails_and_recovers() {
        for seed in 0..20 {
            let actions: Vec<Action> = phases(seed, &apiservers(), false).into_iter().map(|phase| phase.action).collect();
            for index in 0..3 {
                let failure = [Action::Kill(index), Action::Suspend(index), Action::Terminate(index)];
                let recovery = [Action::Start(index), Action::Resume(index)];
                let failed = actions.iter().position(|action| failure.contains(action));
                let recovered = actions.iter().position(|action| recovery.contains(action));
                assert!(failed.is_some() && failed < recovered, "api-{} in {actions:?}", index + 1);
            }
        }
    }

    #[test]
    fn the_demo_takes_a_minute_or_half_of_it() {
        let seconds = |fast| phases(1, &apiservers(), fast).iter().map(|phase| phase.duration).sum::<Duration>().as_secs();
        assert!((45..=60).contains(&seconds(false)), "{}", seconds(false));
        assert!((20..=28).contains(&seconds(true)), "{}", seconds(true));
    }
}
