//! What holders of the full keyring sign: records and views.
//!
//! An item is forwarded and stored as the bytes that its author made, and those bytes are verified,
//! never a new encoding of them.
//!
//! ```text
//! format 1 | kind 1 | key id 4 | signature 64 | body
//! ```
//!
//! The signature is Ed25519 over "prismesh " ‖ name of the kind ‖ format ‖ length of the cluster's
//! id (2) ‖ cluster's id ‖ body. Verification is strict: no weak keys, and only one valid signature
//! for a key and a message.

use std::net::SocketAddr;

use ed25519_dalek::{SIGNATURE_LENGTH, Signature, Signer as _};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::codes::RoundTrip;
use super::{codec, codes};
use crate::engine::endpoint::{Endpoint, NodeId};
use crate::engine::event::{AgentState, ApiserverState, Role};
use crate::engine::policy;
use crate::gossip::crypto::{KeyId, Keyring};
use crate::gossip::stats::DropReason;

/// The format of this build.
pub const FORMAT: u8 = 1;
/// Maximum bytes of a signed item. Such an item fits a datagram together with the other fields of a
/// message.
const MAX_ITEM: usize = 960;
/// Format, kind, key id and signature.
const HEADER: usize = 1 + 1 + 4 + SIGNATURE_LENGTH;
/// Maximum bytes of a node's name, as in DNS.
const MAX_NAME: usize = 253;
/// Maximum number of gossip addresses in a record.
const MAX_GOSSIP_ADDRESSES: usize = 4;
/// Maximum number of core members in a view.
const MAX_LIVE: usize = 32;
/// Maximum number of endpoints in each list of a view.
pub(crate) const MAX_VIEW_ENDPOINTS: usize = 32;
/// Maximum number of nodes that can report to one core member.
pub(crate) const MAX_REPORTING_NODES: u32 = 16_384;
/// A record with this version or a higher one is a *tombstone*: another core member has signed it,
/// because the node is gone. The order of records thus applies to tombstones too.
pub(crate) const TOMBSTONE_VERSION: u64 = 1 << 63;

/// What a core member says about itself. The order of the fields is the format; a later build
/// appends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub name: String,
    /// Start counter of the node's gossip. A higher generation replaces a lower generation.
    pub generation: u64,
    /// Counts the changes within a generation.
    pub version: u64,
    /// Whether the node runs an apiserver.
    #[serde(with = "codes")]
    pub role: Role,
    #[serde(with = "codes")]
    pub agent: AgentState,
    /// The state of the node's own apiserver; [`None`] before the first probe.
    #[serde(with = "codes")]
    pub apiserver: Option<ApiserverState>,
    /// Where other nodes reach its apiserver.
    pub endpoints: Vec<Endpoint>,
    /// Where other nodes reach its gossip.
    pub gossip: Vec<SocketAddr>,
}

/// The cluster as one core member sees it, the same for all workers. The order of the fields is the
/// format; a later build appends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub author: NodeId,
    /// The author's generation.
    pub generation: u64,
    /// Counts the author's views.
    pub number: u64,
    /// Live core members with their generations.
    pub live: Vec<(NodeId, u64)>,
    /// Number of nodes, counted by address.
    pub cluster_size: u32,
    /// The author's own round trips.
    pub round_trips: Vec<RoundTrip>,
}

/// What can be signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// Of a core member about itself.
    Record(Record),
    /// Of a core member about the cluster.
    View(View),
}

/// Identifies a signed item and its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ItemTag {
    /// A hash of the item's kind and node.
    pub subject: [u8; 4],
    /// A hash of the item's bytes.
    pub content: [u8; 4],
}

/// An item with its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedItem {
    pub item: Item,
    /// The key that signed the item.
    pub key: KeyId,
    /// The item as it is sent and stored.
    pub bytes: Vec<u8>,
    /// Identifies the item in digests.
    pub tag: ItemTag,
}

/// Why an item is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ItemError {
    /// Not an item, or an item with a content that no item may have.
    #[error("not a signed item")]
    Malformed,
    /// A later build may know its format or kind.
    #[error("a signed item of a format that this build does not know")]
    UnsupportedVersion,
    /// The keyring lacks the key.
    #[error("signed with a key that is not in the keyring")]
    UnknownKey,
    /// Signed by another key than it names, changed, or of another cluster.
    #[error("the signature does not verify")]
    Forged,
}

