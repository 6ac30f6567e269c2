//! Compact forms: enums and round trips in one byte, endpoints in four.

use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::engine::endpoint::EndpointTag;
use crate::engine::event::{AgentState, ApiserverState, HealthState, Observation, Role};
use crate::engine::verdict::Level;

/// A value that travels as one byte.
pub(crate) trait Code: Copy {
    fn code(self) -> u8;
    /// [`None`] for a code that this build does not know.
    fn from_code(code: u8) -> Option<Self>;
}

/// Gives each variant of an enum its code. The codes are part of the wire format.
macro_rules! codes {
    ($type:ident { $($variant:ident = $code:literal),+ }) => {
        impl Code for $type {
            fn code(self) -> u8 {
                match self { $($type::$variant => $code),+ }
            }

            fn from_code(code: u8) -> Option<$type> {
                match code { $($code => Some($type::$variant),)+ _ => None }
            }
        }
    };
}

codes!(Role { ControlPlane = 1, Worker = 2 });
codes!(AgentState { Running = 1, Leaving = 2 });
codes!(ApiserverState { Ready = 1, NotReady = 2, Down = 3, ReadinessUnknown = 4, WithoutEtcd = 5 });
codes!(HealthState { Ready = 1, NotReady = 2, Unverified = 3, Suspect = 4, Down = 5 });
// Earlier builds used the codes 1 to 9 of this byte for something else.
codes!(Level { Protected = 10, Degraded = 11, Unprotected = 12 });

impl Code for Option<ApiserverState> {
    fn code(self) -> u8 {
        self.map_or(0, Code::code)
    }

    fn from_code(code: u8) -> Option<Option<ApiserverState>> {
        if code == 0 {
            Some(None)
        } else {
            ApiserverState::from_code(code).map(Some)
        }
    }
}

/// For `#[serde(with = "codes")]`.
pub(super) fn serialize<T: Code, S: Serializer>(
    value: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(value.code())
}

pub(super) fn deserialize<'de, T: Code, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::from_code(u8::deserialize(deserializer)?).ok_or_else(|| D::Error::custom("unknown code"))
}

/// The shortest round trip that can be encoded.
const MIN_RTT: Duration = Duration::from_micros(10);
/// Ratio of two neighbouring codes. 254 steps reach from 10 µs to 27 s.
const RTT_STEP: f64 = 1.06;
const NO_RTT: u8 = 255;

/// Rounds to within 3%: far finer than the latency band, and coarse enough that the code of a
/// steady path seldom changes.
fn encode_rtt(rtt: Option<Duration>) -> u8 {
    let Some(rtt) = rtt else { return NO_RTT };
    let steps = (rtt.max(MIN_RTT).as_secs_f64() / MIN_RTT.as_secs_f64())
        .log(RTT_STEP)
        .round();
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "clamped to 0..=254 just before"
    )]
    let code = steps.clamp(0.0, f64::from(NO_RTT - 1)) as u8;
    code
}

fn decode_rtt(code: u8) -> Option<Duration> {
    (code != NO_RTT).then(|| MIN_RTT.mul_f64(RTT_STEP.powi(i32::from(code))))
}

/// An [`EndpointTag`] in four bytes. As an integer of variable length it would take five.
pub(crate) type TagBytes = [u8; 4];

pub(crate) fn tag_bytes(endpoint: EndpointTag) -> TagBytes {
    endpoint.0.to_be_bytes()
}

pub(crate) fn endpoint_tag(bytes: TagBytes) -> EndpointTag {
    EndpointTag(u32::from_be_bytes(bytes))
}

/// The low 32 bits of a view's number, which are enough for an ack.
pub(crate) fn low_bits(number: u64) -> u32 {
    u32::try_from(number & u64::from(u32::MAX)).unwrap_or_default()
}

/// A round trip to an endpoint, in five bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundTrip(TagBytes, u8);

impl RoundTrip {
    pub fn new(endpoint: EndpointTag, rtt: Duration) -> RoundTrip {
        RoundTrip(tag_bytes(endpoint), encode_rtt(Some(rtt)))
    }

    /// [`None`] for the code that means "not measured".
    pub fn decode(self) -> Option<(EndpointTag, Duration)> {
        Some((endpoint_tag(self.0), decode_rtt(self.1)?))
    }
}

/// A node has no more ports for its connections to one endpoint.
const MAX_CONNECTIONS: u32 = 65_535;

/// An [`Observation`] in seven bytes, and more only for many connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedObservation {
    endpoint: TagBytes,
    state: u8,
    rtt: u8,
    connections: u32,
}

impl From<&Observation> for EncodedObservation {
    fn from(observation: &Observation) -> EncodedObservation {
        EncodedObservation {
            endpoint: tag_bytes(observation.endpoint),
            state: observation.state.code(),
            rtt: encode_rtt(observation.rtt),
            connections: observation.connections,
        }
    }
}

impl EncodedObservation {
    /// [`None`] for a health state that this build does not know.
    pub fn decode(self) -> Option<Observation> {
        Some(Observation {
            endpoint: endpoint_tag(self.endpoint),
            rtt: decode_rtt(self.rtt),
            state: HealthState::from_code(self.state)?,
            connections: self.connections.min(MAX_CONNECTIONS),
        })
    }
}
