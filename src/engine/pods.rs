//! What the engine and the root service tell each other about pods. Pods' traffic never reaches the
//! agent. During a fault, the root service acts in each pod's network namespace instead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Endpoint;

/// What the root service should do now. All addresses are those that the Service `kubernetes` lists.
///
/// The orders are a state and not a series of commands, so a lost message or a restart loses nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodOrders {
    /// Report the pods' connections to these apiservers. Empty while all is well.
    pub watched: BTreeSet<Endpoint>,
    /// Keep new connections from these apiservers, which are watched too.
    pub avoided: BTreeSet<Endpoint>,
    /// Steer new connections to these apiservers. Empty if none is avoided.
    pub targets: BTreeSet<Endpoint>,
    /// Reset the connections to these avoided apiservers that have received no data for this time.
    pub emptied: BTreeMap<Endpoint, Duration>,
}

/// The connections of this node's pods, by watched apiserver.
pub type PodConnections = BTreeMap<Endpoint, PodUsage>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodUsage {
    pub connections: u32,
    /// A client has sent data within [`CLIENT_WAITS_FOR`](super::policy::CLIENT_WAITS_FOR), so it may
    /// be a leader. Any pod can cause this, and it only brings a probe forward.
    pub is_active: bool,
}