impl ItemError {
    pub(crate) fn reason(self) -> DropReason {
        match self {
            ItemError::Malformed => DropReason::Record,
            ItemError::UnsupportedVersion => DropReason::FutureRecord,
            ItemError::UnknownKey => DropReason::UnknownSigner,
            ItemError::Forged => DropReason::Forged,
        }
    }
}

/// The names of the kinds, which have the codes 1 and 2.
const KINDS: [&str; 2] = ["record", "view"];

impl Item {
    /// What these bytes claim to be. The signature is not checked.
    pub(crate) fn claimed(bytes: &[u8]) -> Option<Item> {
        match bytes.split_at_checked(HEADER)? {
            ([FORMAT, kind, ..], body) => decode_item(*kind, body),
            _ => None,
        }
    }

    /// The code of its kind.
    fn kind(&self) -> u8 {
        match self {
            Item::Record(_) => 1,
            Item::View(_) => 2,
        }
    }

    /// The node that the item is about: its author, except for a tombstone.
    pub fn node(&self) -> NodeId {
        match self {
            Item::Record(record) => NodeId::of(&record.name),
            Item::View(view) => view.author,
        }
    }

    /// Signs with the primary key. Lists are cut to what receivers accept. [`None`] with a reader
    /// keyring, and if receivers would reject the item.
    pub fn sign(mut self, keyring: &Keyring, cluster: &str) -> Option<SignedItem> {
        let key = keyring.primary();
        let body = match &mut self {
            Item::Record(record) => {
                record.endpoints.truncate(policy::MAX_ENDPOINTS_PER_MEMBER);
                record.gossip.truncate(MAX_GOSSIP_ADDRESSES);
                codec::encode(record)
            }
            Item::View(view) => {
                view.live.truncate(MAX_LIVE);
                view.cluster_size = view.cluster_size.min(view.max_cluster_size());
                view.round_trips.truncate(MAX_VIEW_ENDPOINTS);
                codec::encode(view)
            }
        }?;
        let signature = key
            .signing()?
            .sign(&signed_message(self.kind(), cluster, &body)?);
        let bytes = [
            &[FORMAT, self.kind()][..],
            &key.id().0,
            &signature.to_bytes(),
            &body,
        ]
        .concat();
        (bytes.len() <= MAX_ITEM && self.is_valid()).then(|| SignedItem::new(self, key.id(), bytes))
    }

    /// [`None`] for a tombstone too.
    pub(crate) fn as_record(&self) -> Option<&Record> {
        match self {
            Item::Record(record) if record.version < TOMBSTONE_VERSION => Some(record),
            _ => None,
        }
    }

    pub(crate) fn as_tombstone(&self) -> Option<&Record> {
        match self {
            Item::Record(record) if record.version >= TOMBSTONE_VERSION => Some(record),
            _ => None,
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Item::Record(Record {
                name,
                endpoints,
                gossip,
                ..
            }) => {
                is_name(name)
                    && endpoints.len() <= policy::MAX_ENDPOINTS_PER_MEMBER
                    && gossip.len() <= MAX_GOSSIP_ADDRESSES
            }
            Item::View(view) => {
                view.live.len() <= MAX_LIVE
                    && view.round_trips.len() <= MAX_VIEW_ENDPOINTS
                    && view.cluster_size <= view.max_cluster_size()
            }
        }
    }
}

impl View {
    /// Each core member counts itself and the nodes that report to it.
    fn max_cluster_size(&self) -> u32 {
        u32::try_from(self.live.len())
            .unwrap_or(u32::MAX)
            .saturating_mul(1 + MAX_REPORTING_NODES)
    }

    pub(crate) fn lists(&self, node: NodeId) -> bool {
        self.live.iter().any(|(live, _)| *live == node)
    }
}

