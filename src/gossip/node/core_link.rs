//! The link between chitchat on this core member and the other core members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use chitchat::{ChitchatMessage, Serializable as _};
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;
use tracing::{error, warn};

use super::Node;
use crate::engine::endpoint::NodeId;
use crate::gossip::core::{CoreMessage, Published, decode, values_to_publish};
use crate::gossip::crypto::DatagramKind;
use crate::gossip::exchange::{CoreMember, Exchange};
use crate::gossip::stats::DropReason;

/// More core members than this are worth a warning, and an error.
const MANY_CORE_MEMBERS: [usize; 2] = [16, 32];
/// Addresses that chitchat contacts at the start.
const FIRST_CONTACTS: usize = 8;
/// Addresses that it contacts on each tick while no other member is live.
const CONTACTS_WHILE_ALONE: usize = 3;
/// Addresses that it contacts in each [`CONTACT_INTERVAL`] while another member is live.
const CONTACTS: usize = 2;
const CONTACT_INTERVAL: Duration = Duration::from_secs(5);

impl Node {
    /// Hands a message of another core member to chitchat. The answer goes to the address that is sealed in the message, and only
    /// if a signed record names it. So a replayed message cannot direct an answer elsewhere.
    pub(super) fn receive_core(&mut self, now: Instant, plaintext: &[u8]) -> Result<(), DropReason> {
        let Some(message) = self.reassembler.take(now, plaintext, &self.shared.stats)? else { return Ok(()) };
        let message = CoreMessage::decode(&message).ok_or(DropReason::Malformed)?;
        let mut exchange = self.shared.exchange();
        if !message.record.is_empty() && exchange.admits_signature_check(now, message.sender) {
            let _ = exchange.merge(now, message.record);
        }
        if !exchange.catalog.names_address(message.sender) {
            return Err(DropReason::UnknownAddress);
        }
        drop(exchange);
        self.chitchat.as_mut().map_or(Ok(()), |chitchat| chitchat.receive(now, &message))
    }

    /// Sends a message of chitchat.
    pub(super) async fn send_core(&mut self, to: SocketAddr, sequence: u64, message: &ChitchatMessage) {
        let Some(current) = self.identity.current() else { return };
        let datagrams: Vec<Vec<u8>> = {
            let exchange = self.shared.exchange();
            // A member that is not live yet may not hold this node's record.
            let is_live = exchange.live_core().any(|addr| addr == to);
            let record = exchange.catalog.own().filter(|_| !is_live).map(Vec::as_slice).unwrap_or_default();
            let message = CoreMessage { sender: current.addr, sequence, record, message: &message.serialize_to_vec() };
            let Some(plaintexts) = message.encode().and_then(|message| self.fragmenter.split(&message)) else {
                return self.shared.stats.count_drop(DropReason::Oversized);
            };
            plaintexts.iter().filter_map(|plaintext| exchange.cipher.seal(DatagramKind::Core, plaintext)).collect()
        };
        for datagram in datagrams {
            self.send(to, &datagram).await;
        }
    }

    /// Takes in what the other core members publish. Returns other generations of this node's own name.
    pub(super) async fn sync_core(&mut self) -> Vec<CoreMember> {
        let Some(chitchat) = &self.chitchat else { return Vec::new() };
        let others = chitchat.members().await;
        let now = Instant::now();
        let mut exchange = self.shared.exchange();
        let mut members: BTreeMap<NodeId, CoreMember> = BTreeMap::new();
        let mut namesakes = Vec::new();
        for published in others {
            merge_items(&mut exchange, now, &published);
            let Published { node, member, .. } = published;
            if node == self.shared.node {
                namesakes.extend(Some(member).filter(|member| !self.identity.has_used(member.generation)));
                continue;
            }
            // A node that has never published a signed record does not count.
            let Some(record) = exchange.catalog.record(node) else { continue };
            // Of two live machines with one name, the first one keeps it.
            let rank = |member: &CoreMember| (member.live, member.generation == record.generation, member.generation);
            if members.get(&node).is_none_or(|other| rank(&member) > rank(other)) {
                members.insert(node, member);
            }
        }
        let size = 1 + members.values().filter(|member| member.live).count();
        exchange.set_core(now, members, self.identity.is_settling(now));
        drop(exchange);
        self.check_core_size(size);
        namesakes
    }

