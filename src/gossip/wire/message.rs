//! Reports and Updates. Each is harmless when it is replayed: what a message changes is signed, or
//! belongs to its source address, or answers a request that is answered once.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::codes::{EncodedObservation, RoundTrip};
use super::{ItemTag, codec, is_name};
use crate::engine::endpoint::NodeId;
use crate::engine::event::Observation;
use crate::engine::policy;
use crate::gossip::crypto::{Cookie, KeyId, MAX_PLAINTEXT, UNSET};

/// Eight random bytes of a Report that its answer returns; [`UNSET`] in a push.
pub(crate) type Echo = [u8; 8];

/// Minimum bytes of a Report's plaintext. If its cookie has expired, the new cookie must fit into
/// an answer of the same length.
const MIN_REPORT: usize = 72;
/// Maximum number of item tags in a message.
pub(crate) const MAX_TAGS: usize = 24;
/// Maximum number of unreachable core members in a Report.
const MAX_UNREACHABLE: usize = 32;
/// Maximum number of addresses in a sample.
pub const MAX_SAMPLE: usize = 16;
/// Maximum number of endpoints whose round trips an Update contains.
pub(crate) const MAX_PRIORS: usize = 8;
/// Maximum number of key ids of a node.
const MAX_KEY_IDS: usize = 8;

/// What a node sends to each core member every few seconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub node: NodeId,
    /// The sender is a core member that searches for the others. It does not enter the worker
    /// table.
    pub core: bool,
    /// The sender is behind a NAT: core members see it at another address than its own.
    pub behind_nat: bool,
    pub generation: u64,
    /// Counts the sender's Reports within its generation.
    pub sequence: u32,
    /// Maximum seconds until the next Report; 0 if this is the last Report.
    pub next_within_s: u8,
    /// The cookie that the receiver gave to the sender last.
    pub cookie: Cookie,
    /// Returned in the answer.
    pub echo: Echo,
    /// The digest of all signed items that the sender holds.
    pub digest: u64,
    /// The low 32 bits of the number of the receiver's last view that the sender holds.
    pub view: u32,
    /// Tags of the sender's items. Empty if the sender assumes that the receiver holds the same
    /// items.
    pub tags: Vec<ItemTag>,
    /// What the sender observes of endpoints.
    pub observations: Vec<EncodedObservation>,
    /// Core members that do not answer the sender.
    pub unreachable: Vec<NodeId>,
    /// About the sender, until the receiver has answered once.
    pub info: Option<AgentInfo>,
    /// Signed items that the receiver lacks.
    pub items: Vec<Vec<u8>>,
    /// Acknowledges a push. An ack is answered only if the receiver holds other items.
    pub acknowledges: bool,
    /// The code of the sender's verdict. 0, for no verdict, is not sent.
    pub verdict: u8,
}

/// What a node tells about its agent once in each generation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInfo {
    pub name: String,
    pub version: String,
    /// The ids of its keys, the primary first.
    pub keys: Vec<KeyId>,
    /// The node holds the full keyring.
    pub full_keyring: bool,
}

/// The answer to a Report, or a push: what a core member sends unasked when something has changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Update {
    /// The echo of the Report; [`UNSET`] in a push.
    pub echo: Echo,
    /// For the receiver's next Report.
    pub cookie: Cookie,
    pub node: NodeId,
    /// Whether the sender is a core member.
    pub core: bool,
    /// The digest of all signed items that the sender holds.
    pub digest: u64,
    /// The receiver's address as the sender sees it.
    pub seen: SocketAddr,
    /// The sender has heard later Reports of the receiver, up to this generation; else 0.
    pub generation_floor: u64,
    /// The address of another node that has the receiver's name.
    pub namesake: Option<SocketAddr>,
    /// The sender's signed view; empty if there is none.
    pub view: Vec<u8>,
    /// Signed items that the receiver lacks.
    pub items: Vec<Vec<u8>>,
    /// The receiver lacks more items than fit.
    pub more: bool,
    /// Subjects of items that the receiver holds and the sender lacks.
    pub wanted: Vec<[u8; 4]>,
    /// The median round trips that other nodes report.
    pub priors: Vec<RoundTrip>,
    /// Addresses of some workers, which the receiver can ask if no core member answers it.
    pub sample: Vec<SocketAddr>,
    /// If the Report had the sender's own name: shows that the sender holds the full keyring.
    pub proof: Option<[u8; 8]>,
}

