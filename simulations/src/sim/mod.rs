//! Whole clusters in virtual time: the agent that ships, over a modelled world.
//!
//! | module | holds |
//! |---|---|
//! | `model` | the modelled world: its state over time, network, apiservers, clients and load balancer |
//! | `plan` | what a run does: the cluster and its faults, from a file or at random |
//! | `play` | runs a plan: agents on modelled machines, faults on time, one thread, one seed |
//! | `judge` | checks the eight promises against the world and its clients |
//! | `report` | the verdict as text, and the HTML timeline |
//! | `cli` | the command line |
//!
//! Each module imports only from those above it. `tests/architecture` checks that.

pub mod cli;
mod judge;
mod model;
mod plan;
mod play;
mod report;
