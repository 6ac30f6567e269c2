//! The signed items that this node holds: records, tombstones and views. All items are merged
//! here, whether chitchat, a Report, an Update, a push or the peer cache delivered them.
//!
//! Of each node one record or tombstone is held, the newest. A tombstone is newer than the records up
//! to its generation, and older than those after it.
//!
//! | received | result |
//! |---|---|
//! | newer than the held item | replaces it |
//! | older | the held item is returned, for the sender |
//! | the same version with other content | the item with the greater hash stays, so that all nodes keep the same |
//! | a record with this node's name | is never held: only this node signs its record |
//!
//! A [tombstone](super::gone) is a record with a very high version, so the same rules apply to it.
//!
//! An item is dropped when the key that signed it leaves the keyring.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use sha2::{Digest as _, Sha256};
use tokio::time::{Duration, Instant};

use super::merged::Merged;
use crate::engine::endpoint::NodeId;
use crate::gossip::crypto::{KeyId, Keyring};
use crate::gossip::wire::{
    Echo, Item, ItemError, ItemTag, MAX_TAGS, Record, SignedItem, TOMBSTONE_VERSION, View,
};

/// Maximum number of records and of views. Only holders of the full keyring
/// can make any.
pub(super) const MAX_ITEMS_OF_KIND: usize = 256;
/// Maximum number of tombstones. With the records of a usual core they fit the tags of one Report.
const MAX_TOMBSTONES: usize = 16;
/// A view is valid for two intervals between Reports and this slack, but at least for the minimum.
const VIEW_LIFETIME_SLACK: Duration = Duration::from_secs(6);
const MIN_VIEW_LIFETIME: Duration = Duration::from_secs(14);
/// A core member puts one view into its Updates for a second. The rest is for delays.
const FRESH_VIEW_AGE: Duration = Duration::from_secs(3);

struct StoredView {
    view: View,
    key: KeyId,
    received: Instant,
}

pub(crate) struct Catalog {
    own: NodeId,
    cluster: String,
    keyring: Keyring,
    /// The record or the tombstone of each node.
    items: BTreeMap<NodeId, SignedItem>,
    /// By author.
    views: BTreeMap<NodeId, StoredView>,
    view_lifetime: Duration,
}

/// The order of the items about one node.
fn revision(item: &Item) -> (u64, u64) {
    match item {
        Item::Record(record) => (record.generation, record.version),
        Item::View(view) => (view.generation, view.number),
    }
}

/// The order of the items of one kind about different nodes. It is the same on all nodes, so all
/// keep the same items if there are too many.
fn recency(item: &Item) -> (u64, NodeId) {
    let number = item
        .as_tombstone()
        .map_or(revision(item).0, |tombstone| tombstone.version);
    (number, item.node())
}

impl Catalog {
    pub(crate) fn new(own: NodeId, cluster: String, keyring: Keyring) -> Catalog {
        Catalog {
            own,
            cluster,
            keyring,
            items: BTreeMap::new(),
            views: BTreeMap::new(),
            view_lifetime: MIN_VIEW_LIFETIME,
        }
    }

    /// The result for an item that is too old to change anything, whether it is genuine or not. Its
    /// signature need not be checked then. A sender can also get the held item by asking for it.
    pub(super) fn reject_old(&self, claimed: &Item) -> Option<Merged> {
        let node = claimed.node();
        if let Item::View(view) = claimed {
            return (!self.is_new(view)).then_some(Merged::Unchanged);
        }
        let held = self.items.get(&node);
        let held = held.filter(|held| revision(claimed) < revision(&held.item))?;
        match claimed.as_record().zip(held.item.as_record()) {
            // With another address, the record may be that of another machine with this name.
            Some((old, own)) if node == self.own => {
                (old.gossip.first() == own.gossip.first()).then_some(Merged::Unchanged)
            }
            _ => Some(Merged::Outdated(held.bytes.clone())),
        }
    }

