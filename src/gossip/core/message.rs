//! A message of chitchat between core members, with what the receiver needs in order to answer it.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The order of the fields is the format; a later build appends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CoreMessage {
    /// Where the sender wants the answer.
    pub(crate) sender: SocketAddr,
    /// Grows with each message of the sender, also from one generation to the next.
    pub(crate) sequence: u64,
    /// The sender's signed record, if the receiver may not hold it; else empty.
    pub(crate) record: Vec<u8>,
    /// In chitchat's own encoding.
    pub(crate) message: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::gossip::codec;

    #[test]
    fn a_message_survives_its_encoding_and_is_rejected_when_cut_off() {
        for sender in ["10.0.0.1:7447", "[fd00::1]:65535"] {
            let message =
                CoreMessage { sender: sender.parse().unwrap(), sequence: 7, record: b"signed".into(), message: b"hello".into() };
            let bytes = codec::encode(&message).unwrap();
            assert_eq!(codec::decode::<CoreMessage>(&bytes), Some(message));
            assert_eq!(codec::decode::<CoreMessage>(&bytes[..bytes.len() - 6]), None);
        }
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn decoding_any_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..1200)) {
            let _ = codec::decode::<CoreMessage>(&bytes);
        }
    }
}
