//! The messages, and their encoding. This is the only user of bincode.
//!
//! Nodes of different versions must understand each other, so the format grows in these ways only:
//!
//! - Append a field to [`Record`], which is the last field of its messages, or to [`Referral`]. An older
//!   build ignores the field. A newer build reads a missing field as zero, `false`, `None` or empty.
//! - Append a variant to `ALL` of an enum that implements [`Code`]. An older build reads it as
//!   `None`.
//!
//! Give each new string or list a length limit in [`Record::is_valid`]. Never raise an existing
//! limit, because older builds would drop the record.

use std::net::SocketAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::actions::{Action, ActionKind, MAX_ACTIONS, Subject};
use super::crypto::KeyId;
use super::pause::PauseOrder;
use crate::config::keyring::MAX_KEYS;
use crate::engine::event::{ApiserverState, Cpu, HealthState, Observation, ResetReason, Role};
use crate::engine::policy::{MAX_ENDPOINTS_PER_MEMBER, MAX_OBSERVATIONS, MAX_REASON_BYTES};
use crate::engine::{Endpoint, EndpointTag};
use crate::protection::verdict::Level;

/// The maximum number of control-plane node addresses in one message.
pub(super) const MAX_MEMBERS: usize = 12;
/// The maximum number of apiserver addresses in one record: the node's own and those of its members.
pub(super) const MAX_APISERVER_ADDRESSES: usize = 12;
/// The maximum length of a node name, which is that of a DNS name.
const MAX_NAME_BYTES: usize = 253;
const MAX_VERSION_BYTES: usize = 64;
/// Limits the allocation that a forged length prefix can cause.
const MAX_DECODED_BYTES: usize = 16 << 10;
/// Padding appended before decoding, so that fields that an older build omits decode as zero.
const MISSING_FIELDS: [u8; 64] = [0; 64];

/// Random bytes in a `Report`. The answer repeats them, which shows that it belongs to that
/// `Report`.
pub(super) type Nonce = [u8; 8];

/// What a node says about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// A random ID of this agent process. It distinguishes one node with two addresses from two
    /// nodes with the same name.
    pub instance: [u8; 8],
    pub name: String,
    #[serde(serialize_with = "write_code", deserialize_with = "read_code")]
    pub role: Option<Role>,
    pub version: String,
    /// The IDs of the node's gossip keys, with the primary key first.
    pub keys: Vec<KeyId>,
    pub has_signing_keyring: bool,
    #[serde(serialize_with = "write_code", deserialize_with = "read_code")]
    pub verdict: Option<Level>,
    #[serde(
        serialize_with = "write_observations",
        deserialize_with = "read_observations"
    )]
    pub observations: Vec<Observation>,

    // Only control-plane nodes set the fields from `endpoints` to `cpu`. Receivers trust these fields
    // only in a signed message.
    /// Where other nodes reach the node's apiserver.
    pub endpoints: Vec<Endpoint>,
    /// [`None`] before the node's first probe of its apiserver.
    #[serde(serialize_with = "write_code", deserialize_with = "read_code")]
    pub status: Option<ApiserverState>,
    /// The gossip addresses of the other control-plane nodes that this node considers alive.
    pub members: Vec<SocketAddr>,
    /// Why the node's last `/readyz` probe of its apiserver failed. Empty unless `status` is
    /// `NotReady`.
    pub reason: String,
    /// The apiserver addresses that the other live control-plane nodes have announced to this node.
    /// They serve a receiver that can gossip with this node only.
    pub member_endpoints: Vec<Endpoint>,
    /// [`None`] if the node cannot measure its apiserver.
    pub cpu: Option<Cpu>,

    // All nodes set the following fields. In a report, they are zero in a fully protected cluster where nothing has happened.
    /// The node has the setting `evict: false`.
    pub holds_evictions: bool,
    /// A report has only the generation, by which the node confirms the order.
    pub pause: PauseOrder,
    /// Only in a report: the actions that the receiver has not yet answered.
    #[serde(serialize_with = "write_actions", deserialize_with = "read_actions")]
    pub actions: Vec<Action>,
    /// Only in an update: the age in `pause` rests on a wall clock.
    pub is_pause_estimate: bool,
    /// Only in an update: the tag of the first apiserver address of the node that has given the order in
    /// `pause`; 0 if that is unknown.
    pub pause_giver: u32,
    /// The node has a root service, and does not protect its pods.
    pub lacks_pods: bool,
    /// The node's control-plane components do not use its agent.
    pub lacks_control_plane: bool,
}

