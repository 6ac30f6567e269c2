//! The signed items that this node holds: records, views and removals. All items are merged here, whether chitchat, a Report, an
//! Update, a push or the peer cache delivered them.
//!
//! Of each node one record or removal is held, the newest. A removal is newer than the records up to its generation, and older
//! than those after it.
//!
//! | received | result |
//! |---|---|
//! | newer than the held item | replaces it |
//! | older | the held item is returned, for the sender |
//! | the same version with other content | the one with the greater hash stays, and a name conflict is reported |
//! | a higher generation at another address, while the held one is live | both are held, and a name conflict is reported after 5 s |
//! | this node's own record, newer than it has signed | this node has to start a higher generation |
//!
//! An item is dropped when the key that signed it leaves the keyring.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::net::SocketAddr;

use rand::RngExt as _;
use sha2::{Digest as _, Sha256};
use tokio::time::{Duration, Instant};

use crate::engine::endpoint::NodeId;
use crate::gossip::crypto::{KeyId, Keyring};
use crate::gossip::wire::{Item, ItemError, ItemTag, Record, Removal, SignedItem, View};

/// Maximum number of records, of removals and of views. Only holders of the full keyring can make any.
const MAX_ITEMS_OF_KIND: usize = 256;
/// Two generations of one name that are live together for longer are two machines.
const NAME_CONFLICT_DELAY: Duration = Duration::from_secs(5);
/// Minimum time for which a view is valid after it was received last.
const MIN_VIEW_LIFETIME: Duration = Duration::from_secs(14);

/// The result of merging an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Merged {
    /// The given node's record is new.
    Record(NodeId),
    /// This core member's view is new, and replaces `before`.
    View { author: NodeId, before: Option<View> },
    /// The removal of this node is new. `dropped`: it has ended a record that was held.
    Removal { node: NodeId, dropped: bool },
    /// Nothing new.
    Unchanged,
    /// The held item is newer: it is returned, for the sender.
    Outdated(Vec<u8>),
    /// A record of this node itself, newer than what it has signed.
    OwnRecordAhead(Record),
    /// The removal of this node itself, up to this generation.
    OwnRemoval(u64),
    /// The maximum number of items is held.
    Full,
}

/// A record of a higher generation, whose name a live node at another address has.
struct Contender {
    record: SignedItem,
    since: Instant,
    is_reported: bool,
}

struct StoredView {
    view: View,
    key: KeyId,
    bytes: Vec<u8>,
    received: Instant,
}

/// See the module.
pub(crate) struct Catalog {
    own: NodeId,
    cluster: String,
    keyring: Keyring,
    /// The record or the removal of each node.
    items: BTreeMap<NodeId, SignedItem>,
    contenders: BTreeMap<NodeId, Contender>,
    /// By author.
    views: BTreeMap<NodeId, StoredView>,
    /// Live core members with their generations, as chitchat shows them to this core member.
    pub(super) live: BTreeSet<(NodeId, u64)>,
    /// Core members that do not answer this worker.
    pub(super) unreachable: Vec<NodeId>,
    view_lifetime: Duration,
    /// Name conflicts of other nodes, a sentence each.
    conflicts: Vec<String>,
    /// For nodes in `items`: the last revision of which two different records were reported.
    reported_conflicts: BTreeMap<NodeId, (u64, u64)>,
    /// The latest record with this node's name and another address: of another machine, or of this one before it moved.
    pub(crate) namesake: Option<Record>,
}

/// The order of the items about one node.
fn revision(item: &Item) -> (u64, u64) {
    match item {
        Item::Record(record) => (record.generation, record.version),
        Item::View(view) => (view.generation, view.number),
        Item::Removal(removal) => (removal.generation, u64::MAX),
    }
}

fn same_address(one: &Record, other: &Record) -> bool {
    one.gossip.iter().any(|addr| other.gossip.contains(addr))
}

