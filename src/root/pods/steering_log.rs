//! Logs where pods are steered. One late ping steers them for a moment, so a change is logged only
//! once it has lasted.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

use super::plan::SteeringPlan;
use crate::support::text::list;

const SETTLING_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct SteeringLog {
    /// The avoided apiservers and the targets in the last line; [`None`] if pods were not steered.
    logged: Option<(BTreeSet<SocketAddr>, Vec<SocketAddr>)>,
    differs_since: Option<Instant>,
}

impl SteeringLog {
    pub(super) fn update(&mut self, plan: &SteeringPlan) {
        let steering = plan
            .steers_all_pods()
            .then(|| (plan.avoided.clone(), plan.targets.clone()));
        if steering != self.logged {
            let since = *self.differs_since.get_or_insert_with(Instant::now);
            if since.elapsed() < SETTLING_TIME {
                return;
            }
            match &steering {
                Some((from, to)) => info!(from = %list(from), to = %list(to), "steering pods"),
                None => info!("no longer steering all pods"),
            }
        }
        self.logged = steering;
        self.differs_since = None;
    }

    /// Whether a change waits for a later [`SteeringLog::update`].
    pub(super) fn is_pending(&self) -> bool {
        self.differs_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "lab::virtual_time")]
    async fn only_changes_that_last_a_second_are_logged() {
        let [failed, ready] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 6443)));
        let idle = SteeringPlan::new("10.96.0.1:443".parse().unwrap());
        let steering = SteeringPlan {
            listed: [failed, ready].into(),
            avoided: [failed].into(),
            targets: vec![ready],
            ..idle.clone()
        };
        let mut log = SteeringLog::default();
        for (plan, millis, says_steering) in [
            (&steering, 900, false),
            (&idle, 100, false),
            (&steering, 900, false),
            (&steering, 200, true),
            (&idle, 900, true),
            (&idle, 200, false),
        ] {
            log.update(plan);
            tokio::time::advance(Duration::from_millis(millis)).await;
            log.update(plan);
            assert_eq!(log.logged.is_some(), says_steering);
        }
    }
}
