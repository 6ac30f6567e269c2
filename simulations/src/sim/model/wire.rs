//! The protocol of modelled clients, probes and apiservers: TLS records that contain one-byte
//! verbs.
//!
//! The records have the real format, because the proxy reads them: it may replay a complete
//! ClientHello, and only a handshake record counts as an answer. The content is not encrypted.

/// TLS record types.
pub(crate) const HANDSHAKE: u8 = 22;
pub(crate) const DATA: u8 = 23;

const HEADER: usize = 5;
const MESSAGE_HEADER: usize = 4;
const EXTENSION_HEADER: usize = 4;
const EXTENSIONS_HEADER: usize = 2 + EXTENSION_HEADER;
/// The padding extension (RFC 7685).
const PADDING: u16 = 21;
/// The extension that offers the protocol `h2` (RFC 7301).
const OFFER_OF_HTTP2: &[u8] = b"\0\x10\0\x05\0\x03\x02h2";
/// Length of client-go's ClientHello with its post-quantum key share: more than one segment.
pub(crate) const CLIENT_HELLO_BYTES: usize = 1_700;
const CLIENT_HELLO: u8 = 1;
const SERVER_HELLO: u8 = 2;

pub(crate) fn record(kind: u8, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).unwrap_or(u16::MAX);
    let mut bytes = Vec::with_capacity(HEADER + content.len());
    bytes.extend([kind, 3, 3]);
    bytes.extend(length.to_be_bytes());
    bytes.extend(content);
    bytes
}

/// Removes the first complete record and returns its type and content.
pub(crate) fn take_record(bytes: &mut Vec<u8>) -> Option<(u8, Vec<u8>)> {
    let length = usize::from(u16::from_be_bytes([*bytes.get(3)?, *bytes.get(4)?]));
    if bytes.len() < HEADER + length {
        return None;
    }
    let rest = bytes.split_off(HEADER + length);
    let whole = std::mem::replace(bytes, rest);
    Some((whole[0], whole[HEADER..].to_vec()))
}

/// A ClientHello. Its random ends in the connection's number, so that no two are equal.
pub(crate) fn client_hello(connection: u64, offers_http2: bool) -> Vec<u8> {
    let offer = if offers_http2 { OFFER_OF_HTTP2 } else { &[] };
    let mut body = vec![3, 3];
    body.extend([0; 24]);
    body.extend(connection.to_be_bytes());
    // No session id, one cipher suite, no compression. Padding stands for all other extensions.
    body.extend([0, 0, 2, 0x13, 0x01, 1, 0]);
    let padding =
        CLIENT_HELLO_BYTES - HEADER - MESSAGE_HEADER - body.len() - EXTENSIONS_HEADER - offer.len();
    let length = |bytes: usize| u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes();
    body.extend(length(offer.len() + EXTENSION_HEADER + padding));
    body.extend(offer);
    body.extend(PADDING.to_be_bytes());
    body.extend(length(padding));
    body.resize(body.len() + padding, 0);
    record(HANDSHAKE, &message(CLIENT_HELLO, &body))
}

/// The content of a server's handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerIdentity {
    /// The modelled connection on which it answers.
    pub(crate) conn: u64,
    pub(crate) incarnation: u64,
    pub(crate) ca: u32,
    pub(crate) expired: bool,
}

pub(crate) fn server_hello(shown: ServerIdentity) -> Vec<u8> {
    let mut body = Vec::with_capacity(21);
    body.extend(shown.conn.to_be_bytes());
    body.extend(shown.incarnation.to_be_bytes());
    body.extend(shown.ca.to_be_bytes());
    body.push(shown.expired.into());
    record(HANDSHAKE, &message(SERVER_HELLO, &body))
}

/// A CA that no agent has in its file.
pub(crate) const UNKNOWN_CA: u32 = u32::MAX;
/// The cluster's CA, with an algorithm that agents cannot verify.
pub(crate) const UNSUPPORTED: u32 = u32::MAX - 1;

pub(crate) fn shown(content: &[u8]) -> Option<ServerIdentity> {
    let body = content.get(4..)?;
    Some(ServerIdentity {
        conn: u64::from_be_bytes(body.get(..8)?.try_into().ok()?),
        incarnation: u64::from_be_bytes(body.get(8..16)?.try_into().ok()?),
        ca: u32::from_be_bytes(body.get(16..20)?.try_into().ok()?),
        expired: *body.get(20)? == 1,
    })
}