    fn is_new(&self, view: &View) -> bool {
        let order = |view: &View| (view.generation, view.number);
        view.author != self.own
            && self.view(view.author).map(order) < Some(order(view))
            && !self.is_obsolete(view.author, view.generation)
    }

    /// [`None`] for an item that is held already.
    pub(super) fn verify(&self, bytes: &[u8]) -> Result<Option<SignedItem>, ItemError> {
        if self.items().any(|held| held == bytes) {
            return Ok(None);
        }
        SignedItem::verify(bytes, &self.keyring, &self.cluster).map(Some)
    }

    pub(super) fn insert(&mut self, now: Instant, new: SignedItem) -> Merged {
        let is_own_record = new.item.as_record().is_some() && new.item.node() == self.own;
        match new.item {
            Item::View(view) => self.merge_view(StoredView {
                view,
                key: new.key,
                received: now,
            }),
            Item::Record(record) if is_own_record => self.merge_own(record),
            Item::Record(_) => self.merge_item(new),
        }
    }

    /// If there is no room for this item: the nodes whose items of that kind may give way to it,
    /// the oldest first.
    pub(super) fn displaceable_by(&self, new: &SignedItem) -> Vec<NodeId> {
        let rivals = self.rivals(new).filter(|_| self.newer_than(new).is_none());
        let older: BTreeSet<_> = rivals
            .into_iter()
            .flatten()
            .map(|held| recency(&held.item))
            .filter(|held| *held < recency(&new.item))
            .collect();
        older.into_iter().map(|(_, node)| node).collect()
    }

    /// Drops the item of a node that gives way to `new`. Returns whether it was a record.
    pub(super) fn displace(&mut self, node: NodeId, new: &Item) -> bool {
        self.views.remove(&node);
        self.items.remove(&node);
        new.as_record().is_some()
    }

    /// The items of the same kind about other nodes, if their number is at its limit.
    fn rivals(&self, new: &SignedItem) -> Option<Vec<&SignedItem>> {
        let kind = |item: &Item| item.as_tombstone().is_some();
        let mut rivals: Vec<_> = self
            .held()
            .filter(|held| kind(&held.item) == kind(&new.item))
            .collect();
        let limit = new
            .item
            .as_tombstone()
            .map_or(MAX_ITEMS_OF_KIND, |_| MAX_TOMBSTONES);
        // Each node id costs a hash, so the ids are compared only at the limit.
        if rivals.len() < limit {
            return None;
        }
        let node = new.item.node();
        rivals.retain(|held| held.item.node() != node);
        (rivals.len() >= limit).then_some(rivals)
    }

    fn newer_than(&self, new: &SignedItem) -> Option<&SignedItem> {
        let order = |signed: &SignedItem| (revision(&signed.item), signed.tag.content);
        let held = self.items.get(&new.item.node());
        held.filter(|held| order(new) < order(held))
    }

    /// Holds this node's own record, which it has just signed.
    pub(crate) fn set_own(&mut self, record: SignedItem) {
        self.items.insert(self.own, record);
    }

    /// Merges a tombstone, or the record of another node.
    fn merge_item(&mut self, new: SignedItem) -> Merged {
        if let Some(held) = self.newer_than(&new) {
            return Merged::Outdated(held.bytes.clone());
        }
        if self.rivals(&new).is_some() {
            return Merged::Full;
        }
        let (node, generation) = (new.item.node(), revision(&new.item).0);
        let merged = if new.item.as_record().is_some() {
            Merged::Record(node)
        } else if node == self.own {
            Merged::OwnTombstone(generation)
        } else {
            self.views
                .retain(|author, held| *author != node || held.view.generation > generation);
            Merged::Tombstone {
                node,
                dropped: self.record(node).map(|record| record.name.clone()),
            }
        };
        self.items.insert(node, new);
        merged
    }

