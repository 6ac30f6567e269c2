//! A message of chitchat between core members, with what the receiver needs in order to answer it.
//!
//! ```text
//! address family (4 or 6) 1 | address 4 or 16 | port 2 | sequence 8 | length 2 | signed record | message of chitchat
//! ```

use std::net::{IpAddr, SocketAddr};

const V4: u8 = 4;
const V6: u8 = 6;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CoreMessage<'a> {
    /// Where the sender wants the answer.
    pub(crate) sender: SocketAddr,
    /// Grows with each message of the sender, also from one generation to the next.
    pub(crate) sequence: u64,
    /// The sender's signed record, if the receiver may not hold it; else empty.
    pub(crate) record: &'a [u8],
    pub(crate) message: &'a [u8],
}

impl<'a> CoreMessage<'a> {
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let (family, ip) = match self.sender.ip() {
            IpAddr::V4(ip) => (V4, ip.octets().to_vec()),
            IpAddr::V6(ip) => (V6, ip.octets().to_vec()),
        };
        let (port, length) = (self.sender.port().to_be_bytes(), u16::try_from(self.record.len()).ok()?.to_be_bytes());
        Some([&[family][..], &ip, &port, &self.sequence.to_be_bytes(), &length, self.record, self.message].concat())
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<CoreMessage<'a>> {
        let (family, rest) = bytes.split_first()?;
        let (ip, rest) = match *family {
            V4 => rest.split_first_chunk::<4>().map(|(ip, rest)| (IpAddr::from(*ip), rest))?,
            V6 => rest.split_first_chunk::<16>().map(|(ip, rest)| (IpAddr::from(*ip), rest))?,
            _ => return None,
        };
        let (port, rest) = rest.split_first_chunk::<2>()?;
        let (sequence, rest) = rest.split_first_chunk::<8>()?;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (record, message) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        Some(CoreMessage {
            sender: SocketAddr::new(ip, u16::from_be_bytes(*port)),
            sequence: u64::from_be_bytes(*sequence),
            record,
            message,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_message_survives_its_encoding_and_is_rejected_when_cut_off() {
        for sender in ["10.0.0.1:7447", "[fd00::1]:65535"] {
            let message = CoreMessage { sender: sender.parse().unwrap(), sequence: 7, record: b"signed", message: b"hello" };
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
