//! Connects chitchat on this core member with the socket and the exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use chitchat::ChitchatId;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;
use tracing::{error, warn};

use crate::engine::NodeId;
use crate::gossip::core::{
    ChitchatInstance, Output, Published, Reassembler, split, values_to_publish,
};
use crate::gossip::crypto::DatagramKind;
use crate::gossip::exchange::CoreMember;
use crate::gossip::wire::CoreMessage;
use crate::gossip::{DropReason, GossipState, Settings};
use crate::world::DatagramSocket;

/// More core members than this are worth a warning, and an error.
const MANY_CORE_MEMBERS: [usize; 2] = [16, 32];
/// Addresses that chitchat contacts at the start.
const FIRST_CONTACTS: usize = 8;
/// Addresses that chitchat contacts on each tick while no other member is live.
const CONTACTS_WHILE_ALONE: usize = 3;
/// Addresses that chitchat contacts in each [`CONTACT_INTERVAL`] while another member is live.
const CONTACTS: usize = 2;
const CONTACT_INTERVAL: Duration = Duration::from_secs(5);
/// chitchat has found all live core members within this time after a restart.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// If this process did not run for this long, the missing heartbeats say nothing about other
/// members.
const MIN_STALL: Duration = Duration::from_millis(750);
/// chitchat has heard all live core members within this time after such a stall.
const STALL_RECOVERY_TIME: Duration = Duration::from_secs(2);

pub(super) struct CoreLink {
    /// [`None`] on a worker, and between two generations.
    chitchat: Option<ChitchatInstance>,
    /// The identity with which chitchat starts at the next beat, and whether that is a restart.
    pub(super) due: Option<(ChitchatId, bool)>,
    reassembler: Reassembler,
    reconnect: Reconnect,
    /// When the members were last read from chitchat.
    last_read: Instant,
    /// Until then chitchat may not have heard all live members, because it was restarted or this
    /// process stalled.
    settled: Instant,
    /// The last attempt to give each core member a receive buffer of its own has failed.
    lacks_buffers: bool,
    /// The largest of [`MANY_CORE_MEMBERS`] whose excess was logged.
    logged_size: usize,
}

impl CoreLink {
    pub(super) fn new(now: Instant) -> CoreLink {
        CoreLink {
            chitchat: None,
            due: None,
            reassembler: Reassembler::default(),
            reconnect: Reconnect::default(),
            last_read: now,
            settled: now,
            lacks_buffers: false,
            logged_size: 0,
        }
    }

    pub(super) async fn start_if_due(
        &mut self,
        state: &GossipState,
        settings: &Settings,
    ) -> anyhow::Result<()> {
        let Some((id, is_restart)) = self.due.take() else {
            return Ok(());
        };
        self.chitchat = Some(ChitchatInstance::start(settings, id, state).await?);
        self.reconnect = Reconnect::default();
        if is_restart {
            self.settled = Instant::now() + SETTLING_TIME;
        }
        Ok(())
    }

    pub(super) fn stop(&mut self) {
        (self.chitchat, self.due) = (None, None);
    }

    pub(super) fn forget_senders(&mut self) {
        if let Some(chitchat) = &mut self.chitchat {
            chitchat.forget_senders();
        }
    }

    /// [`None`] at once if chitchat does not run. Cancel-safe.
    pub(super) async fn next_output(&mut self) -> Option<Output> {
        Some(self.chitchat.as_mut()?.next_output().await)
    }

    /// Hands a message of another core member to chitchat. The answer goes to the address that is
    /// sealed in the message, and only if a signed record names that address. So a replayed message
    /// cannot direct an answer elsewhere.
    pub(super) fn receive(
        &mut self,
        state: &GossipState,
        now: Instant,
        plaintext: &[u8],
    ) -> Result<(), DropReason> {
        let Some(message) = self.reassembler.take(now, plaintext, &state.stats)? else {
            return Ok(());
        };
        let message = CoreMessage::decode(&message).ok_or(DropReason::Malformed)?;
        let mut exchange = state.exchange();
        if !message.record.is_empty() {
            let _ = exchange.merge(now, &message.record);
        }
        if !exchange.catalog().names_address(message.sender) {
            return Err(DropReason::UnknownAddress);
        }
        self.chitchat
            .as_mut()
            .map_or(Ok(()), |chitchat| chitchat.receive(now, message))
    }

    /// Publishes to the other core members what this member holds now.
    pub(super) async fn publish(&self, state: &GossipState) {
        if let Some(chitchat) = &self.chitchat {
            let values = values_to_publish(&state.exchange());
            chitchat.publish(&values).await;
        }
    }

    /// Passes what the other core members publish to the exchange.
    pub(super) async fn read_members(&mut self, state: &GossipState) -> anyhow::Result<()> {
        let Some(chitchat) = &self.chitchat else {
            return Ok(());
        };
        let others = chitchat.members().await?;
        let mut members: BTreeMap<NodeId, CoreMember> = BTreeMap::new();
        for Published {
            node,
            member,
            record,
        } in others
        {
            // chitchat hands dead members on to new ones. Their records may be forgotten already.
            if !member.live && state.exchange().catalog().record(node).is_none() {
                continue;
            }
            if let Some(record) = record {
                state.budget.pause().await;
                let mut exchange = state.exchange();
                // chitchat keeps dead generations for a while. Their signatures need not be checked
                // in each round.
                if !exchange.catalog().is_obsolete(node, member.generation) {
                    let _ = exchange.merge(Instant::now(), &record);
                }
            }
            // chitchat shows each generation of a node. A node that has never published a signed
            // record does not count.
            let is_best = members.get(&node).is_none_or(|other| {
                (member.live, member.generation) > (other.live, other.generation)
            });
            if is_best
                && state
                    .exchange()
                    .catalog()
                    .other_records()
                    .any(|(other, _)| other == node)
            {
                members.insert(node, member);
            }
        }
        let now = Instant::now();
        if now >= std::mem::replace(&mut self.last_read, now) + MIN_STALL {
            self.settled = self.settled.max(now + STALL_RECOVERY_TIME);
        }
        self.check_size(1 + members.values().filter(|member| member.live).count());
        state.exchange().set_core(now, members, now < self.settled);
        Ok(())
    }