fn name_conflict(one: &Record, other: &Record) -> String {
    let [here, there] = [&one.gossip, &other.gossip].map(crate::log::list);
    format!("two machines have the name {}: one at {here}, the other at {there}; rename one", one.name)
}

impl Catalog {
    pub(crate) fn new(own: NodeId, cluster: String, keyring: Keyring) -> Catalog {
        Catalog {
            own,
            cluster,
            keyring,
            items: BTreeMap::new(),
            contenders: BTreeMap::new(),
            views: BTreeMap::new(),
            live: BTreeSet::new(),
            unreachable: Vec::new(),
            view_lifetime: MIN_VIEW_LIFETIME,
            conflicts: Vec::new(),
            reported_conflicts: BTreeMap::new(),
            namesake: None,
        }
    }

    /// Verifies an item and merges it.
    pub(crate) fn merge(&mut self, now: Instant, bytes: &[u8]) -> Result<Merged, ItemError> {
        let contenders = self.contenders.values().map(|contender| &contender.record.bytes);
        // A view that is repeated stays as old as it is: any node can send it again.
        let views = self.views.values().map(|held| &held.bytes);
        if self.items().chain(contenders).chain(views).any(|held| held == bytes) {
            return Ok(Merged::Unchanged);
        }
        let new = SignedItem::verify(bytes, &self.keyring, &self.cluster)?;
        Ok(match new.item {
            Item::View(view) => self.merge_view(StoredView { view, key: new.key, bytes: new.bytes, received: now }),
            _ if new.item.node() == self.own => self.merge_own(new),
            _ => self.merge_item(now, new),
        })
    }

    /// Holds this node's own record, which it has just signed.
    pub(crate) fn set_own(&mut self, record: SignedItem) {
        self.items.insert(self.own, record);
    }

    /// Merges the record or the removal of another node.
    fn merge_item(&mut self, now: Instant, new: SignedItem) -> Merged {
        let node = new.item.node();
        if let Some(held) = self.items.get(&node) {
            let (before, after) = (revision(&held.item), revision(&new.item));
            let records = held.item.as_record().zip(new.item.as_record());
            // The record that loses can be replayed at any rate.
            if before == after && self.reported_conflicts.insert(node, before) != Some(before) {
                self.conflicts.extend(records.map(|(held, new)| name_conflict(held, new)));
            }
            if (after, new.tag.content) < (before, held.tag.content) {
                return Merged::Outdated(held.bytes.clone());
            }
            let has_moved = after.0 > before.0 && records.is_some_and(|(held, new)| !same_address(held, new));
            if has_moved && self.is_live(now, node, before.0) {
                let first = Contender { record: new.clone(), since: now, is_reported: false };
                let contender = self.contenders.entry(node).or_insert(first);
                if after > revision(&contender.record.item) {
                    contender.record = new;
                }
                return Merged::Unchanged;
            }
        }
        self.replace(node, new)
    }

    /// Holds a record or a removal that is newer than the held one.
    fn replace(&mut self, node: NodeId, new: SignedItem) -> Merged {
        let of_kind = self.items.iter().filter(|(_, held)| discriminant(&held.item) == discriminant(&new.item));
        let of_kind: Vec<NodeId> = of_kind.map(|(node, _)| *node).collect();
        if of_kind.len() >= MAX_ITEMS_OF_KIND && !of_kind.contains(&node) {
            return Merged::Full;
        }
        let generation = revision(&new.item).0;
        self.contenders.retain(|other, contender| *other != node || revision(&contender.record.item).0 > generation);
        let is_removal = new.item.as_record().is_none();
        if is_removal {
            self.views.retain(|author, held| *author != node || held.view.generation > generation);
        }
        let before = self.items.insert(node, new);
        if is_removal {
            Merged::Removal { node, dropped: before.is_some_and(|before| before.item.as_record().is_some()) }
        } else {
            Merged::Record(node)
        }
    }

