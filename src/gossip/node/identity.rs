//! This node's identity in gossip: its generation, its address, and whether another machine has its name.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use chitchat::ChitchatId;
use tokio::time::Instant;
use tracing::{error, info};

use super::Node;
use super::address::{self, Hints};
use super::core_link::Reconnect;
use super::generation::{Backoff, Generations};
use super::name_watch::{NameFinding, NameWatch};
use crate::gossip::core::ChitchatInstance;
use crate::gossip::exchange::CoreMember;

/// How often the advertised address is checked. It changes when two checks in a row find the same new one.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// chitchat has found all live core members within this time after a restart.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// If this process did not run for this long, the missing heartbeats say nothing about other members.
const MIN_STALL: Duration = Duration::from_millis(750);
/// chitchat has heard all live core members within this time after such a stall.
const STALL_RECOVERY_TIME: Duration = Duration::from_secs(2);
/// The subject of the note about a name conflict.
const NAME_CONFLICT: &str = "name conflict";

/// See the module.
pub(super) struct Identity {
    generations: Generations,
    backoff: Backoff,
    current: Option<Current>,
    names: NameWatch,
    /// When the members of chitchat were last read.
    last_sync: Instant,
    /// When the effects of the last stall of this process are over.
    recovered: Instant,
    next_address_check: Instant,
    /// The new address that the last check found.
    moved: Option<SocketAddr>,
}

/// The generation that runs.
#[derive(Clone, Copy)]
pub(super) struct Current {
    pub(super) generation: u64,
    pub(super) addr: SocketAddr,
    since: Instant,
}

impl Identity {
    pub(super) fn new(now: Instant, state_dir: &Path) -> Identity {
        Identity {
            generations: Generations::new(state_dir),
            backoff: Backoff::new(now),
            current: None,
            names: NameWatch::default(),
            last_sync: now,
            recovered: now,
            next_address_check: now + ADDRESS_CHECK_INTERVAL,
            moved: None,
        }
    }

    /// [`None`] before the first generation, between two, and after this node was removed.
    pub(super) fn current(&self) -> Option<Current> {
        self.current
    }

    /// Where another live core member has this node's name.
    pub(super) fn namesake(&self) -> Option<SocketAddr> {
        self.names.machine()
    }

    /// Whether this process has used a generation.
    pub(super) fn has_used(&self, generation: u64) -> bool {
        self.generations.contains(generation)
    }

    /// Whether chitchat was restarted or stalled, and may not have heard all live core members yet. To be called in each round.
    pub(super) fn is_settling(&mut self, now: Instant) -> bool {
        if now >= std::mem::replace(&mut self.last_sync, now) + MIN_STALL {
            self.recovered = now + STALL_RECOVERY_TIME;
        }
        now < self.recovered
            || self.generations.is_restart() && self.current.is_some_and(|current| now < current.since + SETTLING_TIME)
    }
}

impl Node {
    /// Starts a generation, if none runs and one may start now.
    pub(super) async fn start_generation(&mut self, now: Instant) {
        if self.identity.current.is_some() || self.shared.exchange().is_removed || !self.identity.backoff.is_over(now) {
            return;
        }
        let Some(addr) = self.find_address() else { return };
        let floor = self.shared.exchange().generation_floor;
        let generation = self.identity.generations.next(&*self.world.store, &*self.world.wall, floor).await;
        self.identity.current = Some(Current { generation, addr, since: now });
        self.filter.loopback = addr.ip().is_loopback();
        self.shared.exchange().begin(now, generation, addr);
        self.publish_record(false);
        if self.settings.core {
            let id = ChitchatId::new(self.shared.node.as_str(), generation, addr);
            match ChitchatInstance::start(&self.settings, id, Arc::clone(&self.shared.stats)).await {
                Ok(chitchat) => (self.chitchat, self.reconnect) = (Some(chitchat), Reconnect::default()),
                Err(error) => return self.chitchat_failed(&error),
            }
        }
        info!(node_id = %self.shared.node, %addr, generation, "gossip started");
        if self.identity.generations.is_restart() {
            self.shared.task.restarted();
        }
        self.announce_all();
    }