    /// Every core member exchanges datagrams with all others and with all workers, and can sign anything.
    fn check_core_size(&mut self, size: usize) {
        let exceeded = MANY_CORE_MEMBERS.into_iter().filter(|limit| size > *limit).max().unwrap_or_default();
        if exceeded > self.reported_core_size {
            self.reported_core_size = exceeded;
            let text = format!(
                "{size} core members gossip; more than {exceeded} cause much traffic, and each of them holds the signing key"
            );
            if exceeded == MANY_CORE_MEMBERS[0] { warn!("{text}") } else { error!("{text}") }
        }
    }

    /// Contacts core members that chitchat does not know.
    pub(super) fn reconnect(&mut self, now: Instant) {
        let (Some(chitchat), Some(current)) = (&self.chitchat, self.identity.current()) else { return };
        let exchange = self.shared.exchange();
        let namesake = exchange.namesake_ahead().map(|namesake| namesake.addr);
        let known =
            self.seeds().into_iter().chain(exchange.gossip_addresses()).chain(namesake).filter(|addr| *addr != current.addr);
        let (known, live): (BTreeSet<_>, BTreeSet<_>) = (known.collect(), exchange.live_core().collect());
        for addr in self.reconnect.due(now, &known, &live) {
            chitchat.contact(addr);
        }
    }

    /// Keeps floods from displacing the heartbeats of other core members in the socket's receive buffer.
    pub(super) fn reserve_buffers(&mut self) {
        let members: BTreeSet<SocketAddr> = self.shared.exchange().core_addresses().take(MANY_CORE_MEMBERS[1]).collect();
        let result = self.settings.socket.reserve_buffers(&members);
        if let Some(error) = result.as_ref().err().filter(|_| !self.lacks_buffers) {
            warn!(%error, "traffic among core members shares a receive buffer with all other gossip: a flood can displace it");
        }
        self.lacks_buffers = result.is_err();
    }

    /// Publishes to the other core members what this one holds now.
    pub(super) async fn publish_to_core(&mut self) {
        if let Some(chitchat) = &self.chitchat {
            let values = values_to_publish(&self.shared.exchange());
            chitchat.publish(&values).await;
        }
    }
}

fn merge_items(exchange: &mut Exchange, now: Instant, published: &Published) {
    // chitchat keeps dead generations for a while. Their signatures need not be checked in each round.
    if let Some(record) = &published.record
        && !exchange.catalog.is_obsolete(published.node, published.member.generation)
    {
        let _ = exchange.merge(now, record);
    }
    for (node, generation, item) in &published.removals {
        if !exchange.catalog.is_obsolete(*node, *generation)
            && let Some(item) = decode(item)
        {
            let _ = exchange.merge(now, &item);
        }
    }
}

/// Decides which addresses chitchat contacts, beside those of live members.
///
/// chitchat forgets dead members after a while. It would then never heal a longer partition, nor one that began while the seeds
/// were gone. So all known addresses are contacted again and again, a few at a time.
#[derive(Default)]
pub(super) struct Reconnect {
    /// [`None`] before the first contacts.
    next: Option<Instant>,
}

impl Reconnect {
    fn due(&mut self, now: Instant, known: &BTreeSet<SocketAddr>, live: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        let contacts = match self.next {
            None => FIRST_CONTACTS,
            Some(_) if live.is_empty() => CONTACTS_WHILE_ALONE,
            Some(next) if now >= next => CONTACTS,
            Some(_) => return Vec::new(),
        };
        self.next = Some(now + CONTACT_INTERVAL);
        known.difference(live).copied().sample(&mut rand::rng(), contacts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(places: std::ops::Range<u16>) -> BTreeSet<SocketAddr> {
        places.map(|place| SocketAddr::from(([10, 0, 0, 1], 10_000 + place))).collect()
    }

    /// The addresses that are contacted within an hour.
    fn contacted(known: &BTreeSet<SocketAddr>, live: &BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let (mut reconnect, now) = (Reconnect::default(), Instant::now());
        (1..=720).flat_map(|tick| reconnect.due(now + CONTACT_INTERVAL * tick, known, live)).collect()
    }

    #[test]
    fn lost_members_are_contacted_even_if_many_others_are_live() {
        assert_eq!(contacted(&addresses(0..1_000), &addresses(2..1_000)), addresses(0..2));
    }

    #[test]
    fn a_returned_member_is_not_contacted() {
        assert_eq!(contacted(&addresses(0..1_000), &addresses(0..1_000)), BTreeSet::new());
    }
}
