//! A message of chitchat between core members, with what the receiver needs in order to answer it.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::codec;

/// The order of the fields is the format; a later build appends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoreMessage {
    /// Where the sender wants the answer.
    pub sender: SocketAddr,
    /// Grows with each message of the sender, also from one generation to the next.
    pub sequence: u64,
    /// The sender's signed record, if the receiver may not hold it; else empty.
    pub record: Vec<u8>,
    /// In chitchat's own encoding.
    pub message: Vec<u8>,
}

impl CoreMessage {
    pub fn encode(&self) -> Option<Vec<u8>> {
        codec::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Option<CoreMessage> {
        codec::decode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_message_survives_its_encoding_and_is_rejected_when_cut_off() {
        for sender in ["10.0.0.1:7447", "[fd00::1]:65535"] {
            let message = CoreMessage {
                sender: sender.parse().unwrap(),
                sequence: 7,
                record: b"signed".into(),
                message: b"hello".into(),
            };
            let bytes = message.encode().unwrap();
            assert_eq!(CoreMessage::decode(&bytes), Some(message));
            assert_eq!(CoreMessage::decode(&bytes[..bytes.len() - 6]), None);
        }
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn decoding_any_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..1200)) {
            let _ = CoreMessage::decode(&bytes);
        }
    }
}