impl SignedItem {
    fn new(item: Item, key: KeyId, bytes: Vec<u8>) -> SignedItem {
        let front = |hash: Sha256| hash.finalize().first_chunk().copied().unwrap_or_default();
        // In tags the kinds have the codes 0 and 1.
        let subject = Sha256::new()
            .chain_update([item.kind() - 1])
            .chain_update(item.node().as_str());
        let tag = ItemTag {
            subject: front(subject),
            content: front(Sha256::new().chain_update(&bytes)),
        };
        SignedItem {
            item,
            key,
            bytes,
            tag,
        }
    }

    /// Verifies and decodes an item that was received.
    pub fn verify(bytes: &[u8], keyring: &Keyring, cluster: &str) -> Result<SignedItem, ItemError> {
        let ([format, kind], rest) = bytes.split_first_chunk::<2>().ok_or(ItemError::Malformed)?;
        let (key, rest) = rest.split_first_chunk::<4>().ok_or(ItemError::Malformed)?;
        let (signature, body) = rest
            .split_first_chunk::<SIGNATURE_LENGTH>()
            .ok_or(ItemError::Malformed)?;
        let message = signed_message(*kind, cluster, body)
            .filter(|_| *format == FORMAT)
            .ok_or(ItemError::UnsupportedVersion)?;
        if bytes.len() > MAX_ITEM {
            return Err(ItemError::Malformed);
        }
        let key = KeyId(*key);
        let signature = Signature::from_bytes(signature);
        let mut candidates = keyring
            .keys()
            .iter()
            .filter(|candidate| candidate.id() == key)
            .peekable();
        candidates.peek().ok_or(ItemError::UnknownKey)?;
        if !candidates.any(|candidate| {
            candidate
                .verifying()
                .verify_strict(&message, &signature)
                .is_ok()
        }) {
            return Err(ItemError::Forged);
        }
        let item = decode_item(*kind, body).ok_or(ItemError::Malformed)?;
        Ok(SignedItem::new(item, key, bytes.to_vec()))
    }
}

/// What is signed of a body. [`None`] for an unknown kind.
fn signed_message(kind: u8, cluster: &str, body: &[u8]) -> Option<Vec<u8>> {
    let name = KINDS.get(usize::from(kind).checked_sub(1)?)?;
    let length = u16::try_from(cluster.len())
        .unwrap_or(u16::MAX)
        .to_be_bytes();
    Some(
        [
            &b"prismesh "[..],
            name.as_bytes(),
            &[FORMAT],
            &length,
            cluster.as_bytes(),
            body,
        ]
        .concat(),
    )
}

/// Decodes and checks the body of an item. [`None`] for an unknown kind, and for a content that no
/// item may have.
pub fn decode_item(kind: u8, body: &[u8]) -> Option<Item> {
    let item = match kind {
        1 => Item::Record(codec::decode(body)?),
        2 => Item::View(codec::decode(body)?),
        _ => return None,
    };
    Some(item).filter(Item::is_valid)
}

