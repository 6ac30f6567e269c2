//! The protocol of modelled clients, probes and apiservers: TLS records that contain one-byte
//! verbs.
//!
//! The records have the real format, because the proxy reads them: it may replay a complete
//! ClientHello, and only a handshake record counts as an answer. The content is not encrypted.

use std::sync::LazyLock;

use super::state::MachineId;

/// A response larger than the receive window. It consists of a counter, so that lost bytes show.
pub(crate) static LARGE_ANSWER: LazyLock<Vec<u8>> =
    LazyLock::new(|| (0..100_000_u32).flat_map(u32::to_be_bytes).collect());

/// TLS record types.
pub(crate) const HANDSHAKE: u8 = 22;
pub(crate) const DATA: u8 = 23;
/// A record that needs no answer: the end of a client's handshake, or its acknowledgement of settings.
pub(crate) const FORMALITY: u8 = 20;

const HEADER: usize = 5;
const MESSAGE_HEADER: usize = 4;
const EXTENSION_HEADER: usize = 4;
const EXTENSIONS_HEADER: usize = 2 + EXTENSION_HEADER;
/// The padding extension (RFC 7685).
const PADDING: u16 = 21;
/// The extension that offers the protocol `h2` (RFC 7301).
const OFFER_OF_HTTP2: &[u8] = b"\0\x10\0\x05\0\x03\x02h2";
/// Length of client-go's ClientHello with its post-quantum key share: more than one segment.
const CLIENT_HELLO_BYTES: usize = 1_700;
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

/// As long as an acknowledgement of settings in TLS 1.3.
pub(crate) fn formality() -> Vec<u8> {
    record(FORMALITY, &[0; 26])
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

/// Who wrote a ClientHello, whichever proxy has passed it on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The connection with this index in the log.
    Client(usize),
    /// The agent of this node, for its own checks.
    Agent(MachineId),
}

/// Builds a ClientHello that encodes `sender` in its `random` field.
pub(crate) fn client_hello(sender: Sender, offers_http2: bool) -> Vec<u8> {
    let offer = if offers_http2 { OFFER_OF_HTTP2 } else { &[] };
    let mut body = vec![3, 3];
    let (kind, number) = match sender {
        Sender::Client(connection) => (0, connection),
        Sender::Agent(node) => (1, node),
    };
    body.push(kind);
    body.extend((number as u64).to_be_bytes());
    body.extend([0; 23]);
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

/// Reads the content of a ClientHello's record.
pub(crate) fn sender(content: &[u8]) -> Option<Sender> {
    let (kind, rest) = content.get(MESSAGE_HEADER + 2..)?.split_first()?;
    let number = leading_number(rest)?;
    Some(match kind {
        0 => Sender::Client(number),
        _ => Sender::Agent(number),
    })
}

fn leading_number(bytes: &[u8]) -> Option<usize> {
    u64::from_be_bytes(*bytes.first_chunk()?).try_into().ok()
}

/// The content of a server's handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerIdentity {
    pub(crate) machine: MachineId,
    /// The certificate is one of the cluster's CA.
    pub(crate) is_trusted: bool,
    /// The connection came from the load balancer.
    pub(crate) is_relayed: bool,
}

pub(crate) fn server_hello(shown: ServerIdentity) -> Vec<u8> {
    let mut body = vec![shown.is_trusted.into(), shown.is_relayed.into()];
    body.extend((shown.machine as u64).to_be_bytes());
    record(HANDSHAKE, &message(SERVER_HELLO, &body))
}

/// Reads the content of a ServerHello's record.
pub(crate) fn shown(content: &[u8]) -> Option<ServerIdentity> {
    let ([is_trusted, is_relayed], rest) = content.get(MESSAGE_HEADER..)?.split_first_chunk()?;
    Some(ServerIdentity {
        machine: leading_number(rest)?,
        is_trusted: *is_trusted == 1,
        is_relayed: *is_relayed == 1,
    })
}

/// Bits above the status code of an answer to `/readyz`. Each stands for HTTP 500 with a failed
/// check in the body.
pub(crate) const ETCD_FAILED: u16 = 1 << 15;
pub(crate) const INFORMER_SYNC_FAILED: u16 = 1 << 14;
pub(crate) const SHUTDOWN_FAILED: u16 = 1 << 13;

/// The lines that a real apiserver writes for the failed checks in this status.
pub(crate) fn readyz_body(status: u16) -> String {
    let mut body = String::new();
    for (bit, line) in [
        (ETCD_FAILED, "[-]etcd failed: reason withheld\n"),
        (
            INFORMER_SYNC_FAILED,
            "[-]informer-sync failed: reason withheld\n",
        ),
        (SHUTDOWN_FAILED, "[-]shutdown failed: reason withheld\n"),
    ] {
        if status & bit != 0 {
            body.push_str(line);
        }
    }
    body
}

/// A request or response on an HTTP/2 stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) verb: Verb,
    pub(crate) stream: u32,
    /// HTTP status; 0 in a request, except in [`Verb::Watch`].
    pub(crate) status: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Readyz,
    Get,
    Lease,
    /// Opens all watches of a client. The frame's `status` is the number of those that get events.
    Watch,
    /// The apiserver sends a large answer, and closes the connection.
    AnswerAndClose,
    /// The apiserver sends a large answer, and resets the connection.
    AnswerAndReset,
    Ping,
    Event,
    /// What an apiserver sends on each watch once a minute, even without etcd.
    Bookmark,
    /// GOAWAY before the connection closes.
    GoAway,
    /// A GOAWAY that only forbids new requests. Open ones, such as watches, continue.
    NoMore,
}

const VERBS: [(u8, Verb); 11] = [
    (b'R', Verb::Readyz),
    (b'G', Verb::Get),
    (b'L', Verb::Lease),
    (b'W', Verb::Watch),
    (b'C', Verb::AnswerAndClose),
    (b'X', Verb::AnswerAndReset),
    (b'P', Verb::Ping),
    (b'E', Verb::Event),
    (b'B', Verb::Bookmark),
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
        let verb = VERBS
            .iter()
            .find(|(_, verb)| *verb == self.verb)
            .map_or(b'?', |(letter, _)| *letter);
        let mut content = vec![verb];
        content.extend(self.stream.to_be_bytes());
        content.extend(self.status.to_be_bytes());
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
        let bytes = client_hello(Sender::Client(77), true);
        let mut hello = HelloParser::default();
        hello.feed(&bytes, bytes.len());
        assert_eq!(hello.state(), HelloState::Complete { early_data: false });
        assert!(hello.offers_http2());
        let (kind, content) = take_record(&mut bytes.clone()).expect("whole");
        assert_eq!(
            (kind, sender(&content)),
            (HANDSHAKE, Some(Sender::Client(77)))
        );
        assert_eq!(bytes.len(), CLIENT_HELLO_BYTES);
    }
}
