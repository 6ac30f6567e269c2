//! Measurements besides the invariants: how figures grow with the cluster, what priors are worth, and how the model compares with
//! real sockets.

pub(crate) mod calibration;
pub(crate) mod growth;
pub(crate) mod limits;
pub(crate) mod priors;