impl Report {
    /// A Report without content.
    pub fn new(node: NodeId, generation: u64, sequence: u32) -> Report {
        Report {
            node,
            core: false,
            behind_nat: false,
            generation,
            sequence,
            next_within_s: 5,
            cookie: UNSET,
            echo: UNSET,
            digest: 0,
            view: 0,
            tags: Vec::new(),
            observations: Vec::new(),
            unreachable: Vec::new(),
            info: None,
            items: Vec::new(),
            acknowledges: false,
            verdict: 0,
        }
    }

    /// Encodes; [`None`] if it does not fit a datagram. What receivers would reject is left out:
    /// the end of a list that is too long, and an invalid [`AgentInfo`]. A Report without a cookie
    /// is padded, because its answer is never longer than the Report.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut cut = self.clone();
        cut.tags.truncate(MAX_TAGS);
        cut.observations.truncate(policy::MAX_OBSERVATIONS);
        cut.unreachable.truncate(MAX_UNREACHABLE);
        cut.info.take_if(|info| !info.is_valid());
        let mut bytes = codec::encode(&cut).filter(|bytes| bytes.len() <= MAX_PLAINTEXT)?;
        bytes.pop_if(|verdict| *verdict == 0);
        let min = if self.cookie == UNSET {
            MAX_PLAINTEXT
        } else {
            MIN_REPORT
        };
        bytes.resize(bytes.len().max(min), 0);
        Some(bytes)
    }

    /// [`None`] if it is malformed, or if a list exceeds its limit. An [`AgentInfo`] with the name
    /// of another node is left out.
    pub fn decode(bytes: &[u8]) -> Option<Report> {
        // The appended byte stands for a `verdict` that was not sent. Otherwise it is padding.
        let mut report: Report = codec::decode(&[bytes, &[0]].concat())?;
        report
            .info
            .take_if(|info| NodeId::of(&info.name) != report.node);
        Some(report).filter(|report| {
            report.tags.len() <= MAX_TAGS
                && report.observations.len() <= policy::MAX_OBSERVATIONS
                && report.unreachable.len() <= MAX_UNREACHABLE
                && report.info.iter().all(AgentInfo::is_valid)
        })
    }

    pub fn observations(&self) -> impl Iterator<Item = Observation> {
        self.observations
            .iter()
            .filter_map(|observation| observation.decode())
    }
}

impl AgentInfo {
    /// Whether all fields are short enough, and can be shown on a terminal.
    pub(crate) fn is_valid(&self) -> bool {
        let version = self.version.len() <= 64
            && self
                .version
                .bytes()
                .all(|byte| (b' '..=b'~').contains(&byte));
        version && is_name(&self.name) && self.keys.len() <= MAX_KEY_IDS
    }
}

impl Update {
    /// An Update without content, for the receiver at this address.
    pub fn new(node: NodeId, core: bool, seen: SocketAddr) -> Update {
        Update {
            echo: UNSET,
            cookie: UNSET,
            node,
            core,
            digest: 0,
            seen,
            generation_floor: 0,
            namesake: None,
            view: Vec::new(),
            items: Vec::new(),
            more: false,
            wanted: Vec::new(),
            priors: Vec::new(),
            sample: Vec::new(),
            proof: None,
        }
    }