/// What each node sends to each control-plane node every few seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub nonce: Nonce,
    /// The sender will send its next `Report` within this many seconds.
    pub interval_s: u8,
    pub record: Record,
}

/// A control-plane node's signed state. It is sent in answer to a `Report`, or *pushed* unsolicited
/// when the state changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Update {
    /// The nonce of the `Report` that this message answers; [`None`] if it is unsolicited.
    pub nonce: Option<Nonce>,
    /// Increases with each change that the sender pushes, so that receivers can ignore stale
    /// pushes.
    pub serial: u64,
    /// The sending agent is stopping. Each receiver must send it a new `Report`, so that the
    /// restarted agent learns the receiver's address.
    pub is_last: bool,
    /// The number of live nodes.
    pub cluster_size: u32,
    pub record: Record,
}

/// A worker's unsigned answer to a report: the addresses of control-plane nodes to ask instead.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Referral {
    pub(super) nonce: Nonce,
    pub(super) members: Vec<SocketAddr>,
}

/// The round-trip time (RTT) to one endpoint, which is identified by its *tag*, a 4-byte hash of
/// its address.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct RoundTrip {
    endpoint: [u8; 4],
    /// The RTT on a logarithmic scale; [`u8::MAX`] if there is no measurement.
    steps: u8,
}

impl Record {
    pub(crate) fn is_control_plane(&self) -> bool {
        self.role == Some(Role::ControlPlane)
    }

    /// The record without the fields that count only in a signed message.
    pub(super) fn unsigned_part(self) -> Record {
        Record {
            endpoints: Vec::new(),
            status: None,
            members: Vec::new(),
            reason: String::new(),
            member_endpoints: Vec::new(),
            cpu: None,
            pause: PauseOrder {
                generation: self.pause.generation,
                ..PauseOrder::default()
            },
            ..self
        }
    }

    /// Whether the record's fields are within their size limits, and its texts are printable ASCII,
    /// which is safe to show on a terminal.
    pub(super) fn is_valid(&self) -> bool {
        let is_printable = |text: &str| text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        (1..=MAX_NAME_BYTES).contains(&self.name.len())
            && self.version.len() <= MAX_VERSION_BYTES
            && is_printable(&self.name)
            && is_printable(&self.version)
            && self.reason.len() <= MAX_REASON_BYTES
            && is_printable(&self.reason)
            && self.keys.len() <= MAX_KEYS
            && self.observations.len() <= MAX_OBSERVATIONS
            && self.endpoints.len() <= MAX_ENDPOINTS_PER_MEMBER
            && self.endpoints.len() + self.member_endpoints.len() <= MAX_APISERVER_ADDRESSES
            && self.members.len() <= MAX_MEMBERS
            && self.actions.len() <= MAX_ACTIONS
    }
}

impl RoundTrip {
    /// RTTs are encoded on a scale that starts at 10 µs and grows by 6% per step, so that one byte
    /// covers up to 27 s.
    const FIRST_STEP_S: f64 = 10e-6;
    const STEP_FACTOR: f64 = 1.06;

    fn new(endpoint: EndpointTag, rtt: Option<Duration>) -> RoundTrip {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "clamped just before"
        )]
        let steps = rtt.map_or(u8::MAX, |rtt| {
            let steps = (rtt.as_secs_f64() / Self::FIRST_STEP_S).log(Self::STEP_FACTOR);
            steps.round().clamp(0.0, 254.0) as u8
        });
        RoundTrip {
            endpoint: endpoint.0.to_be_bytes(),
            steps,
        }
    }

    fn endpoint(self) -> EndpointTag {
        EndpointTag(u32::from_be_bytes(self.endpoint))
    }

    fn rtt(self) -> Option<Duration> {
        let seconds = Self::FIRST_STEP_S * Self::STEP_FACTOR.powi(self.steps.into());
        (self.steps != u8::MAX).then(|| Duration::from_secs_f64(seconds))
    }
}

pub fn encode(message: &impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, bincode::config::standard())
        .expect("bincode can encode all types of this module")
}