    /// Merges the record or the removal of this node. No other node replaces its record.
    fn merge_own(&mut self, new: SignedItem) -> Merged {
        if let Some((own, other)) = self.record(self.own).zip(new.item.as_record())
            && !same_address(own, other)
            && self.namesake.as_ref().is_none_or(|known| known.generation <= other.generation)
        {
            self.namesake = Some(other.clone());
        }
        if let Some(held) = self.items.get(&self.own).filter(|held| revision(&new.item) < revision(&held.item)) {
            return Merged::Outdated(held.bytes.clone());
        }
        if let Item::Record(record) = new.item {
            return Merged::OwnRecordAhead(record);
        }
        let generation = revision(&new.item).0;
        self.items.insert(self.own, new);
        Merged::OwnRemoval(generation)
    }

    fn merge_view(&mut self, new: StoredView) -> Merged {
        let View { author, generation, number, .. } = new.view;
        let is_known = self.view(author).is_some_and(|held| (held.generation, held.number) >= (generation, number));
        if author == self.own || is_known || self.is_obsolete(author, generation) {
            return Merged::Unchanged;
        }
        if self.views.len() >= MAX_ITEMS_OF_KIND && !self.views.contains_key(&author) {
            return Merged::Full;
        }
        let before = self.views.insert(author, new).map(|held| held.view);
        Merged::View { author, before }
    }

    /// Lets a contender replace the record of its name when that one is no longer live. Returns the nodes whose record changed.
    /// If both stay live they are a name conflict.
    pub(crate) fn resolve_contenders(&mut self, now: Instant) -> Vec<NodeId> {
        let is_live = |node: &NodeId| self.record(*node).is_some_and(|held| self.is_live(now, *node, held.generation));
        let over: Vec<NodeId> = self.contenders.keys().copied().filter(|node| !is_live(node)).collect();
        for node in &over {
            if let Some(contender) = self.contenders.remove(node) {
                self.items.insert(*node, contender.record);
            }
        }
        for (node, contender) in &mut self.contenders {
            let records = self.items.get(node).and_then(|held| held.item.as_record()).zip(contender.record.item.as_record());
            let Some((held, new)) = records else { continue };
            let live = (*node, held.generation);
            // A view from before does not count: a node that has moved is still live in it.
            let mut views = self.views.values().filter(|other| other.received > contender.since && other.view.author != *node);
            let is_still_live = self.live.contains(&live) || views.any(|other| other.view.live.contains(&live));
            if !contender.is_reported && now >= contender.since + NAME_CONFLICT_DELAY && is_still_live {
                self.conflicts.push(name_conflict(held, new));
                contender.is_reported = true;
            }
        }
        over
    }

    /// Name conflicts since the last call.
    pub(crate) fn take_conflicts(&mut self) -> Vec<String> {
        std::mem::take(&mut self.conflicts)
    }

    /// Sets for how long a view is valid after it was received last.
    pub(crate) fn set_view_lifetime(&mut self, lifetime: Duration) {
        self.view_lifetime = lifetime.max(MIN_VIEW_LIFETIME);
    }

    fn is_live(&self, now: Instant, node: NodeId, generation: u64) -> bool {
        self.live.contains(&(node, generation))
            || self.views_of_others(now, node).any(|view| view.live.contains(&(node, generation)))
    }

    /// Whether a valid view of another core member lists this one as live.
    pub(crate) fn is_listed(&self, now: Instant, node: NodeId) -> bool {
        self.views_of_others(now, node).any(|view| view.live.iter().any(|(live, _)| *live == node))
    }

    /// The views that can show that a node is live: neither its own, nor those of core members that do not answer. The last view
    /// of a dead member still lists all that have died or moved since.
    fn views_of_others(&self, now: Instant, node: NodeId) -> impl Iterator<Item = &View> {
        self.valid_views(now).filter(move |view| view.author != node && !self.unreachable.contains(&view.author))
    }

