//! `list`: all scenarios.

use super::table;
use crate::scenarios;
use crate::sim::scenario::Scenario;

pub(super) fn print() {
    let row = |scenario: &Scenario| {
        let smallest = scenario.draw(1, true);
        let first_sentence = scenario
            .description
            .split_inclusive(". ")
            .next()
            .unwrap_or_default();
        [
            scenario.name.to_owned(),
            format!("{:?}", scenario.class).to_lowercase(),
            smallest.cluster.nodes.len().to_string(),
            (smallest.lasts / 1_000).to_string(),
            first_sentence.to_owned(),
        ]
    };
    table::print(
        ["scenario", "class", "min nodes", "seconds", "description"],
        scenarios::all().map(row),
    );
}
