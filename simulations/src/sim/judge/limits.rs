//! Limits on probes and gossip.

/// Maximum number of periodic probes of one endpoint by other nodes, per second.
const MAX_PROBES: usize = 22;

/// Number of nodes up to which [`MAX_PROBES`] holds.
const MAX_NODES: usize = 200;

/// Maximum gossip of a worker in kB/s. Normally it sends 0.14; while no core member answers, it
/// tries two addresses per second, and more at first.
pub(crate) const WORKER_GOSSIP: f64 = 3.4;

/// Maximum gossip of a core member in kB/s: a part for each other core member, and one for each
/// answer to a worker.
pub(crate) fn gossip(core: f64, members: f64) -> f64 {
    let period = (members / 125.0).clamp(4.0, 30.0);
    8.0 + 2.2 * core + 0.3 * members / period
}

/// Maximum number of periodic probes of one endpoint by this many other nodes, per second;
/// [`None`]: no limit.
pub(crate) fn probes(nodes: usize) -> Option<usize> {
    (nodes <= MAX_NODES).then_some(MAX_PROBES)
}
