//! The interface through which the admin port reads the agent's state, and its errors.

use std::net::IpAddr;
use std::time::Duration;

use super::cluster::ClusterView;
use super::events::ClusterEvent;
use super::status::Status;
use crate::support::metrics::Metrics;
use crate::world::BoxFuture;

/// Time limit for a health check. An agent that needs longer counts as hung.
pub(crate) const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// What the admin port serves. The agent implements this trait.
pub(crate) trait Backend: Send + Sync {
    /// Checks that the agent's main loops respond.
    fn healthy(&self) -> BoxFuture<'_, Result<(), Unavailable>>;

    /// The result of `/readyz`. A standalone agent is ready while an upstream responds. An agent
    /// that the root service manages becomes ready once the node's clients are protected, and then
    /// stays ready.
    fn ready(&self) -> Result<(), Unavailable>;

    /// The answer to `/status`.
    fn status(&self) -> BoxFuture<'_, Result<Status, Unavailable>>;

    /// The answer to `/cluster.json`.
    fn cluster(&self) -> BoxFuture<'_, Result<ClusterView, Unavailable>>;

    /// The answer to `/events.json`, oldest first.
    fn events(&self) -> Result<Vec<ClusterEvent>, Unavailable>;

    /// The answer to `/metrics`.
    fn metrics(&self) -> BoxFuture<'_, Result<Metrics, Unavailable>>;

    fn node_name(&self) -> String;

    /// Whether this machine has the address now.
    fn has_address(&self, ip: IpAddr) -> bool;
}

/// Why a request is answered with 503. The message is the body.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("the engine's driver has ended")]
    DriverEnded,
    #[error("the engine's driver does not answer")]
    DriverStuck,
    #[error("an accept loop does not answer")]
    AcceptLoopStuck,
    #[error("the agent did not respond within {} s", HEALTH_TIMEOUT.as_secs())]
    HealthTimedOut,
    #[error("no upstream answers")]
    NoUpstream,
    /// The node has not yet been protected since the agent started. Contains the text of the node's
    /// verdict, which says why.
    #[error("{0}")]
    NotYetProtected(String),
    #[error("gossip does not run on this node")]
    NoGossip,
    /// This node is a worker. Contains the names of the control-plane nodes to ask instead.
    #[error("a worker does not know all nodes; ask a control-plane node [{}]", .0.join(", "))]
    NotControlPlane(Vec<String>),
}
