//! What nodes send to each other: Reports and Updates, the signed items in them, and their
//! encoding.

mod codes;
mod core_message;
mod message;
mod signed_item;
#[cfg(test)]
mod tests;

pub use self::codes::EncodedObservation;
pub(crate) use self::codes::RoundTrip;
pub(crate) use self::codes::{Code, low_bits};
pub use self::core_message::CoreMessage;
pub use self::message::{AgentInfo, MAX_SAMPLE, Report, Update};
pub(crate) use self::message::{Echo, MAX_PRIORS, MAX_TAGS};
pub use self::signed_item::{FORMAT, Item, ItemError, Record, SignedItem, View, decode_item};
pub(crate) use self::signed_item::{ItemTag, MAX_REPORTING_NODES, TOMBSTONE_VERSION, is_name};
use super::codec;
pub use super::crypto::{Cookie, UNSET};