    /// Contacts core members that chitchat does not know.
    pub(super) fn reconnect(&mut self, state: &GossipState, now: Instant, seeds: &[SocketAddr]) {
        let Some(chitchat) = &self.chitchat else {
            return;
        };
        let exchange = state.exchange();
        // An address of the second family is only for workers.
        let signed = exchange.catalog().other_records().flat_map(|(_, record)| {
            let addrs = record.gossip.iter();
            addrs.filter(|addr| addr.is_ipv4() == record.gossip[0].is_ipv4())
        });
        let known = seeds.iter().chain(signed).copied();
        let known = known
            .filter(|addr| Some(*addr) != exchange.me().addr)
            .collect();
        for addr in self
            .reconnect
            .due(now, &known, &exchange.core().live_addresses().collect())
        {
            chitchat.contact(addr);
        }
    }

    /// Keeps floods from displacing what core members send in the socket's receive buffer.
    pub(super) fn reserve_buffers(&mut self, state: &GossipState, socket: &dyn DatagramSocket) {
        let members = state
            .exchange()
            .heard_core_members()
            .take(MANY_CORE_MEMBERS[1])
            .collect();
        let result = socket.reserve_buffers(&members);
        if let Some(error) = result.as_ref().err().filter(|_| !self.lacks_buffers) {
            warn!(%error, "traffic from core members shares a receive buffer with all other gossip: a flood can displace it");
        }
        self.lacks_buffers = result.is_err();
    }

    /// Warns of a large core: every member exchanges datagrams with all other nodes, and can sign
    /// anything.
    fn check_size(&mut self, size: usize) {
        let exceeded = MANY_CORE_MEMBERS
            .into_iter()
            .filter(|limit| size > *limit)
            .max()
            .unwrap_or_default();
        if exceeded > self.logged_size {
            self.logged_size = exceeded;
            let text = format!(
                "{size} core members gossip; more than {exceeded} cause much traffic, and each of them holds the signing key"
            );
            if exceeded == MANY_CORE_MEMBERS[0] {
                warn!("{text}");
            } else {
                error!("{text}");
            }
        }
    }
}

/// The datagrams that carry a message of chitchat.
pub(super) fn seal(
    state: &GossipState,
    to: SocketAddr,
    sequence: u64,
    message: Vec<u8>,
) -> Vec<Vec<u8>> {
    let exchange = state.exchange();
    let Some(sender) = exchange.me().addr else {
        return Vec::new();
    };
    // A member that is not live yet may not hold this node's record.
    let is_live = exchange.core().live_addresses().any(|addr| addr == to);
    let record = exchange
        .catalog()
        .own()
        .filter(|_| !is_live)
        .cloned()
        .unwrap_or_default();
    let message = CoreMessage {
        sender,
        sequence,
        record,
        message,
    };
    let Some(fragments) = message.encode().and_then(|message| split(&message)) else {
        state.stats.count_drop(DropReason::Oversized);
        return Vec::new();
    };
    fragments
        .iter()
        .filter_map(|fragment| exchange.cipher().seal(DatagramKind::Core, fragment))
        .collect()
}

/// Decides which addresses chitchat contacts, beside those of live members.
///
/// chitchat forgets dead members after a while. It would then never heal a longer partition, nor a
/// partition that began while the seeds were gone. So all known addresses are contacted again and
/// again, a few at a time.
#[derive(Default)]
struct Reconnect {
    /// [`None`] before the first contacts.
    next: Option<Instant>,
}

impl Reconnect {
    fn due(
        &mut self,
        now: Instant,
        known: &BTreeSet<SocketAddr>,
        live: &BTreeSet<SocketAddr>,
    ) -> Vec<SocketAddr> {
        let contacts = match self.next {
            None => FIRST_CONTACTS,
            Some(_) if live.is_empty() => CONTACTS_WHILE_ALONE,
            Some(next) if now >= next => CONTACTS,
            Some(_) => return Vec::new(),
        };
        self.next = Some(now + CONTACT_INTERVAL);
        known
            .difference(live)
            .copied()
            .sample(&mut rand::rng(), contacts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(places: std::ops::Range<u16>) -> BTreeSet<SocketAddr> {
        places
            .map(|place| SocketAddr::from(([10, 0, 0, 1], 10_000 + place)))
            .collect()
    }

    /// The addresses that are contacted within an hour.
    fn contacted(
        known: &BTreeSet<SocketAddr>,
        live: &BTreeSet<SocketAddr>,
    ) -> BTreeSet<SocketAddr> {
        let (mut reconnect, now) = (Reconnect::default(), Instant::now());
        (1..=720)
            .flat_map(|tick| reconnect.due(now + CONTACT_INTERVAL * tick, known, live))
            .collect()
    }

    #[test]
    fn lost_members_are_contacted_even_if_many_others_are_live() {
        assert_eq!(
            contacted(&addresses(0..1_000), &addresses(2..1_000)),
            addresses(0..2)
        );
    }

    #[test]
    fn a_returned_member_is_not_contacted() {
        assert_eq!(
            contacted(&addresses(0..1_000), &addresses(0..1_000)),
            BTreeSet::new()
        );
    }
}