    pub(crate) fn valid_views(&self, now: Instant) -> impl Iterator<Item = &View> {
        self.views.values().filter(move |held| now < held.received + self.view_lifetime).map(|held| &held.view)
    }

    /// The last view of a core member, valid or not.
    pub(crate) fn view(&self, author: NodeId) -> Option<&View> {
        self.views.get(&author).map(|held| &held.view)
    }

    /// All records, this node's own included.
    pub(crate) fn records(&self) -> impl Iterator<Item = (NodeId, &Record)> {
        self.items.iter().filter_map(|(node, held)| Some((*node, held.item.as_record()?)))
    }

    pub(crate) fn record(&self, node: NodeId) -> Option<&Record> {
        self.items.get(&node)?.item.as_record()
    }

    /// Whether another core member has signed that it gossips at this address.
    pub(crate) fn names_address(&self, addr: SocketAddr) -> bool {
        let others = self.records().filter(|(node, _)| *node != self.own).map(|(_, record)| record);
        let contenders = self.contenders.values().filter_map(|contender| contender.record.item.as_record());
        others.chain(contenders).chain(&self.namesake).flat_map(|record| &record.gossip).any(|named| *named == addr)
    }

    /// The removals, also as they are sent.
    pub(crate) fn removals(&self) -> impl Iterator<Item = (&Removal, &Vec<u8>)> {
        self.items.values().filter_map(|held| match &held.item {
            Item::Removal(removal) => Some((removal, &held.bytes)),
            _ => None,
        })
    }

    /// Whether a record of this node, or of another machine with its name, has a higher generation.
    pub(crate) fn has_later_record(&self, node: NodeId, generation: u64) -> bool {
        let contender = self.contenders.get(&node).and_then(|contender| contender.record.item.as_record());
        self.record(node).into_iter().chain(contender).any(|record| record.generation > generation)
    }

    /// Whether this generation of a node was removed, or a higher one has a record.
    pub(crate) fn is_obsolete(&self, node: NodeId, generation: u64) -> bool {
        self.items.get(&node).is_some_and(|held| revision(&held.item) >= (generation, u64::MAX))
    }

    /// This node's own record, as it is sent.
    pub(crate) fn own(&self) -> Option<&Vec<u8>> {
        self.record(self.own).and_then(|_| self.signed(self.own))
    }

    /// The record or the removal of a node, as it is sent.
    pub(crate) fn signed(&self, node: NodeId) -> Option<&Vec<u8>> {
        self.items.get(&node).map(|held| &held.bytes)
    }

    /// All records and removals, as they are sent.
    pub(crate) fn items(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.items.values().map(|held| &held.bytes)
    }

    /// The tags of all records and removals in order; of more than `limit` those from a random one on, the first following the
    /// last.
    pub(crate) fn tags(&self, limit: usize) -> Vec<ItemTag> {
        let mut tags: Vec<ItemTag> = self.items.values().map(|held| held.tag).collect();
        tags.sort_unstable();
        if tags.len() >= limit {
            let first = rand::rng().random_range(0..tags.len());
            tags.rotate_left(first);
            tags.truncate(limit);
        }
        tags
    }

    /// A hash of all records and removals, equal for nodes that hold the same.
    pub(crate) fn digest(&self) -> u64 {
        let tags: BTreeSet<ItemTag> = self.items.values().map(|held| held.tag).collect();
        let hash = tags.iter().fold(Sha256::new(), |hash, tag| hash.chain_update(tag.subject).chain_update(tag.content));
        hash.finalize()[..8].iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }

    /// Items that a node with these tags lacks, or holds with another content. If there are `limit` tags, they cover only the
    /// items between the first tag and the last.
    pub(crate) fn missing_from(&self, theirs: &[ItemTag], limit: usize) -> Vec<&Vec<u8>> {
        let is_covered = |tag: &ItemTag| match theirs {
            [first, .., last] if theirs.len() >= limit && first <= last => (first.subject..=last.subject).contains(&tag.subject),
            [first, .., last] if theirs.len() >= limit => tag.subject >= first.subject || tag.subject <= last.subject,
            _ => true,
        };
        let missing = self.items.values().filter(|held| is_covered(&held.tag) && !theirs.contains(&held.tag));
        missing.map(|held| &held.bytes).collect()
    }

