//! How a plan is run.

use super::node::mutation::Mutation;
use crate::sim::model::state::Ms;

#[derive(Clone, Default)]
pub(crate) struct RunOptions {
    /// A deliberate defect of all agents.
    pub(crate) mutation: Option<&'static Mutation>,
    /// `tracing` filter of the agents' logs, for standard error.
    pub(crate) log: Option<String>,
    pub(crate) by: Forwarder,
    /// Query the status of this node's agent at this time.
    pub(crate) query: Option<(String, Ms)>,
}

/// What forwards the traffic of a node's clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Forwarder {
    /// prismesh
    #[default]
    Prismesh,
    /// the load balancer alone
    Balancer,
    /// a model of the rules that KubePrism publishes, not KubePrism itself
    KubeprismModel,
}
