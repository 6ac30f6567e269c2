//! `prismesh enable` and `prismesh disable`.
//!
//! These commands change the inputs of the root service, and start or stop the units. The service
//! writes the agent's files and loads the rules.

mod command;
pub(crate) mod disable;
pub(crate) mod enable;
mod install;
mod options;
mod plan;
mod proof;
mod publish;
mod units;
