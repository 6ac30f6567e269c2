//! Prints and compares the figures of two halves of the workers: first that with the load balancer,
//! then that with prismesh.

#![expect(clippy::print_stdout, reason = "the output of the command")]

use std::time::Duration;

use anyhow::{Result, ensure};

/// A time may be longer by this much through prismesh. The kubelets' 10 s heartbeats are not in
/// step, and by chance the load balancer may have no client on the apiserver that fails.
pub(super) const TOLERANCE: Duration = Duration::from_secs(10);

/// The state of one half at a moment, or its worst state during a fault.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Figures {
    pub(super) not_ready: usize,
    pub(super) lease_age: Duration,
    /// For how long new pods have not been running.
    pub(super) pod_wait: Duration,
    pub(super) watch_silence: Duration,
    pub(super) connections: usize,
    pub(super) failed_connections: usize,
}

impl Figures {
    pub(super) fn keep_worse(&mut self, other: &Figures) {
        self.not_ready = self.not_ready.max(other.not_ready);
        self.lease_age = self.lease_age.max(other.lease_age);
        self.pod_wait = self.pod_wait.max(other.pod_wait);
        self.watch_silence = self.watch_silence.max(other.watch_silence);
    }
}

/// Fails if a figure is worse through prismesh.
pub(super) fn compare(halves: &[Figures; 2], nodes: usize, pod_tolerance: Duration) -> Result<()> {
    let count = |[one, other]: [(usize, usize); 2]| {
        (
            [one, other].map(|(part, all)| format!("{part} of {all}")),
            other.0 > one.0,
        )
    };
    let time = |[one, other]: [Duration; 2], tolerance| {
        (
            [one, other].map(|time| format!("{:.1} s", time.as_secs_f64())),
            other > one + tolerance,
        )
    };
    let rows = [
        (
            "nodes NotReady",
            count(halves.map(|half| (half.not_ready, nodes))),
        ),
        (
            "oldest node lease",
            time(halves.map(|half| half.lease_age), TOLERANCE),
        ),
        (
            "new pods ran after",
            time(halves.map(|half| half.pod_wait), pod_tolerance),
        ),
        (
            "longest silence of a watch",
            time(halves.map(|half| half.watch_silence), TOLERANCE),
        ),
        (
            "failed connections",
            count(halves.map(|half| (half.failed_connections, half.connections))),
        ),
    ];
    println!("\n{:28}{:>15}{:>15}", "", "load balancer", "prismesh");
    for (name, ([load_balancer, prismesh], is_worse)) in &rows {
        println!(
            "{name:28}{load_balancer:>15}{prismesh:>15}{}",
            if *is_worse { "  WORSE" } else { "" }
        );
    }
    ensure!(
        halves.iter().all(|half| half.connections > 0),
        "no connection was tried"
    );
    ensure!(
        rows.iter().all(|(_, (_, is_worse))| !is_worse),
        "the fault was worse through prismesh"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_figure_that_is_worse_through_prismesh_fails() {
        let (good, long) = (
            Figures {
                connections: 9,
                ..Figures::default()
            },
            2 * TOLERANCE,
        );
        for bad in [
            Figures {
                not_ready: 1,
                ..good
            },
            Figures {
                lease_age: long,
                ..good
            },
            Figures {
                pod_wait: long,
                ..good
            },
            Figures {
                watch_silence: long,
                ..good
            },
            Figures {
                failed_connections: 1,
                ..good
            },
        ] {
            assert!(compare(&[good, bad], 2, long / 2).is_err(), "{bad:?}");
            assert!(compare(&[bad, good], 2, long / 2).is_ok(), "{bad:?}");
        }
    }
}