    /// chitchat has ended by itself. What this node knows stays.
    pub(super) fn chitchat_failed(&mut self, reason: &anyhow::Error) {
        self.shared.task.failed(&format!("gossip has ended: {reason:#}; known endpoints are kept"));
        self.end_generation(true);
    }

    fn end_generation(&mut self, has_failed: bool) {
        self.chitchat = None;
        if let Some(current) = self.identity.current.take() {
            self.identity.backoff.ended(Instant::now(), current.since, has_failed);
        }
    }

    /// Ends the generation if other nodes know a later one of this node.
    pub(super) fn check_generation(&mut self) {
        let floor = self.shared.exchange().generation_floor;
        if self.identity.current.is_some_and(|current| current.generation <= floor) {
            self.end_generation(false);
            info!(
                "restarting gossip: other nodes hold a newer state of this node than it has sent, as after a restored snapshot"
            );
        }
    }

    /// An administrator has removed this node.
    pub(super) fn own_removal(&mut self) {
        self.end_generation(false);
        let text = "this node was removed from the cluster by an administrator: it no longer announces itself; start it again to \
                    return";
        error!("{text}");
        self.shared.set_note("removal", Some(text.to_owned()));
        self.save();
    }

    fn find_address(&self) -> Option<SocketAddr> {
        let seeds = self.settings.seeds.borrow();
        let hints = Hints {
            advertise: self.settings.advertise,
            bound: self.settings.socket.local_addr().ok()?,
            apiservers: &self.settings.apiservers,
            seeds: &seeds.addrs,
        };
        address::find(&*self.world.datagram, &hints)
    }

    pub(super) fn check_address(&mut self, now: Instant) {
        let Some(current) = self.identity.current.filter(|_| now >= self.identity.next_address_check) else { return };
        self.identity.next_address_check = now + ADDRESS_CHECK_INTERVAL;
        let found = self.find_address().filter(|found| *found != current.addr);
        let has_moved = found.is_some() && found == self.identity.moved;
        self.identity.moved = found.filter(|_| !has_moved);
        if has_moved {
            info!("restarting gossip: this node's address has changed");
            self.end_generation(false);
        }
    }

    /// The machine at this address has this node's name.
    pub(super) fn name_conflict(&mut self, theirs: SocketAddr) {
        if self.identity.current.is_some() && self.identity.names.notice(Instant::now(), theirs) {
            self.report_name_conflict(theirs);
        }
    }

    fn report_name_conflict(&mut self, theirs: SocketAddr) {
        let Some(Current { addr: ours, .. }) = self.identity.current else { return };
        let name = &self.settings.name;
        // A worker also finds its name in the record of a control-plane node that no longer exists.
        let other_remedy =
            if self.settings.core { "" } else { ", or use `prismesh forget` if the other was a control-plane node and is gone" };
        let text =
            format!("two machines have the name {name}: this one at {ours}, the other at {theirs}; rename one{other_remedy}");
        error!("{text}");
        self.shared.set_note(NAME_CONFLICT, Some(text));
        self.shared.stats.name_conflict.set(1);
    }

    /// Checks the other generations of this node's name.
    pub(super) fn check_name(&mut self, now: Instant, mut namesakes: Vec<CoreMember>) {
        let Some(Current { generation, addr, .. }) = self.identity.current else { return };
        // Other core members do not gossip with this node while they hold a later record of its name. So chitchat shows the
        // author of that record only if the author is live.
        let ahead = self.shared.exchange().namesake_ahead();
        namesakes.extend(ahead.filter(|ahead| namesakes.iter().all(|other| other.generation != ahead.generation)));
        match self.identity.names.check(now, generation, addr, &namesakes) {
            Some(NameFinding::RestartAbove(former)) => {
                self.shared.exchange().raise_floor(former);
            }
            Some(NameFinding::Conflict(theirs)) => self.report_name_conflict(theirs),
            Some(NameFinding::ConflictOver) => {
                info!(node = self.settings.name, "no other machine has the name of this node any more");
                self.shared.stats.name_conflict.set(0);
                self.shared.set_note(NAME_CONFLICT, None);
            }
            None => return,
        }
        self.publish_record(false);
    }
}
