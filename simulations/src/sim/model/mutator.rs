//! Deliberate defects, one for each promise. They show that the judge notices a broken promise.
//!
//! A mutator acts on the agent's sockets, files or settings, and never on its engine. It therefore
//! works with any engine.

use serde::{Deserialize, Serialize};

/// The discriminant is the number of the promise.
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