    /// The subjects of which this node holds no item.
    pub(crate) fn unknown_subjects(&self, theirs: &[ItemTag]) -> Vec<[u8; 4]> {
        let held: BTreeSet<[u8; 4]> = self.items.values().map(|held| held.tag.subject).collect();
        theirs.iter().map(|tag| tag.subject).filter(|subject| !held.contains(subject)).collect()
    }

    /// The items of these subjects.
    pub(crate) fn of_subjects(&self, subjects: &[[u8; 4]]) -> impl Iterator<Item = &Vec<u8>> {
        self.items.values().filter(|held| subjects.contains(&held.tag.subject)).map(|held| &held.bytes)
    }

    /// Replaces the keyring, and drops items that none of its keys has signed. Returns the nodes whose record was dropped.
    pub(crate) fn set_keyring(&mut self, keyring: Keyring) -> Vec<NodeId> {
        let ids = keyring.key_ids();
        if self.keyring.key_ids().iter().any(|id| !ids.contains(id)) {
            // The removed key may have signed it. A real machine signs its record again.
            self.namesake = None;
        }
        self.keyring = keyring;
        self.contenders.retain(|_, contender| ids.contains(&contender.record.key));
        self.views.retain(|_, held| ids.contains(&held.key));
        let before: Vec<NodeId> = self.records().map(|(node, _)| node).collect();
        // This node signs its own record again.
        let own = self.own;
        self.items.retain(|node, held| ids.contains(&held.key) || *node == own && held.item.as_record().is_some());
        self.reported_conflicts.retain(|node, _| self.items.contains_key(node));
        before.into_iter().filter(|node| !self.items.contains_key(node)).collect()
    }

    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::engine::event::{AgentState, Role};
    use crate::gossip::wire::MAX_TAGS;

