//! Values over time, for plots.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::sim::model::state::Ms;
use crate::sim::play::run::RunResult;

const SECOND: Ms = 1_000;
/// Maximum number of steps, which is what a plot can show.
const MAX_STEPS: Ms = 240;
/// The node controller considers a node NotReady when its lease is older, in ms.
const LEASE_GRACE: Ms = 40_000;

pub(crate) fn of(result: &RunResult) -> Timelines {
    let step_ms = width(result.ended);
    let steps = usize::try_from(result.ended / step_ms).unwrap_or(0) + 1;
    let none = vec![0; steps];
    let mut lines = Timelines {
        step_ms,
        answered_by: BTreeMap::new(),
        failed: none.clone(),
        slowest_ms: none.clone(),
        not_ready: none.clone(),
        lease_age_s: Vec::new(),
        faults: none.clone(),
    };
    let place = |at: Ms| usize::try_from(at / step_ms).unwrap_or(usize::MAX).min(steps - 1);
    for client in result.log.clients.iter().filter(|client| client.kind.is_proxied()) {
        if let (Some(first), Some(hello)) = (client.first_byte, client.hello) {
            let upstream = client.upstream.and_then(|conn| result.log.upstreams.get(&conn));
            let name = upstream.map_or_else(|| "?".to_owned(), |upstream| result.name_of(upstream.to));
            lines.answered_by.entry(name).or_insert_with(|| none.clone())[place(first)] += 1;
            let slowest = &mut lines.slowest_ms[place(hello)];
            *slowest = (*slowest).max(u32::try_from(first - hello).unwrap_or(u32::MAX));
        } else if client.failed() {
            lines.failed[place(client.ended.map_or(client.opened, |(at, _)| at))] += 1;
        }
    }
    for (step, line) in (0_u64..).zip(&mut lines.faults) {
        let max = result.history.during(step * step_ms, (step + 1) * step_ms - 1).map(|state| state.faults).max();
        *line = u32::try_from(max.unwrap_or(0)).unwrap_or(u32::MAX);
    }
    if result.plan.cluster.kubelets {
        leases(result, &mut lines, place);
    }
    lines
}

/// Duration of a step: whole seconds.
fn width(lasts: Ms) -> Ms {
    (lasts / MAX_STEPS).div_ceil(SECOND).max(1) * SECOND
}

fn leases(result: &RunResult, lines: &mut Timelines, place: impl Fn(Ms) -> usize) {
    lines.lease_age_s = vec![0; lines.faults.len()];
    for (second, ages) in (0_u64..).zip(lease_ages(result)) {
        let step = place(second * SECOND);
        let late = ages.iter().filter(|age| **age > LEASE_GRACE).count();
        let oldest = ages.iter().max().map_or(0, |age| age / 1_000);
        lines.not_ready[step] = lines.not_ready[step].max(u32::try_from(late).unwrap_or(u32::MAX));
        lines.lease_age_s[step] = lines.lease_age_s[step].max(u32::try_from(oldest).unwrap_or(u32::MAX));
    }
}

/// For each second: the time since each running node renewed its lease, or started.
pub(crate) fn lease_ages(result: &RunResult) -> impl Iterator<Item = Vec<Ms>> {
    let came: Vec<Ms> = (0..result.names.len()).map(|machine| result.history.came_up(machine).unwrap_or(0)).collect();
    (0..=result.ended / SECOND).map(move |second| {
        let now = second * SECOND;
        let machines = &result.history.at(now).machines;
        let age = |machine: usize| {
            let renewals = result.log.leases.get(&machine).map_or(&[][..], Vec::as_slice);
            let last = renewals.partition_point(|at| *at <= now).checked_sub(1).map_or(came[machine], |last| renewals[last]);
            now.saturating_sub(last)
        };
        (0..result.names.len()).filter(|machine| machines[*machine].up).map(age).collect()
    })
}

/// Values over time, one for each [`Timelines::step_ms`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Timelines {
    pub(crate) step_ms: Ms,
    /// New connections answered, by upstream.
    pub(crate) answered_by: BTreeMap<String, Vec<u32>>,
    /// Connections that ended without an answer, although their client had not given up.
    pub(crate) failed: Vec<u32>,
    /// Slowest first byte, in ms.
    pub(crate) slowest_ms: Vec<u32>,
    /// Nodes whose lease is older than 40 s.
    pub(crate) not_ready: Vec<u32>,
    /// The oldest lease of all running nodes, in s.
    #[serde(default)]
    pub(crate) lease_age_s: Vec<u32>,
    /// Faults in force.
    pub(crate) faults: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_whole_seconds_and_fit_a_plot() {
        assert_eq!(width(90_000), 1_000);
        assert_eq!(width(240_000), 1_000);
        for lasts in [241_000, 3_600_000, 9_000_001] {
            assert!(lasts / width(lasts) <= MAX_STEPS, "{lasts}");
            assert_eq!(width(lasts) % 1_000, 0);
        }
    }
}