/// In place of a status: 500, with a body that names a failed check of etcd.
pub(crate) const ETCD_FAILED: u16 = 599;

/// A request or response on an HTTP/2 stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) verb: Verb,
    pub(crate) stream: u32,
    /// HTTP status; 0 in a request.
    pub(crate) status: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Readyz,
    Get,
    Lease,
    Watch,
    /// A watch without events.
    QuietWatch,
    Long,
    /// Part of an upload; it gets no answer of its own.
    Part,
    /// The apiserver sends a large answer, and closes the connection.
    AnswerAndClose,
    /// The apiserver sends a large answer, and resets the connection.
    AnswerAndReset,
    Ping,
    Event,
    /// GOAWAY before the connection closes.
    GoAway,
    /// GOAWAY while open requests continue.
    NoMore,
}

const VERBS: [(u8, Verb); 13] = [
    (b'R', Verb::Readyz),
    (b'G', Verb::Get),
    (b'L', Verb::Lease),
    (b'W', Verb::Watch),
    (b'Q', Verb::QuietWatch),
    (b'T', Verb::Long),
    (b'U', Verb::Part),
    (b'C', Verb::AnswerAndClose),
    (b'X', Verb::AnswerAndReset),
    (b'P', Verb::Ping),
    (b'E', Verb::Event),
    (b'A', Verb::GoAway),
    (b'N', Verb::NoMore),
];

impl Frame {
    pub(crate) fn ask(verb: Verb, stream: u32) -> Frame {
        Frame {
            verb,
            stream,
            status: 0,
        }
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        self.encode_with(0)
    }

    /// As a record, padded by this many bytes.
    pub(crate) fn encode_with(self, padding: usize) -> Vec<u8> {
        let verb = VERBS
            .iter()
            .find(|(_, verb)| *verb == self.verb)
            .map_or(b'?', |(letter, _)| *letter);
        let mut content = vec![verb];
        content.extend(self.stream.to_be_bytes());
        content.extend(self.status.to_be_bytes());
        content.resize(content.len() + padding, 0);
        record(DATA, &content)
    }

    pub(crate) fn decode(content: &[u8]) -> Option<Frame> {
        let (_, verb) = *VERBS
            .iter()
            .find(|(letter, _)| Some(letter) == content.first())?;
        let stream = u32::from_be_bytes(content.get(1..5)?.try_into().ok()?);
        let status = u16::from_be_bytes(content.get(5..7)?.try_into().ok()?);
        Some(Frame {
            verb,
            stream,
            status,
        })
    }
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap_or_default().to_be_bytes();
    [&[kind, length[1], length[2], length[3]], body].concat()
}

#[cfg(test)]
mod tests {
    use prismesh::internal::proxy::client_hello::{HelloParser, HelloState};

    use super::*;

    #[test]
    fn the_proxy_accepts_a_modelled_client_hello() {
        let bytes = client_hello(77, true);
        let mut hello = HelloParser::default();
        hello.feed(&bytes, bytes.len());
        assert_eq!(hello.state(), HelloState::Complete { early_data: false });
        assert!(hello.offers_http2());
        let (kind, _) = take_record(&mut bytes.clone()).expect("whole");
        assert_eq!(kind, HANDSHAKE);
        assert_eq!(bytes.len(), CLIENT_HELLO_BYTES);
    }

    #[test]
    fn frames_and_identities_survive_encoding() {
        let frame = Frame {
            verb: Verb::Lease,
            stream: 9,
            status: 200,
        };
        let mut bytes = frame.encode();
        bytes.extend(Frame::ask(Verb::Ping, 1).encode());
        let (_, content) = take_record(&mut bytes).expect("whole");
        assert_eq!(Frame::decode(&content), Some(frame));
        assert!(!bytes.is_empty(), "the second one is left");
        let of = ServerIdentity {
            conn: 3,
            incarnation: 4,
            ca: 2,
            expired: true,
        };
        let (_, content) = take_record(&mut server_hello(of)).expect("whole");
        assert_eq!(shown(&content), Some(of));
    }
}