    /// Encodes; [`None`] if it does not fit a datagram. Lists are cut to what receivers accept.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut cut = self.clone();
        cut.sample.truncate(MAX_SAMPLE);
        cut.priors.truncate(MAX_PRIORS);
        cut.wanted.truncate(MAX_TAGS);
        codec::encode(&cut).filter(|bytes| bytes.len() <= MAX_PLAINTEXT)
    }

    /// Encodes with as many of these items as fit into `limit` bytes of plaintext. `more` says that
    /// some did not fit. The view is left out if the first item would not fit beside it.
    pub fn encode_with(
        &mut self,
        items: impl IntoIterator<Item = impl AsRef<[u8]>>,
        limit: usize,
    ) -> Option<Vec<u8>> {
        let limit = limit.min(MAX_PLAINTEXT);
        // The item, its length, and one more byte for their number.
        let room_for = |item: &[u8]| item.len() + 4;
        let mut items = items.into_iter().peekable();
        if codec::encode(self)?.len() + items.peek().map_or(0, |item| room_for(item.as_ref()))
            > limit
        {
            self.view.clear();
        }
        let mut length = codec::encode(self)?.len();
        for item in items {
            let added = room_for(item.as_ref());
            if length + added > limit {
                self.more = true;
                continue;
            }
            length += added;
            self.items.push(item.as_ref().to_vec());
        }
        self.encode().filter(|bytes| bytes.len() <= limit)
    }

    /// [`None`] if it is malformed, or if a list exceeds its limit.
    pub fn decode(bytes: &[u8]) -> Option<Update> {
        codec::decode(bytes).filter(|update: &Update| {
            update.sample.len() <= MAX_SAMPLE
                && update.priors.len() <= MAX_PRIORS
                && update.wanted.len() <= MAX_TAGS
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::engine::endpoint::EndpointTag;
    use crate::engine::event::HealthState;
    use crate::gossip::crypto::OVERHEAD;

    /// What an idle worker of a cluster with three control planes and a load balancer sends.
    fn idle() -> Report {
        let seen = |n: u32| Observation {
            endpoint: EndpointTag(n * 1_000_003_579),
            rtt: Some(Duration::from_micros(700)),
            state: HealthState::Ready,
            connections: 5,
        };
        Report {
            cookie: [7; 8],
            echo: [9; 8],
            digest: u64::MAX,
            view: 1_000_000,
            verdict: 1,
            observations: (1..5).map(|n| EncodedObservation::from(&seen(n))).collect(),
            ..Report::new(NodeId::of("worker-1"), 1_800_000_000_000, 100_000)
        }
    }

    fn update() -> Update {
        Update {
            echo: [1; 8],
            cookie: [2; 8],
            digest: 5,
            view: vec![1; 300],
            priors: vec![RoundTrip::new(EndpointTag(3), Duration::from_millis(1))],
            sample: vec!["10.0.0.1:7447".parse().unwrap()],
            ..Update::new(NodeId::of("cp-1"), true, "[fd00::1]:7447".parse().unwrap())
        }
    }

    #[test]
    fn a_report_of_an_idle_worker_fits_its_budget_of_140_bytes_a_second() {
        let datagram = 20 + 8 + OVERHEAD + idle().encode().unwrap().len();
        assert!(
            3 * datagram / 4 <= 140,
            "{datagram} bytes every four seconds to each of three"
        );
    }

    #[test]
    fn the_shortest_report_has_room_for_the_shortest_answer() {
        let empty = Update {
            view: Vec::new(),
            priors: Vec::new(),
            sample: Vec::new(),
            digest: u64::MAX,
            generation_floor: u64::MAX,
            ..update()
        };
        assert!(empty.encode().unwrap().len() <= MIN_REPORT);
    }

    #[test]
    fn reports_and_updates_survive_their_encoding() {
        assert_eq!(Report::decode(&idle().encode().unwrap()), Some(idle()));
        assert_eq!(Update::decode(&update().encode().unwrap()), Some(update()));
    }

    #[test]
    fn a_report_without_a_verdict_has_no_byte_for_it() {
        let report = Report {
            verdict: 0,
            ..idle()
        };
        let bytes = report.encode().unwrap();
        assert_eq!(bytes.len() + 1, idle().encode().unwrap().len());
        assert_eq!(Report::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(Report::decode(&bytes), Some(report));
    }

    #[test]
    fn a_report_without_a_cookie_is_as_long_as_any_answer() {
        let report = Report {
            cookie: UNSET,
            ..idle()
        };
        let bytes = report.encode().unwrap();
        assert_eq!(bytes.len(), MAX_PLAINTEXT);
        assert_eq!(Report::decode(&bytes), Some(report));
    }

    #[test]
    fn an_update_takes_the_items_that_fit_and_marks_that_there_are_more() {
        let mut update = update();
        let items = vec![vec![3; 300]; 9];
        let bytes = update.encode_with(&items, MAX_PLAINTEXT).unwrap();
        let back = Update::decode(&bytes).unwrap();
        assert!(back.more && back.items.len() == 2, "{}", back.items.len());
        let mut few = self::update();
        few.encode_with(&items[..1], MAX_PLAINTEXT).unwrap();
        assert!(!few.more);
    }

    #[test]
    fn a_large_view_does_not_keep_a_record_from_its_receiver() {
        let mut update = Update {
            view: vec![1; 960],
            ..update()
        };
        let back =
            Update::decode(&update.encode_with([vec![3; 300]], MAX_PLAINTEXT).unwrap()).unwrap();
        assert_eq!((back.items.len(), back.more), (1, false));
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn decoding_arbitrary_messages_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..1200)) {
            let _ = Report::decode(&bytes);
            let _ = Update::decode(&bytes);
        }
    }
}
