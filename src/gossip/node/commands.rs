//! Carries out what the agent asks for.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{error, info};

use super::{Node, SAVE_INTERVAL};
use crate::engine::Event;
use crate::engine::endpoint::{Endpoint, NodeId};
use crate::engine::event::AgentState;
use crate::engine::policy;
use crate::gossip::wire::Record;
use crate::gossip::{Command, INTERVAL, LocalState, unpoisoned};

impl Node {
    pub(super) async fn handle(&mut self, command: Command) {
        match command {
            Command::Publish { urgent } => self.publish(urgent).await,
            Command::Reload => self.reload().await,
            Command::Forget(item, done) => {
                let result = self.shared.exchange().forget(Instant::now(), &item);
                // The caller may have gone.
                let _ = done.send(result);
            }
            Command::Leave => self.leave().await,
            #[cfg(test)]
            Command::StopChitchat => self.chitchat_failed(&anyhow::anyhow!("a test ends it")),
            #[cfg(test)]
            Command::Panic => panic!("a test wants it"),
        }
    }

    fn state(&self) -> LocalState {
        let state = unpoisoned(&self.shared.state).clone();
        if self.leaving.is_some() { LocalState { agent: AgentState::Leaving, ..state } } else { state }
    }

    async fn publish(&mut self, urgent: bool) {
        let observations = self.state().health.observations;
        self.shared.exchange().observe(Instant::now(), observations, urgent);
        self.publish_record(false);
        self.publish_to_core().await;
    }

    /// Signs and publishes this core member's record, if it has changed or is to be signed again.
    pub(super) fn publish_record(&self, again: bool) {
        let Some(current) = self.identity.current().filter(|_| self.settings.core) else { return };
        let state = self.state();
        let mut exchange = self.shared.exchange();
        let last = exchange.catalog.record(self.shared.node).filter(|last| last.generation == current.generation);
        // Other nodes hold one record for each name. While two machines have this name, each names the endpoints of both.
        let namesake =
            exchange.catalog.namesake.as_ref().filter(|other| other.gossip.first().copied() == self.identity.namesake());
        let theirs = namesake.into_iter().flat_map(|other| &other.endpoints).filter(|one| !state.endpoints.contains(&one.addr()));
        let endpoints = state.endpoints.iter().copied().map(Endpoint::from).chain(theirs.copied());
        let record = Record {
            name: self.settings.name.clone(),
            generation: current.generation,
            version: last.map_or(1, |last| last.version + 1),
            role: state.role,
            agent: state.agent,
            apiserver: state.health.apiserver,
            endpoints: endpoints.take(policy::MAX_ENDPOINTS_PER_MEMBER).collect(),
            gossip: vec![current.addr],
        };
        let is_new = last.is_none_or(|last| Record { version: record.version, ..last.clone() } != record);
        if (again || is_new) && exchange.publish(Instant::now(), record).is_none() {
            error!("this node's record cannot be signed, or does not fit; the last one stays published");
        }
    }

    /// Takes the keys and networks that are in the settings now.
    async fn reload(&mut self) {
        self.settings = unpoisoned(&self.shared.settings).clone();
        self.shared.exchange().set_keyring(Instant::now(), self.settings.keyring.clone());
        if let Some(chitchat) = &mut self.chitchat {
            chitchat.forget_senders();
        }
        if self.filter.allow != self.settings.allow {
            self.filter.allow.clone_from(&self.settings.allow);
            self.announce_all();
        }
        self.publish_record(true);
        self.publish_to_core().await;
    }

    /// Hands what gossip knows now to the agent, which writes it to disk.
    pub(super) fn save(&mut self) {
        self.next_save = Instant::now() + SAVE_INTERVAL;
        let state = self.shared.exchange().saved_state();
        self.settings.saved.send_replace(Some(state));
    }

    /// An administrator has removed another node.
    pub(super) fn node_removed(&mut self, node: NodeId, dropped: bool) {
        if dropped {
            let exchange = self.shared.exchange();
            let name = exchange.catalog.removals().map(|(removal, _)| &removal.name).find(|name| NodeId::of(name) == node);
            let name = name.map(String::as_str).unwrap_or_default();
            info!(
                node = %name, "a node was removed from the cluster by an administrator: its endpoints go, unless another node advertises them"
            );
        }
        self.outbox.put(Event::NodeRemoved { node });
        self.save();
    }

    /// Publishes that this agent leaves. Gossip ends when the others have had time to hear it.
    async fn leave(&mut self) {
        let delay = if self.identity.current().is_some() { 2 * INTERVAL } else { Duration::ZERO };
        self.leaving.get_or_insert(Instant::now() + delay);
        self.shared.exchange().leave(Instant::now());
        self.publish(false).await;
    }
}
