//! Smaller variants of a plan, for finding the smallest one that still breaks a promise.

use super::Plan;
use super::check::check;

/// The valid plans that are one step simpler, with the largest reduction first.
pub(crate) fn candidates(plan: &Plan) -> Vec<Plan> {
    let mut all = Vec::new();
    let mut add = |change: &dyn Fn(&mut Plan)| {
        let mut smaller = plan.clone();
        change(&mut smaller);
        if smaller != *plan && check(&smaller).is_ok() {
            all.push(smaller);
        }
    };
    for step in 0..plan.steps.len() {
        add(&|plan| drop(plan.steps.remove(step)));
    }
    for group in 0..plan.cluster.nodes.len() {
        add(&|plan| drop(plan.cluster.nodes.remove(group)));
        add(&|plan| {
            let count = &mut plan.cluster.nodes[group].count;
            *count = count.div_ceil(2);
        });
    }
    add(&|plan| plan.cluster.pods = 0);
    add(&|plan| plan.cluster.kubelet_watches = 1);
    add(&|plan| plan.cluster.leader_watches = 1);
    add(&|plan| plan.cluster.execs = 0);
    add(&|plan| plan.cluster.quiet = 0);
    add(&|plan| plan.cluster.downloads = 0);
    add(&|plan| plan.cluster.request_every = 0);
    add(&|plan| plan.cluster.leaders /= 2);
    add(&|plan| plan.lasts = plan.lasts * 3 / 4_000 * 1_000);
    for step in 0..plan.steps.len() {
        add(&|plan| {
            if let Some(lasts @ 2_000..) = &mut plan.steps[step].lasts {
                *lasts = *lasts / 2_000 * 1_000;
            }
        });
    }
    all
}
