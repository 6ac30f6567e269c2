//! Deliberate defects of the agent, one for each promise in docs/design/ARCHITECTURE.md. They show
//! that the module `judge`, which checks each run, notices a broken promise.
//!
//! A mutator acts on the agent's sockets, files or settings, and never on its engine. It therefore
//! keeps working when the engine changes.

use serde::{Deserialize, Serialize};

/// A deliberate defect. Its discriminant is the number of the promise that it breaks;
/// docs/design/ARCHITECTURE.md lists the promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub(crate) enum Mutator {
    /// Breaks promise 1: the agent accepts only one client at a time
    OneConnection = 1,
    /// Breaks promise 2: the agent's resets do not reach its clients
    NeverResets,
    /// Breaks promise 3: the agent's connections end as soon as their apiserver pauses
    ResetsEarly,
    /// Breaks promise 4: the redirect outlives the agent
    FailsClosed,
    /// Breaks promise 5: a reset discards the bytes that the agent has not read yet
    LosesBytes,
    /// Breaks promise 6: the agent knows only the load balancer
    BalancerOnly,
    /// Breaks promise 7: the agent's files are deleted before each start
    Forgets,
    /// Breaks promise 8: the agent sends each probe 50 times
    ProbesOften,
}