    /// Judges a record with this node's name. An older record may be that of another machine with
    /// this name, unless a tombstone has made it void.
    fn merge_own(&self, record: Record) -> Merged {
        let newer = (self.items.get(&self.own))
            .filter(|held| (record.generation, record.version) < revision(&held.item));
        match newer {
            Some(held) if held.item.as_tombstone().is_some() => {
                Merged::Outdated(held.bytes.clone())
            }
            _ => Merged::OwnRecord {
                record,
                is_ahead: newer.is_none(),
            },
        }
    }

    fn merge_view(&mut self, new: StoredView) -> Merged {
        let author = new.view.author;
        // A view that is repeated stays as old as it is: any node can send it again.
        if !self.is_new(&new.view) {
            return Merged::Unchanged;
        }
        if self.views.len() >= MAX_ITEMS_OF_KIND {
            self.views
                .retain(|_, held| new.received < held.received + self.view_lifetime);
        }
        if self.views.len() >= MAX_ITEMS_OF_KIND && !self.views.contains_key(&author) {
            return Merged::Full;
        }
        let before = self.views.insert(author, new).map(|held| held.view);
        Merged::View { author, before }
    }

    pub(crate) fn set_report_interval(&mut self, interval: Duration) {
        self.view_lifetime = (2 * interval + VIEW_LIFETIME_SLACK).max(MIN_VIEW_LIFETIME);
    }

    pub(crate) fn valid_views(&self, now: Instant) -> impl Iterator<Item = &View> {
        self.views
            .values()
            .filter(move |held| now < held.received + self.view_lifetime)
            .map(|held| &held.view)
    }

    /// Whether a core member has just shown by a new view that it runs.
    pub(super) fn has_fresh_view(&self, now: Instant, author: NodeId) -> bool {
        let held = self.views.get(&author);
        held.is_some_and(|held| now < held.received + FRESH_VIEW_AGE)
    }

    /// The last view of a core member, valid or not.
    pub(crate) fn view(&self, author: NodeId) -> Option<&View> {
        self.views.get(&author).map(|held| &held.view)
    }

    /// The records of all nodes but this one.
    pub(crate) fn other_records(&self) -> impl Iterator<Item = (NodeId, &Record)> {
        self.items
            .iter()
            .filter(|(node, _)| **node != self.own)
            .filter_map(|(node, held)| Some((*node, held.item.as_record()?)))
    }

    pub(crate) fn record(&self, node: NodeId) -> Option<&Record> {
        self.items.get(&node)?.item.as_record()
    }

    /// The newest first.
    pub(super) fn tombstones(&self) -> Vec<&Record> {
        let held = self.items.values();
        let mut tombstones: Vec<_> = held.filter_map(|held| held.item.as_tombstone()).collect();
        tombstones.sort_by_key(|tombstone| Reverse(tombstone.version));
        tombstones
    }

