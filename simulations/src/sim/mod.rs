//! Whole clusters in virtual time: the agent that ships, over a modelled world.
//!
//! | module | holds |
//! |---|---|
//! | `model` | the modelled world: its state over time, network, apiservers, clients and load balancers |
//! | `plan` | what a run does: the cluster, its faults and when they happen; also as a file |
//! | `play` | runs a plan: agents on modelled machines, faults on time, one thread, one seed |
//! | `judge` | what must hold in every run, what one scenario expects, and the deliberate defects that test both |
//! | `scenario` | a plan and its expectations under a name |
//! | `results` | the figures of a run, the baseline, and the HTML page |
//! | `cli` | the command line |
//!
//! Each module imports only from those above it. `tests/architecture` checks that.

pub mod cli;
pub(crate) mod judge;
pub(crate) mod model;
pub(crate) mod plan;
pub(crate) mod play;
pub(crate) mod results;
pub(crate) mod scenario;
