//! The other core members, as chitchat shows them to this core member. The table is empty on a
//! worker.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tokio::time::Instant;

use super::worker_table::Observed;
use super::{AgentInfo, Catalog, NodeId};
use crate::engine::event::Observation;
use crate::engine::verdict::Level;

#[derive(Clone, Debug)]
pub(crate) struct CoreMember {
    pub(crate) generation: u64,
    pub(crate) addr: SocketAddr,
    pub(crate) live: bool,
    pub(crate) heartbeat: u64,
    /// When the heartbeat last advanced; [`None`] if it has not since this node started.
    /// [`CoreTable::update`] sets it.
    pub(crate) heard: Option<Instant>,
    pub(crate) observations: Vec<Observation>,
    pub(crate) info: Option<AgentInfo>,
    pub(crate) verdict: Option<Level>,
    /// The member says that another machine uses its name.
    pub(crate) has_namesake: bool,
}

/// Dead members stay as long as they have a record.
#[derive(Default)]
pub(crate) struct CoreTable(BTreeMap<NodeId, CoreMember>);

impl CoreTable {
    /// Replaces the members, and returns the previous table. While chitchat `is_settling` after a
    /// restart or a stall, it may not have heard all members yet, so those that were live stay
    /// live.
    pub(super) fn update(
        &mut self,
        now: Instant,
        mut members: BTreeMap<NodeId, CoreMember>,
        is_settling: bool,
        catalog: &Catalog,
    ) -> CoreTable {
        for (node, member) in &mut members {
            member.heard = match self.0.get(node) {
                Some(before) if before.heartbeat == member.heartbeat => before.heard,
                // Nothing has been heard yet of a member that was dead when it first appeared.
                before => (before.is_some() || member.live).then_some(now),
            };
        }
        for (node, before) in &self.0 {
            let stays_live = is_settling && before.live;
            // chitchat forgets dead members after a while.
            if members
                .get(node)
                .is_none_or(|member| stays_live && !member.live)
                && catalog.record(*node).is_some()
            {
                members.insert(
                    *node,
                    CoreMember {
                        live: stays_live,
                        ..before.clone()
                    },
                );
            }
        }
        std::mem::replace(self, CoreTable(members))
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&CoreMember> {
        self.0.get(&node)
    }

    pub(super) fn live_generations(&self) -> BTreeSet<(NodeId, u64)> {
        self.0
            .iter()
            .filter(|(_, member)| member.live)
            .map(|(node, member)| (*node, member.generation))
            .collect()
    }

    pub(crate) fn live_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.0
            .values()
            .filter(|member| member.live)
            .map(|member| member.addr)
    }

    /// The addresses of the members that this node has heard, whether they are still live or not.
    pub(crate) fn heard_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.0
            .values()
            .filter(|member| member.heard.is_some())
            .map(|member| member.addr)
    }

    /// The observations of live members.
    pub(super) fn observations(&self) -> impl Iterator<Item = Observed<'_>> {
        let live = self.0.values().filter(|member| member.live);
        live.flat_map(|member| {
            member
                .observations
                .iter()
                .map(|seen| (member.addr.ip(), seen))
        })
    }
}