    /// The addresses at which other core members have signed that they gossip.
    pub(crate) fn gossip_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.other_records()
            .flat_map(|(_, record)| &record.gossip)
            .copied()
    }

    pub(crate) fn names_address(&self, addr: SocketAddr) -> bool {
        self.gossip_addresses().any(|named| named == addr)
    }

    /// Whether this generation of a node is gone, or a higher generation has a record.
    pub(crate) fn is_obsolete(&self, node: NodeId, generation: u64) -> bool {
        self.items
            .get(&node)
            .is_some_and(|held| revision(&held.item) >= (generation, TOMBSTONE_VERSION))
    }

    /// This node's own record, as it is sent.
    pub(crate) fn own(&self) -> Option<&Vec<u8>> {
        self.record(self.own).and_then(|_| self.signed(self.own))
    }

    /// The record or the tombstone of a node, as it is sent.
    pub(super) fn signed(&self, node: NodeId) -> Option<&Vec<u8>> {
        self.items.get(&node).map(|held| &held.bytes)
    }

    /// All items but the views, as they are sent.
    pub(crate) fn items(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.held().map(|held| &held.bytes)
    }

    /// The items in the order in which a node should learn them: records first and tombstones last,
    /// each beginning with the newest. The newest records are the likeliest to be of live nodes.
    pub(super) fn by_urgency(&self) -> impl Iterator<Item = &SignedItem> {
        let mut held: Vec<_> = self.held().collect();
        held.sort_by_cached_key(|SignedItem { item, .. }| {
            (item.as_tombstone().is_some(), Reverse(recency(item)))
        });
        held.into_iter()
    }

    fn held(&self) -> impl Iterator<Item = &SignedItem> {
        self.items.values()
    }

    /// The tags of all items but the views, in order. If there are too many for a Report, its
    /// random echo selects a window, which may wrap around.
    pub(crate) fn tags(&self, echo: Echo) -> Vec<ItemTag> {
        let mut tags: Vec<ItemTag> = self.sorted_tags().into_iter().collect();
        if tags.len() >= MAX_TAGS {
            let first = usize::from(u16::from_be_bytes([echo[0], echo[1]])) % tags.len();
            tags.rotate_left(first);
            tags.truncate(MAX_TAGS);
        }
        tags
    }

    fn sorted_tags(&self) -> BTreeSet<ItemTag> {
        self.held().map(|held| held.tag).collect()
    }

    /// A hash of all items but the views, equal for nodes that hold the same.
    pub(crate) fn digest(&self) -> u64 {
        let mut bytes = Vec::new();
        for tag in &self.sorted_tags() {
            bytes.extend_from_slice(&tag.subject);
            bytes.extend_from_slice(&tag.content);
        }
        Sha256::digest(bytes)[..8]
            .iter()
            .fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }

    /// Items that a node with these tags lacks, or holds with another content. If there are
    /// [`MAX_TAGS`] tags, they cover only the items between the first tag and the last.
    pub(crate) fn missing_from(&self, theirs: &[ItemTag]) -> Vec<&Vec<u8>> {
        let is_covered = |tag: &ItemTag| match theirs {
            [first, .., last] if theirs.len() >= MAX_TAGS && first <= last => {
                (first.subject..=last.subject).contains(&tag.subject)
            }
            [first, .., last] if theirs.len() >= MAX_TAGS => {
                tag.subject >= first.subject || tag.subject <= last.subject
            }
            _ => true,
        };
        let missing = self
            .by_urgency()
            .filter(|held| is_covered(&held.tag) && !theirs.contains(&held.tag));
        missing.map(|held| &held.bytes).collect()
    }

    /// The subjects of which this node holds no item.
    pub(crate) fn unknown_subjects(&self, theirs: &[ItemTag]) -> Vec<[u8; 4]> {
        let held: BTreeSet<[u8; 4]> = self.held().map(|held| held.tag.subject).collect();
        theirs
            .iter()
            .map(|tag| tag.subject)
            .filter(|subject| !held.contains(subject))
            .collect()
    }

    /// The items of these subjects.
    pub(crate) fn of_subjects(&self, subjects: &[[u8; 4]]) -> impl Iterator<Item = &Vec<u8>> {
        self.held()
            .filter(|held| subjects.contains(&held.tag.subject))
            .map(|held| &held.bytes)
    }

    /// Replaces the keyring, and drops items that none of its keys has signed. Returns the nodes
    /// whose record was dropped.
    pub(crate) fn set_keyring(&mut self, keyring: Keyring) -> Vec<NodeId> {
        let ids = keyring.key_ids();
        self.keyring = keyring;
        self.views.retain(|_, held| ids.contains(&held.key));
        let before: Vec<NodeId> = self.other_records().map(|(node, _)| node).collect();
        // This node signs its own record again.
        let own = self.own;
        self.items.retain(|node, held| {
            ids.contains(&held.key) || *node == own && held.item.as_record().is_some()
        });
        before
            .into_iter()
            .filter(|node| !self.items.contains_key(node))
            .collect()
    }

    pub(crate) fn keyring(&self) -> &Keyring {
        &self.keyring
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::engine::event::{AgentState, Role};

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

    impl Catalog {
        fn merge(&mut self, now: Instant, bytes: &[u8]) -> Result<Merged, ItemError> {
            let new = self.verify(bytes)?;
            Ok(new.map_or(Merged::Unchanged, |new| self.insert(now, new)))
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
            Fixture {
                keyring,
                catalog,
                now: Instant::now(),
            }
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
            let live = live
                .iter()
                .map(|(name, generation)| (NodeId::of(name), *generation))
                .collect();
            let author = NodeId::of("author");
            let merged = self.merge(Item::View(View {
                live,
                ..View::new(author, 1, number)
            }));
            assert!(
                matches!(merged, Merged::View { author: by, .. } if by == author),
                "{merged:?}"
            );
        }

        fn held(&self, name: &str) -> Option<(u64, u64)> {
            self.catalog
                .record(NodeId::of(name))
                .map(|record| (record.generation, record.version))
        }
    }

    #[test]
    fn the_newest_item_wins_and_is_returned_for_an_older_one() {
        let mut fixture = Fixture::new();
        let cp = NodeId::of("cp");
        assert_eq!(
            fixture.merge_record(record("cp", 5, 2, 1)),
            Merged::Record(cp)
        );
        assert_eq!(
            fixture.merge_record(record("cp", 5, 2, 1)),
            Merged::Unchanged
        );
        let held = fixture.catalog.signed(cp).unwrap().clone();
        assert_eq!(
            fixture.merge_record(record("cp", 5, 1, 1)),
            Merged::Outdated(held.clone())
        );
        assert_eq!(
            fixture.merge_record(record("cp", 4, 99, 1)),
            Merged::Outdated(held)
        );
        assert_eq!(
            fixture.merge_record(record("cp", 5, 3, 1)),
            Merged::Record(cp)
        );
        assert_eq!(
            fixture.merge_record(record("cp", 6, 1, 1)),
            Merged::Record(cp)
        );
        assert_eq!(fixture.held("cp"), Some((6, 1)));
    }

    #[test]
    fn of_two_records_with_one_version_all_nodes_keep_the_same() {
        let (one, other) = (record("cp", 5, 2, 1), record("cp", 5, 2, 2));
        let mut fixtures = [Fixture::new(), Fixture::new()];
        fixtures[1].keyring = fixtures[0].keyring.clone();
        fixtures[1].catalog = Catalog::new(
            NodeId::of("me"),
            "c".to_owned(),
            fixtures[0].keyring.clone(),
        );
        let (first, second) = (
            fixtures[0].signed(Item::Record(one)),
            fixtures[0].signed(Item::Record(other)),
        );
        for (fixture, order) in fixtures
            .iter_mut()
            .zip([[&first, &second], [&second, &first]])
        {
            for signed in [order, order].concat() {
                let _ = fixture.catalog.merge(fixture.now, &signed.bytes).unwrap();
            }
        }
        let kept = |fixture: &Fixture| {
            fixture
                .catalog
                .record(NodeId::of("cp"))
                .unwrap()
                .gossip
                .clone()
        };
        assert_eq!(kept(&fixtures[0]), kept(&fixtures[1]));
    }

    #[test]
    fn a_higher_generation_replaces_a_live_one_at_any_address() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        fixture.hear_view(1, &[("cp", 5)]);
        assert_eq!(
            fixture.merge_record(record("cp", 6, 1, 1)),
            Merged::Record(NodeId::of("cp"))
        );
        fixture.hear_view(2, &[("cp", 6)]);
        assert_eq!(
            fixture.merge_record(record("cp", 7, 1, 2)),
            Merged::Record(NodeId::of("cp"))
        );
    }

    #[test]
    fn a_tombstone_covers_records_up_to_its_generation_and_never_expires() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        let tombstone = record("cp", 5, TOMBSTONE_VERSION, 1);
        assert_eq!(
            fixture.merge(Item::Record(tombstone.clone())),
            Merged::Tombstone {
                node: NodeId::of("cp"),
                dropped: Some("cp".to_owned())
            }
        );
        assert_eq!(fixture.held("cp"), None);
        fixture.now += Duration::from_secs(30 * 24 * 3_600);
        let held = fixture.signed(Item::Record(tombstone.clone())).bytes;
        assert_eq!(
            fixture.merge_record(record("cp", 5, 99, 1)),
            Merged::Outdated(held)
        );
        assert_eq!(
            fixture.merge_record(record("cp", 6, 1, 1)),
            Merged::Record(NodeId::of("cp")),
            "it was started again"
        );
        let older = Record {
            generation: 4,
            ..tombstone
        };
        assert!(matches!(
            fixture.merge(Item::Record(older)),
            Merged::Outdated(_)
        ));
        assert_eq!(fixture.held("cp"), Some((6, 1)));
    }

    #[test]
    fn no_other_node_replaces_this_nodes_own_record() {
        let mut fixture = Fixture::new();
        let own = fixture.signed(Item::Record(record("me", 5, 3, 1)));
        fixture.catalog.set_own(own);
        let below = record("me", 5, 2, 1);
        assert_eq!(
            fixture.merge_record(below.clone()),
            Merged::OwnRecord {
                record: below,
                is_ahead: false
            }
        );
        let above = record("me", 5, 9, 1);
        assert_eq!(
            fixture.merge_record(above.clone()),
            Merged::OwnRecord {
                record: above,
                is_ahead: true
            }
        );
        assert_eq!(fixture.held("me"), Some((5, 3)));
        let tombstone = record("me", 5, TOMBSTONE_VERSION, 1);
        assert_eq!(
            fixture.merge(Item::Record(tombstone)),
            Merged::OwnTombstone(5)
        );
    }

    #[test]
    fn items_are_dropped_with_the_key_that_signed_them() {
        let mut fixture = Fixture::new();
        fixture.merge_record(record("cp", 5, 1, 1));
        fixture.hear_view(1, &[("cp", 5)]);
        fixture.merge(Item::Record(record("gone", 1, TOMBSTONE_VERSION, 1)));
        let next = Keyring::random();
        let both =
            Keyring::parse(format!("{}{}", next.to_text(), fixture.keyring.to_text()).as_bytes())
                .unwrap();
        assert_eq!(fixture.catalog.set_keyring(both), Vec::new());
        assert_eq!(fixture.catalog.set_keyring(next), [NodeId::of("cp")]);
        assert_eq!(
            (
                fixture.catalog.items().count(),
                fixture.catalog.valid_views(fixture.now).count()
            ),
            (0, 0)
        );
        assert_eq!(
            fixture.catalog.merge(
                fixture.now,
                &fixture.signed(Item::Record(record("cp", 6, 1, 1))).bytes
            ),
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
        for item in fixture.catalog.missing_from(&other.tags([7; 8])) {
            let _ = other.merge(fixture.now, item).unwrap();
        }
        assert_eq!(fixture.catalog.digest(), other.digest());
        assert!(
            fixture.catalog.missing_from(&other.tags([7; 8])).is_empty()
                && fixture
                    .catalog
                    .unknown_subjects(&other.tags([7; 8]))
                    .is_empty()
        );
        let empty = Catalog::new(NodeId::of("empty"), "c".to_owned(), fixture.keyring.clone());
        let unknown = empty.unknown_subjects(&other.tags([7; 8]));
        assert_eq!(other.of_subjects(&unknown).count(), 2);
    }
}