/// Whether a node may have this name: 1 to 253 printable ASCII characters.
pub(crate) fn is_name(name: &str) -> bool {
    (1..=MAX_NAME).contains(&name.len()) && name.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::engine::endpoint::EndpointTag;

    fn endpoint(text: &str) -> Endpoint {
        Endpoint::from(text.parse::<SocketAddr>().unwrap())
    }

    fn record() -> Record {
        Record {
            name: "cp-1".to_owned(),
            generation: 1_800_000_000_000,
            version: 3,
            role: Role::ControlPlane,
            agent: AgentState::Running,
            apiserver: Some(ApiserverState::NotReady),
            endpoints: vec![endpoint("10.0.0.1:6443"), endpoint("[fd00::1]:6443")],
            gossip: vec!["10.0.0.1:7447".parse().unwrap()],
        }
    }

    fn full_view() -> View {
        let tag = |n: u32| EndpointTag(n * 77_777_777);
        let numbers = 0..u32::try_from(MAX_VIEW_ENDPOINTS).unwrap();
        View {
            author: NodeId::of("cp-1"),
            generation: 1_800_000_000_000,
            number: u64::MAX,
            live: (0..16)
                .map(|n| (NodeId::of(&format!("cp-{n}")), u64::MAX - n))
                .collect(),
            cluster_size: 10_000,
            round_trips: numbers
                .map(|n| RoundTrip::new(tag(n), Duration::from_millis(3)))
                .collect(),
        }
    }

    #[test]
    fn a_reader_keyring_verifies_what_a_full_keyring_signed() {
        let keyring = Keyring::random();
        let reader = Keyring::parse(keyring.reader_text().as_bytes()).unwrap();
        for item in [Item::Record(record()), Item::View(full_view())] {
            let signed = item.clone().sign(&keyring, "c").unwrap();
            assert_eq!(SignedItem::verify(&signed.bytes, &reader, "c"), Ok(signed));
            assert_eq!(item.sign(&reader, "c"), None, "a reader signs nothing");
        }
    }

    #[test]
    fn the_largest_view_fits_a_datagram() {
        let largest = Item::View(View {
            live: vec![(NodeId::of("cp"), u64::MAX); MAX_LIVE],
            cluster_size: 500_000,
            ..full_view()
        });
        let signed = largest.clone().sign(&Keyring::random(), "c").unwrap();
        assert_eq!(signed.item, largest);
    }

    #[test]
    fn a_view_claims_no_more_nodes_than_its_core_members_can_count() {
        let is_accepted = |cluster_size| {
            let view = View {
                live: full_view().live[..2].to_vec(),
                cluster_size,
                ..full_view()
            };
            decode_item(2, &codec::encode(&view).unwrap()).is_some()
        };
        assert!(is_accepted(2 * 16_385) && !is_accepted(2 * 16_385 + 1));
    }

    #[test]
    fn the_longest_name_and_eight_endpoints_fit() {
        let endpoints = (0..20)
            .map(|n| endpoint(&format!("[fd00:1:2:3:4:5:6:{n:x}]:65535")))
            .collect();
        let full = Record {
            name: "n".repeat(MAX_NAME),
            endpoints,
            ..record()
        };
        let keyring = Keyring::random();
        let signed = Item::Record(full.clone()).sign(&keyring, "c").unwrap();
        let Item::Record(back) = SignedItem::verify(&signed.bytes, &keyring, "c")
            .unwrap()
            .item
        else {
            panic!("a record")
        };
        assert_eq!(
            back.endpoints,
            full.endpoints[..policy::MAX_ENDPOINTS_PER_MEMBER]
        );
    }

    #[test]
    fn a_signature_covers_every_byte_the_kind_and_the_cluster() {
        let keyring = Keyring::random();
        let signed = Item::Record(record()).sign(&keyring, "c").unwrap();
        for place in 0..signed.bytes.len() {
            let mut changed = signed.bytes.to_vec();
            changed[place] ^= 1;
            assert!(
                SignedItem::verify(&changed, &keyring, "c").is_err(),
                "byte {place}"
            );
        }
        let mut other_kind = signed.bytes.to_vec();
        other_kind[1] = 2;
        assert_eq!(
            SignedItem::verify(&other_kind, &keyring, "c"),
            Err(ItemError::Forged)
        );
        assert_eq!(
            SignedItem::verify(&signed.bytes, &keyring, "d"),
            Err(ItemError::Forged)
        );
        assert_eq!(
            SignedItem::verify(&signed.bytes, &Keyring::random(), "c"),
            Err(ItemError::UnknownKey)
        );
    }

    #[test]
    fn a_later_format_is_distinguished_from_a_malformed_item() {
        let keyring = Keyring::random();
        let mut bytes = Item::Record(record())
            .sign(&keyring, "c")
            .unwrap()
            .bytes
            .to_vec();
        bytes[0] = FORMAT + 1;
        assert_eq!(
            SignedItem::verify(&bytes, &keyring, "c"),
            Err(ItemError::UnsupportedVersion)
        );
        assert_eq!(
            SignedItem::verify(&[], &keyring, "c"),
            Err(ItemError::Malformed)
        );
        assert_eq!(
            SignedItem::verify(&[FORMAT, 1], &keyring, "c"),
            Err(ItemError::Malformed)
        );
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn decoding_arbitrary_items_does_not_panic(kind in 1..=2_u8, body in proptest::collection::vec(any::<u8>(), 0..1000)) {
            let _ = decode_item(kind, &body);
        }
    }
}
