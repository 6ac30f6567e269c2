//! What the agent reports about itself and its cluster: the status, the verdict, metrics and the
//! cluster view. `src/admin` serves them.

pub(super) mod backend;
pub(crate) mod cluster_view;
pub(super) mod counters;
mod facts;
pub(super) mod metrics;
pub(crate) mod root_problems;
pub(super) mod timeline;
