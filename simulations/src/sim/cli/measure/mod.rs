//! Subcommands that measure: cluster size, priors, and the model against real sockets.

pub(crate) mod calibrate;
pub(crate) mod growth;
pub(crate) mod priors;
