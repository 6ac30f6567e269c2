//! `list`: all scenarios.

use clap::Args;

use super::support::selection::first_sentence;
use super::support::table::Table;
use crate::scenarios;
use crate::sim::scenario::{Class, Scenario};

#[derive(Debug, Args)]
pub struct List {
    /// List only quick scenarios, of at most 90 virtual seconds.
    #[arg(long, conflicts_with = "long")]
    quick: bool,
    /// List only long scenarios.
    #[arg(long)]
    long: bool,
}

impl List {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        let mut table = Table::new(&["scenario", "class", "min nodes", "seconds", "description"]);
        for scenario in scenarios::ALL.iter().filter(|scenario| self.wants(scenario)) {
            let smallest = scenario.draw(1, true);
            table.row(vec![
                scenario.name.to_owned(),
                scenario.class.name().to_owned(),
                smallest.cluster.nodes.len().to_string(),
                (smallest.lasts / 1_000).to_string(),
                first_sentence(scenario.description).to_owned(),
            ]);
        }
        for line in table.lines() {
            say!("{line}");
        }
        Ok(true)
    }

    fn wants(&self, scenario: &Scenario) -> bool {
        match scenario.class {
            Class::Quick => !self.long,
            Class::Long => !self.quick,
        }
    }
}