/// Leaves out zeros at the end, which [`decode`] adds again in every release. So a message pays nothing
/// for the last fields while they are unused.
pub(super) fn encode_short(message: &impl Serialize) -> Vec<u8> {
    let mut bytes = encode(message);
    // The other half of the padding is for the fields that only the receiver knows.
    let end = bytes.iter().rev().take(MISSING_FIELDS.len() / 2);
    let zeros = end.take_while(|byte| **byte == 0).count();
    bytes.truncate(bytes.len() - zeros);
    bytes
}

/// [`None`] if the message is malformed.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let config = bincode::config::standard().with_limit::<MAX_DECODED_BYTES>();
    let padded = [bytes, &MISSING_FIELDS].concat();
    let (message, _) = bincode::serde::decode_from_slice(&padded, config).ok()?;
    Some(message)
}

/// An enum that is encoded as one byte: its 1-based index in [`Code::ALL`].
trait Code: Copy + PartialEq + 'static {
    const ALL: &[Self];

    fn to_code(value: Option<Self>) -> u8 {
        let mut codes = (1..).zip(Self::ALL);
        let found = codes.find(|(_, variant)| Some(**variant) == value);
        found.map_or(0, |(code, _)| code)
    }

    fn from_code(code: u8) -> Option<Self> {
        Self::ALL.get(usize::from(code).checked_sub(1)?).copied()
    }
}

impl Code for Role {
    const ALL: &[Self] = &[Self::ControlPlane, Self::Worker];
}

impl Code for Level {
    const ALL: &[Self] = &[Self::Protected, Self::Degraded, Self::Unprotected];
}

impl Code for ApiserverState {
    const ALL: &[Self] = &[
        Self::Ready,
        Self::NotReady,
        Self::Down,
        Self::ReadinessUnknown,
        Self::WithoutEtcd,
        Self::NoAnswer,
    ];
}

impl Code for HealthState {
    const ALL: &[Self] = &[
        Self::Ready,
        Self::NotReady,
        Self::Unverified,
        Self::Suspect,
        Self::Down,
    ];
}

impl Code for ActionKind {
    const ALL: &[Self] = &ActionKind::ALL;
}

impl Code for ResetReason {
    const ALL: &[Self] = &[
        Self::Dead,
        Self::WithoutEtcd,
        Self::Degraded,
        Self::CutOff,
        Self::ClosedPort,
    ];
}

fn write_code<T: Code, S: Serializer>(value: &Option<T>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_u8(T::to_code(*value))
}

fn read_code<'de, T: Code, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
    u8::deserialize(from).map(T::from_code)
}

/// Encodes each observation as a tuple of round trip, health state and connection count.
fn write_observations<S: Serializer>(all: &[Observation], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(all.iter().map(|observation| {
        let state = HealthState::to_code(Some(observation.state));
        let connections = u16::try_from(observation.connections).unwrap_or(u16::MAX);
        (
            RoundTrip::new(observation.endpoint, observation.rtt),
            state,
            connections,
        )
    }))
}

fn read_observations<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Observation>, D::Error> {
    let all = Vec::<(RoundTrip, u8, u16)>::deserialize(from)?.into_iter();
    let known = all.filter_map(|(round_trip, state, connections)| {
        Some(Observation {
            endpoint: round_trip.endpoint(),
            rtt: round_trip.rtt(),
            state: HealthState::from_code(state)?,
            connections: connections.into(),
        })
    });
    Ok(known.collect())
}

/// An action's kind and reason as codes, its endpoint, and its number, age and counts.
type EncodedAction = (u8, u8, Option<Endpoint>, [u32; 4]);

fn write_actions<S: Serializer>(all: &[Action], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(all.iter().map(|action| -> EncodedAction {
        let Subject {
            kind,
            endpoint,
            reason,
        } = action.subject;
        let numbers = [
            action.number,
            action.age_s,
            action.connections,
            action.in_pods,
        ];
        (
            Code::to_code(Some(kind)),
            Code::to_code(reason),
            endpoint,
            numbers,
        )
    }))
}

fn read_actions<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Action>, D::Error> {
    let all = Vec::<EncodedAction>::deserialize(from)?.into_iter();
    let known = all.filter_map(
        |(kind, reason, endpoint, [number, age_s, connections, in_pods])| {
            let (kind, reason) = (Code::from_code(kind)?, Code::from_code(reason));
            let subject = Subject {
                kind,
                endpoint,
                reason,
            };
            Some(Action {
                number,
                age_s,
                subject,
                connections,
                in_pods,
            })
        },
    );
    Ok(known.collect())
}