    fn addr(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7447))
    }

    fn record(name: &str, generation: u64, version: u64, host: u8) -> Record {
        Record {
            name: name.to_owned(),
            generation,
            version,
            role: Role::ControlPlane,
            agent: AgentState::Running,
            apiserver: None,
            endpoints: Vec::new(),
            gossip: vec![addr(host)],
        }
    }

    /// A catalog of the node "me", and what signs for its cluster.
    struct Fixture {
        keyring: Keyring,
        catalog: Catalog,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Fixture {
            let keyring = Keyring::random();
            let catalog = Catalog::new(NodeId::of("me"), "c".to_owned(), keyring.clone());
            Fixture { keyring, catalog, now: Instant::now() }
        }

        fn signed(&self, item: Item) -> SignedItem {
            item.sign(&self.keyring, "c").unwrap()
        }

        fn merge(&mut self, item: Item) -> Merged {
            let signed = self.signed(item);
            self.catalog.merge(self.now, &signed.bytes).unwrap()
        }

        fn merge_record(&mut self, record: Record) -> Merged {
            self.merge(Item::Record(record))
        }

        /// A view of another core member that lists these as live.
        fn hear_view(&mut self, number: u64, live: &[(&str, u64)]) {
            let live = live.iter().map(|(name, generation)| (NodeId::of(name), *generation)).collect();
            let author = NodeId::of("author");
            let merged = self.merge(Item::View(View { live, ..View::new(author, 1, number) }));
            assert!(matches!(merged, Merged::View { author: by, .. } if by == author), "{merged:?}");
        }

        fn held(&self, name: &str) -> Option<(u64, u64)> {
            self.catalog.record(NodeId::of(name)).map(|record| (record.generation, record.version))
        }
    }

    #[test]
    fn the_newest_item_wins_and_is_returned_for_an_older_one() {
        let mut fixture = Fixture::new();
        let cp = NodeId::of("cp");
        assert_eq!(fixture.merge_record(record("cp", 5, 2, 1)), Merged::Record(cp));
        assert_eq!(fixture.merge_record(record("cp", 5, 2, 1)), Merged::Unchanged);
        let held = fixture.catalog.signed(cp).unwrap().clone();
        assert_eq!(fixture.merge_record(record("cp", 5, 1, 1)), Merged::Outdated(held.clone()));
        assert_eq!(fixture.merge_record(record("cp", 4, 99, 1)), Merged::Outdated(held));
        assert_eq!(fixture.merge_record(record("cp", 5, 3, 1)), Merged::Record(cp));
        assert_eq!(fixture.merge_record(record("cp", 6, 1, 1)), Merged::Record(cp));
        assert_eq!(fixture.held("cp"), Some((6, 1)));
    }

    #[test]
    fn of_two_records_with_one_version_all_nodes_keep_the_same() {
        let (one, other) = (record("cp", 5, 2, 1), record("cp", 5, 2, 2));
        let mut fixtures = [Fixture::new(), Fixture::new()];
        fixtures[1].keyring = fixtures[0].keyring.clone();
        fixtures[1].catalog = Catalog::new(NodeId::of("me"), "c".to_owned(), fixtures[0].keyring.clone());
        let (first, second) = (fixtures[0].signed(Item::Record(one)), fixtures[0].signed(Item::Record(other)));
        for (fixture, order) in fixtures.iter_mut().zip([[&first, &second], [&second, &first]]) {
            for signed in [order, order].concat() {
                let _ = fixture.catalog.merge(fixture.now, &signed.bytes).unwrap();
            }
            assert_eq!(fixture.catalog.take_conflicts().len(), 1, "replays are not reported again");
        }
        let kept = |fixture: &Fixture| fixture.catalog.record(NodeId::of("cp")).unwrap().gossip.clone();
        assert_eq!(kept(&fixtures[0]), kept(&fixtures[1]));
    }

    #[test]
    fn a_higher_generation_elsewhere_waits_while_the_lower_one_is_live() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        fixture.hear_view(1, &[("cp", 5)]);
        assert_eq!(fixture.merge_record(record("cp", 6, 1, 2)), Merged::Unchanged);
        assert_eq!((fixture.held("cp"), fixture.catalog.resolve_contenders(fixture.now)), (Some((5, 1)), Vec::new()));
        fixture.now += NAME_CONFLICT_DELAY;
        fixture.hear_view(2, &[("cp", 5)]);
        fixture.catalog.resolve_contenders(fixture.now);
        fixture.catalog.resolve_contenders(fixture.now);
        assert_eq!(fixture.catalog.take_conflicts().len(), 1, "reported once");
        fixture.hear_view(3, &[("cp", 6)]);
        assert_eq!(fixture.catalog.resolve_contenders(fixture.now), [NodeId::of("cp")]);
        assert_eq!(fixture.held("cp"), Some((6, 1)));
    }

    #[test]
    fn a_core_member_that_moved_while_this_node_was_cut_off_is_no_name_conflict() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        fixture.hear_view(1, &[("cp", 5)]);
        fixture.merge_record(record("cp", 6, 1, 2));
        fixture.now += NAME_CONFLICT_DELAY;
        fixture.catalog.resolve_contenders(fixture.now);
        assert!(fixture.catalog.take_conflicts().is_empty(), "the only view is older than the new record");
    }

    #[test]
    fn a_restart_at_the_same_address_replaces_the_record_at_once() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        fixture.hear_view(1, &[("cp", 5)]);
        assert_eq!(fixture.merge_record(record("cp", 6, 1, 1)), Merged::Record(NodeId::of("cp")));
        fixture.merge_record(record("author", 1, 1, 8));
        fixture.hear_view(2, &[("author", 1)]);
        assert_eq!(fixture.merge_record(record("author", 2, 1, 9)), Merged::Record(NodeId::of("author")));
    }

    #[test]
    fn a_removal_covers_records_up_to_its_generation_and_never_expires() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        let removal = Removal { name: "cp".to_owned(), generation: 5 };
        assert_eq!(fixture.merge(Item::Removal(removal.clone())), Merged::Removal { node: NodeId::of("cp"), dropped: true });
        assert_eq!(fixture.held("cp"), None);
        fixture.now += Duration::from_secs(30 * 24 * 3_600);
        let held = fixture.signed(Item::Removal(removal.clone())).bytes;
        assert_eq!(fixture.merge_record(record("cp", 5, 99, 1)), Merged::Outdated(held));
        assert_eq!(fixture.merge_record(record("cp", 6, 1, 1)), Merged::Record(NodeId::of("cp")), "it was started again");
        let older = Removal { generation: 4, ..removal };
        assert!(matches!(fixture.merge(Item::Removal(older)), Merged::Outdated(_)));
        assert_eq!(fixture.held("cp"), Some((6, 1)));
    }

    #[test]
    fn no_other_node_replaces_this_nodes_own_record() {
        let mut fixture = Fixture::new();
        let own = fixture.signed(Item::Record(record("me", 5, 3, 1)));
        fixture.catalog.set_own(own.clone());
        assert_eq!(fixture.merge_record(record("me", 5, 2, 1)), Merged::Outdated(own.bytes));
        let above = record("me", 5, 9, 1);
        assert_eq!(fixture.merge_record(above.clone()), Merged::OwnRecordAhead(above));
        assert_eq!(fixture.held("me"), Some((5, 3)));
        let removal = Removal { name: "me".to_owned(), generation: 5 };
        assert_eq!(fixture.merge(Item::Removal(removal)), Merged::OwnRemoval(5));
    }

    #[test]
    fn items_are_dropped_with_the_key_that_signed_them() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        fixture.hear_view(1, &[("cp", 5)]);
        fixture.merge(Item::Removal(Removal { name: "gone".to_owned(), generation: 1 }));
        let next = Keyring::random();
        let both = Keyring::parse(format!("{}{}", next.to_text(), fixture.keyring.to_text()).as_bytes()).unwrap();
        assert_eq!(fixture.catalog.set_keyring(both), Vec::new());
        assert_eq!(fixture.catalog.set_keyring(next), [NodeId::of("cp")]);
        assert_eq!((fixture.catalog.items().count(), fixture.catalog.valid_views(fixture.now).count()), (0, 0));
        assert_eq!(
            fixture.catalog.merge(fixture.now, &fixture.signed(Item::Record(record("cp", 6, 1, 1))).bytes),
            Err(ItemError::UnknownKey)
        );
    }

    #[test]
    fn equal_catalogs_have_equal_digests_and_tags_show_what_is_missing() {
        let mut fixture = Fixture::new();
        let mut other = Catalog::new(NodeId::of("other"), "c".to_owned(), fixture.keyring.clone());
        assert_eq!(fixture.catalog.digest(), other.digest());
        for name in ["a", "b"] {
            fixture.merge_record(record(name, 1, 1, 1));
        }
        assert_ne!(fixture.catalog.digest(), other.digest());
        for item in fixture.catalog.missing_from(&other.tags(MAX_TAGS), MAX_TAGS) {
            let _ = other.merge(fixture.now, item).unwrap();
        }
        assert_eq!(fixture.catalog.digest(), other.digest());
        assert!(
            fixture.catalog.missing_from(&other.tags(MAX_TAGS), MAX_TAGS).is_empty()
                && fixture.catalog.unknown_subjects(&other.tags(MAX_TAGS)).is_empty()
        );
        let empty = Catalog::new(NodeId::of("empty"), "c".to_owned(), fixture.keyring.clone());
        let unknown = empty.unknown_subjects(&other.tags(MAX_TAGS));
        assert_eq!(other.of_subjects(&unknown).count(), 2);
    }
}
