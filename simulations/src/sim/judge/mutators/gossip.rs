//! Agents whose gossip breaks one rule of its protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::event::HealthState;
use prismesh::internal::engine::{EndpointTag, NodeId};
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::wire::{
    Cookie, EncodedObservation, Item, ItemError, Record, SignedItem, UNSET, decode_item,
};
use tokio::time::Instant;

use crate::sim::model::addresses::CLUSTER;
use crate::sim::play::node::gossip_mutation::{GossipMutator, Message, MutatedNode};
use crate::sim::play::node::mutation::{Mutation, MutationKind};

const fn gossip_mutator(
    name: &'static str,
    invariant: u8,
    revealed_by: (&'static str, u64),
    what: &'static str,
    make: fn(MutatedNode) -> Box<dyn GossipMutator>,
) -> Mutation {
    Mutation {
        name,
        invariant,
        revealed_by,
        what,
        how: MutationKind::Gossip(make),
    }
}

pub(crate) const ACCEPTS_FORGERIES: Mutation = gossip_mutator(
    "accepts-forgeries",
    13,
    ("stolen-worker-keyring", 1),
    "signatures are not checked, so a forged record is accepted",
    |node| Box::new(Replaces::new(node, AcceptsForgeries)),
);

pub(crate) const IGNORES_VERSIONS: Mutation = gossip_mutator(
    "ignores-versions",
    13,
    ("stolen-worker-keyring", 1),
    "versions are not compared, so an older record replaces a newer one",
    |node| Box::new(Replaces::new(node, IgnoresVersions::default())),
);

pub(crate) const FORGETS_REMOVALS: Mutation = gossip_mutator(
    "forgets-removals",
    13,
    ("removed-and-replayed", 1),
    "the removal of a control plane expires after five seconds",
    |node| Box::new(Replaces::new(node, ForgetsRemovals::default())),
);

pub(crate) const IGNORES_COOKIES: Mutation = gossip_mutator(
    "ignores-cookies",
    14,
    ("stolen-worker-keyring", 1),
    "a Report without a valid cookie changes what its receiver holds",
    |_| Box::new(IgnoresCookies::default()),
);

pub(crate) const TRUSTS_ONE_REPORTER: Mutation = gossip_mutator(
    "trusts-one-reporter",
    14,
    ("partition-worker-to-apiserver", 1),
    "an endpoint counts as failing when a single node reports it",
    |_| Box::new(TrustsOneReporter::default()),
);

pub(crate) const PUSHES_ONCE: Mutation = gossip_mutator(
    "pushes-once",
    15,
    ("first-pushes-lost", 1),
    "a push is not repeated",
    |node| {
        Box::new(PushesOnce {
            keyring: node.keyring,
            last: BTreeMap::new(),
        })
    },
);

pub(crate) const IGNORES_OWN_RECORD: Mutation = gossip_mutator(
    "ignores-own-record",
    15,
    ("only-control-plane-restored", 1),
    "a control plane ignores its own newer record when another node returns it",
    |node| Box::new(IgnoresOwnRecord(node)),
);

pub(crate) const ANSWERS_THE_SENDER: Mutation = gossip_mutator(
    "answers-the-sender",
    16,
    ("stolen-worker-keyring", 1),
    "a push is acknowledged to its source address, not to the signed address of its node",
    |node| {
        Box::new(AnswersTheSender {
            keyring: node.keyring,
            records: BTreeMap::new(),
            senders: BTreeMap::new(),
        })
    },
);

pub(crate) const BELIEVES_FIRST_ANSWER: Mutation = gossip_mutator(
    "believes-first-answer",
    21,
    ("hostile-worker", 1),
    "only the first answer to a Report counts, and only a Report without a cookie is padded",
    |_| Box::new(BelievesFirstAnswer::default()),
);

/// The echoes that were answered. The socket encodes each Report anew, which removes its padding.
#[derive(Default)]
struct BelievesFirstAnswer(BTreeSet<[u8; 8]>);

impl GossipMutator for BelievesFirstAnswer {
    fn receive(&mut self, _: SocketAddr, message: &mut Message) {
        if let Message::Update(update) = message
            && update.echo != UNSET
            && !self.0.insert(update.echo)
        {
            update.echo = [0xff; 8];
        }
    }
}

/// Replaces signed items that arrive with ones that the agent accepts. Items that the agent passes
/// on are changed back, so no other node gets a replacement.
struct Replaces<R> {
    node: MutatedNode,
    rule: R,
    /// What arrived, by its replacement.
    originals: BTreeMap<Vec<u8>, Vec<u8>>,
}

trait ItemReplacer: Send {
    /// What the agent gets in place of this item; [`None`]: the item itself.
    fn replacement(&mut self, item: &[u8], node: &MutatedNode) -> Option<Item>;
}

impl<R> Replaces<R> {
    fn new(node: MutatedNode, rule: R) -> Replaces<R> {
        Replaces {
            node,
            rule,
            originals: BTreeMap::new(),
        }
    }
}

impl<R: ItemReplacer> GossipMutator for Replaces<R> {
    fn receive(&mut self, _: SocketAddr, message: &mut Message) {
        for item in message.items() {
            let replacement = self.rule.replacement(item, &self.node);
            if let Some(signed) =
                replacement.and_then(|replacement| replacement.sign(&self.node.keyring, CLUSTER))
            {
                let original = std::mem::replace(item, signed.bytes);
                self.originals.insert(item.clone(), original);
            }
        }
    }

    fn send(&mut self, to: SocketAddr, message: &mut Message) -> Option<SocketAddr> {
        for item in message.items() {
            if let Some(original) = self.originals.get(item) {
                item.clone_from(original);
            }
        }
        Some(to)
    }
}

/// The record in a signed item, if its signature verifies.
fn record(item: &[u8], keyring: &Keyring) -> Option<Record> {
    match SignedItem::verify(item, keyring, CLUSTER).ok()?.item {
        Item::Record(record) => Some(record),
        Item::View(_) | Item::Removal(_) | Item::Drain(_) => None,
    }
}

/// Generation and version.
fn revision(record: &Record) -> (u64, u64) {
    (record.generation, record.version)
}

struct AcceptsForgeries;

/// Bytes in front of an item's body: format, kind, key id and signature.
const ITEM_HEADER: usize = 1 + 1 + 4 + 64;

impl ItemReplacer for AcceptsForgeries {
    fn replacement(&mut self, item: &[u8], node: &MutatedNode) -> Option<Item> {
        let is_forged = matches!(
            SignedItem::verify(item, &node.keyring, CLUSTER),
            Err(ItemError::Forged)
        );
        if is_forged {
            decode_item(*item.get(1)?, item.get(ITEM_HEADER..)?)
        } else {
            None
        }
    }
}

/// For each control plane: the record that arrived last, and the generation and version under which
/// the agent holds it.
#[derive(Default)]
struct IgnoresVersions(BTreeMap<NodeId, (Vec<u8>, (u64, u64))>);

impl ItemReplacer for IgnoresVersions {
    fn replacement(&mut self, item: &[u8], node: &MutatedNode) -> Option<Item> {
        // A core member gets the newest records by chitchat as well, which passes unchanged: only
        // workers have this defect.
        let record = record(item, &node.keyring).filter(|_| !node.is_core)?;
        let held = self.0.get(&NodeId::of(&record.name));
        let (generation, version) = match held {
            Some((last, held)) if last == item => *held,
            Some((_, held)) if revision(&record) <= *held => (held.0, held.1 + 1),
            _ => revision(&record),
        };
        self.0.insert(
            NodeId::of(&record.name),
            (item.to_vec(), (generation, version)),
        );
        let differs = (generation, version) != revision(&record);
        differs.then_some(Item::Record(Record {
            generation,
            version,
            ..record
        }))
    }
}

/// A removal is valid for this long.
const REMOVAL_LIFETIME: Duration = Duration::from_secs(5);

/// For each removed node: up to which generation, and when the removal arrived.
#[derive(Default)]
struct ForgetsRemovals(BTreeMap<NodeId, (u64, Instant)>);

impl ItemReplacer for ForgetsRemovals {
    fn replacement(&mut self, item: &[u8], node: &MutatedNode) -> Option<Item> {
        match SignedItem::verify(item, &node.keyring, CLUSTER).ok()?.item {
            Item::Removal(removal) => {
                let removed = self
                    .0
                    .entry(NodeId::of(&removal.name))
                    .or_insert((removal.generation, Instant::now()));
                if removed.0 < removal.generation {
                    *removed = (removal.generation, Instant::now());
                }
                None
            }
            Item::Record(record) => {
                let (removed, since) = *self.0.get(&NodeId::of(&record.name))?;
                let is_accepted =
                    record.generation <= removed && Instant::now() >= since + REMOVAL_LIFETIME;
                is_accepted.then_some(Item::Record(Record {
                    generation: removed + 1,
                    ..record
                }))
            }
            Item::View(_) | Item::Drain(_) => None,
        }
    }
}

/// The cookies that this node has given out. Each Report gets the one of its source address, so
/// only the first Report from an address changes nothing.
#[derive(Default)]
struct IgnoresCookies(BTreeMap<SocketAddr, Cookie>);

impl GossipMutator for IgnoresCookies {
    fn receive(&mut self, from: SocketAddr, message: &mut Message) {
        if let (Message::Report(report), Some(cookie)) = (message, self.0.get(&from)) {
            report.cookie = *cookie;
        }
    }

    fn send(&mut self, to: SocketAddr, message: &mut Message) -> Option<SocketAddr> {
        if let Message::Update(update) = message
            && update.cookie != UNSET
        {
            self.0.insert(to, update.cookie);
        }
        Some(to)
    }
}

/// The endpoints that each node reports as failing. The next Report of every other node says so
/// too, which makes a second reporter.
#[derive(Default)]
struct TrustsOneReporter(BTreeMap<SocketAddr, BTreeSet<EndpointTag>>);

impl GossipMutator for TrustsOneReporter {
    fn receive(&mut self, from: SocketAddr, message: &mut Message) {
        let Message::Report(report) = message else {
            return;
        };
        let failing = report
            .observations()
            .filter(|observed| matches!(observed.state, HealthState::Suspect | HealthState::Down));
        self.0
            .insert(from, failing.map(|observed| observed.endpoint).collect());
        let reported: BTreeSet<EndpointTag> = self.0.values().flatten().copied().collect();
        let seen = report.observations().map(|mut observed| {
            if reported.contains(&observed.endpoint) {
                observed.state = observed.state.max(HealthState::Suspect);
            }
            EncodedObservation::from(&observed)
        });
        report.observations = seen.collect();
    }
}

struct PushesOnce {
    keyring: Keyring,
    /// The last push to each address.
    last: BTreeMap<SocketAddr, Push>,
}

/// The news in a push: records and removals, the live core members, and the endpoints that fail.
type Push = (Vec<Vec<u8>>, Vec<(NodeId, u64)>, Vec<[u8; 4]>);

impl GossipMutator for PushesOnce {
    fn send(&mut self, to: SocketAddr, message: &mut Message) -> Option<SocketAddr> {
        let Message::Update(update) = message else {
            return Some(to);
        };
        if update.echo != UNSET {
            return Some(to);
        }
        let (live, failing) = match SignedItem::verify(&update.view, &self.keyring, CLUSTER)
            .map(|signed| signed.item)
        {
            Ok(Item::View(view)) => (view.live, view.failing),
            _ => Default::default(),
        };
        let push = (update.items.clone(), live, failing);
        let is_repeated = self.last.get(&to) == Some(&push);
        self.last.insert(to, push);
        (!is_repeated).then_some(to)
    }
}

struct IgnoresOwnRecord(MutatedNode);

impl GossipMutator for IgnoresOwnRecord {
    fn receive(&mut self, _: SocketAddr, message: &mut Message) {
        let MutatedNode { id, keyring, .. } = &self.0;
        message.items().retain(|item| {
            record(item, keyring).is_none_or(|record| NodeId::of(&record.name) != *id)
        });
    }
}

struct AnswersTheSender {
    keyring: Keyring,
    /// The newest record of each control plane.
    records: BTreeMap<NodeId, Record>,
    /// Where the next Report goes instead, by the signed address that it is for.
    senders: BTreeMap<SocketAddr, SocketAddr>,
}

impl GossipMutator for AnswersTheSender {
    fn receive(&mut self, from: SocketAddr, message: &mut Message) {
        let Message::Update(update) = message else {
            return;
        };
        let mut has_news = false;
        for record in update
            .items
            .iter()
            .filter_map(|item| record(item, &self.keyring))
        {
            let node = NodeId::of(&record.name);
            if self
                .records
                .get(&node)
                .is_none_or(|held| revision(held) < revision(&record))
            {
                self.records.insert(node, record);
                has_news = true;
            }
        }
        // A push without news is not acknowledged.
        if update.echo == UNSET && has_news {
            let signed = self
                .records
                .get(&update.node)
                .into_iter()
                .flat_map(|record| &record.gossip);
            self.senders.extend(signed.map(|addr| (*addr, from)));
        }
    }

    fn send(&mut self, to: SocketAddr, message: &mut Message) -> Option<SocketAddr> {
        let sender = if matches!(message, Message::Report(_)) {
            self.senders.remove(&to)
        } else {
            None
        };
        Some(sender.unwrap_or(to))
    }
}
