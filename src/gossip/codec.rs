//! The only user of bincode, which is unmaintained: to replace it, change this file.
//!
//! Formats have version numbers of their own in front of the encoding. They do not depend on
//! bincode.

use bincode::config::{self, Configuration, Limit, LittleEndian, Varint};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of a decoded message, whatever lengths the input claims. bincode counts each number
/// with its size in memory, so this is above the longest message among core members.
const MAX_MESSAGE: usize = 66 * 1024;
/// Maximum size of a decoded file.
const MAX_FILE: usize = 1024 * 1024;

const fn limited<const LIMIT: usize>() -> Configuration<LittleEndian, Varint, Limit<LIMIT>> {
    config::standard().with_limit::<LIMIT>()
}

/// Encodes. [`None`] for what bincode cannot encode. The size is not limited.
pub(crate) fn encode<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    bincode::serde::encode_to_vec(value, config::standard()).ok()
}

/// Decodes the front of a message, up to 66 KiB. The rest is ignored, so that a later build may
/// append fields.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    bincode::serde::decode_from_slice(bytes, limited::<MAX_MESSAGE>())
        .ok()
        .map(|(value, _)| value)
}

/// Decodes the front of a file that this node has written, up to 1 MiB.
pub(crate) fn decode_file<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    bincode::serde::decode_from_slice(bytes, limited::<MAX_FILE>())
        .ok()
        .map(|(value, _)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_length_is_limited() {
        let huge = [253, 255, 255, 255, 255, 255, 255, 255, 127];
        assert_eq!(decode::<Vec<u64>>(&huge), None);
        assert_eq!(decode::<String>(&huge), None);
    }

    #[test]
    fn trailing_bytes_are_ignored() {
        let mut bytes = encode(&(7_u32, "x")).unwrap();
        bytes.extend([1, 2, 3]);
        assert_eq!(decode::<(u32, String)>(&bytes), Some((7, "x".to_owned())));
    }
}
