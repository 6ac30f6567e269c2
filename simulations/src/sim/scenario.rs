//! A scenario: a plan that is drawn from a seed, and what is expected of its run.

use crate::sim::judge::expectations::Expectations;
use crate::sim::model::draw::Draw;
use crate::sim::plan::Plan;
use crate::sim::plan::setup::Setup;

#[derive(Clone, Copy)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) class: Class,
    pub(crate) plan: fn(&Setup) -> Plan,
    /// Requirements besides the invariants.
    pub(crate) expect: fn(&Expectations<'_>),
    /// Parts of the errors that agents are expected to log.
    pub(crate) errors: &'static [&'static str],
}

impl Scenario {
    /// The defaults: a cluster without faults, and no requirements besides the invariants.
    pub(crate) const QUICK: Scenario = Scenario {
        name: "",
        description: "",
        class: Class::Quick,
        plan: |setup| Plan::new(setup.cluster(&[1, 2, 3, 5]), 60_000),
        expect: |_| {},
        errors: &[],
    };
    pub(crate) const LONG: Scenario = Scenario {
        class: Class::Long,
        ..Scenario::QUICK
    };

    /// The plan of a seed. `smallest` uses as few nodes as the scenario permits.
    pub(crate) fn draw(&self, seed: u64, smallest: bool) -> Plan {
        (self.plan)(&Setup {
            draw: Draw::of_scenario(seed, self.name),
            smallest,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    /// At most 90 virtual seconds.
    Quick,
    Long,
    /// A cluster of a fixed size, with up to 5,000 nodes. `sweep` runs it only if `--only` names
    /// it.
    Growth,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::scenarios;
    use crate::sim::plan::Step;
    use crate::sim::plan::setup::{MAX_NODES, MIN_NODES};

    const SEEDS: u64 = 200;
    /// Maximum duration of a quick scenario, in ms.
    const QUICK: u64 = 90_000;
    /// Scenarios that need more than [`MAX_NODES`] nodes, because many nodes fail or join.
    const LARGER: &[&str] = &[
        "control-planes-replaced-often",
        "chaos",
        "chaos-for-minutes",
        "control-planes-replaced",
        "control-planes-replaced-unseen",
        "control-planes-replaced-unseen-for-long",
        "control-planes-replaced-while-idle",
        "control-planes-stopped-in-turn",
        "herd-after-recovery",
        "hostile-worker",
        "many-nodes-join",
        "failure-in-large-cluster",
        "new-node-among-far-apiservers",
    ];
    /// A scenario may have one more node that joins later.
    const JOINS: usize = 1;

    #[test]
    fn plans_are_valid_and_as_long_and_as_large_as_their_class() {
        for scenario in scenarios::all().filter(|scenario| scenario.class != Class::Growth) {
            let smallest = scenario.draw(1, true).cluster.nodes.len();
            for seed in 0..SEEDS {
                let (plan, name) = (
                    scenario.draw(seed, false),
                    format!("{} with seed {seed}", scenario.name),
                );
                assert_eq!(plan.problem(), None, "{name}");
                assert_eq!(
                    scenario.draw(seed, true).problem(),
                    None,
                    "{name}, smallest"
                );
                assert_eq!(
                    plan.lasts <= QUICK,
                    scenario.class == Class::Quick,
                    "{name} lasts {} ms",
                    plan.lasts
                );
                let over = plan
                    .steps
                    .iter()
                    .map(|step| step.at + step.lasts.unwrap_or(0))
                    .max()
                    .unwrap_or(0);
                assert!(
                    over <= plan.lasts,
                    "{name} ends before its last step, at {over} ms"
                );
                let nodes = plan.cluster.nodes.len();
                let max = if LARGER.contains(&scenario.name) {
                    usize::MAX
                } else {
                    MAX_NODES + JOINS
                };
                assert!(
                    (MIN_NODES..=max).contains(&nodes) && smallest <= nodes,
                    "{name} has {nodes} nodes, {smallest} at least"
                );
            }
        }
    }

    #[test]
    fn chaos_has_at_least_three_steps_and_covers_all_kinds_of_faults() {
        let kind = |step: &Step| {
            format!("{:?}", step.what)
                .split([' ', '{'])
                .next()
                .map(str::to_owned)
        };
        let chaos = scenarios::all()
            .find(|scenario| scenario.name == "chaos")
            .expect("a scenario");
        let plans: Vec<Plan> = (0..SEEDS).map(|seed| chaos.draw(seed, false)).collect();
        assert!(plans.iter().all(|plan| plan.steps.len() >= 3));
        let kinds: BTreeSet<String> = plans
            .iter()
            .flat_map(|plan| &plan.steps)
            .filter_map(kind)
            .collect();
        assert_eq!(kinds.len(), 33, "{kinds:?}");
    }
}
