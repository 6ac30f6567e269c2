//! `explain`: the output of `prismesh explain` for one node at one time of a run.

use clap::Args;

use super::selection::ScenarioArgs;
use crate::sim::model::state::Ms;
use crate::sim::play::run::{self, RunOptions};
use crate::span::{self, Span};

/// Maximum time until an agent answers, in ms.
const ANSWER_TIMEOUT: Ms = 6_000;

#[derive(Debug, Args)]
pub struct ExplainArgs {
    #[command(flatten)]
    selection: ScenarioArgs,
    /// Name of the node.
    #[arg(long)]
    node: String,
    /// Time since the start of the run, such as 12.5s. A number without a unit is in milliseconds.
    #[arg(long, value_parser = span::parse, value_name = "TIME")]
    at: Ms,
    /// Print the complete status as JSON.
    #[arg(long)]
    json: bool,
}

impl ExplainArgs {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        let (name, (_, mut plan)) = (self.selection.name(), self.selection.select()?);
        anyhow::ensure!(
            self.at <= plan.lasts,
            "--at {}: {name} ends at {}",
            Span(self.at),
            Span(plan.lasts)
        );
        let names = plan.names();
        anyhow::ensure!(
            names.contains(&self.node),
            "--node {}: {name} has no such node; its nodes are {}",
            self.node,
            names.join(", ")
        );
        plan.lasts = plan.lasts.min(self.at + ANSWER_TIMEOUT);
        let query = Some((self.node.clone(), self.at));
        let options = RunOptions {
            query,
            mutation: self.selection.mutator,
            ..RunOptions::default()
        };
        let result = run::run(&plan, self.selection.seed, &options)
            .map_err(|error| self.selection.located(error))?;
        match result.status {
            Some(Ok(status)) if self.json => {
                let status: serde_json::Value = serde_json::from_slice(&status)?;
                say!("{status:#}");
                Ok(true)
            }
            Some(Ok(status)) => {
                say!("{} at {}", self.node, Span(self.at));
                say!(
                    "{}",
                    prismesh::internal::cli::explanation(&status)?.trim_end()
                );
                Ok(true)
            }
            Some(Err(why)) => {
                say!("{} at {}: {why}", self.node, Span(self.at));
                Ok(false)
            }
            None => anyhow::bail!("the run did not query the agent"),
        }
    }
}
