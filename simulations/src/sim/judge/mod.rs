//! Checks of a run.

pub(crate) mod expectations;
pub(crate) mod invariants;
pub(crate) mod limits;
pub(crate) mod mutators;
pub(crate) mod queries;
