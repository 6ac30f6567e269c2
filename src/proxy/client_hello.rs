//! Recognises a TLS ClientHello in the first bytes of a client.
//!
//! Only a ClientHello may be sent to more than one upstream, because it has no effect until it is
//! answered. Anything doubtful is classified as [`HelloState::Other`], and goes to a single
//! upstream. So does a ClientHello that announces 0-RTT early data, which could carry a request.
//!
//! The parser examines each byte once, however the bytes are split into segments and records. Only
//! a complete ClientHello is assembled, to search its extensions.

use std::net::IpAddr;

use crate::protection::ownership::{Addressee, DIRECT_PROTOCOL};

/// The classification of the bytes that a client has sent so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HelloState {
    /// The beginning of a ClientHello, or nothing yet.
    #[default]
    Partial,
    /// Exactly one complete ClientHello.
    Complete {
        early_data: bool,
    },
    /// A complete ClientHello, and more after it.
    Followed,
    Other,
}

/// The type of TLS records that belong to a handshake.
pub(super) const HANDSHAKE: u8 = 22;
/// The type of TLS records that contain an alert.
pub(super) const ALERT: u8 = 21;
const RECORD_HEADER: usize = 5;
/// Maximum content of a plaintext record (RFC 8446, section 5.1).
const MAX_RECORD_CONTENT: usize = 1 << 14;
const MESSAGE_HEADER: usize = 4;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME: u16 = 0;
const EARLY_DATA: u16 = 42;
/// The extension that lists the application protocols of the client (RFC 7301).
const ALPN: u16 = 16;

#[derive(Clone, Debug, Default)]
pub struct HelloParser {
    state: HelloState,
    /// The current TLS record's header. Its first `in_header` bytes have arrived.
    header: [u8; RECORD_HEADER],
    in_header: usize,
    /// The number of bytes of the current TLS record that are still to be read.
    record_left: usize,
    message_header: [u8; MESSAGE_HEADER],
    in_message_header: usize,
    /// The number of bytes of the ClientHello message that are still to be read.
    message_left: usize,
    /// The size of the complete ClientHello with its record headers; 0 before it is complete.
    length: usize,
    extensions: Extensions,
}

/// What the proxy needs to know of the extensions of a ClientHello.
#[derive(Clone, Debug, Default)]
struct Extensions {
    addressee: Addressee,
    early_data: bool,
    offers_http2: bool,
}

impl HelloParser {
    pub fn state(&self) -> HelloState {
        self.state
    }

    /// The size of the complete ClientHello with its record headers; 0 before it is complete.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Whether the ClientHello is complete and lists the protocol `h2`.
    pub fn offers_http2(&self) -> bool {
        self.extensions.offers_http2
    }

    pub(super) fn addressee(&self) -> &Addressee {
        &self.extensions.addressee
    }

    /// Parses the last `new` bytes of `all`, which holds everything that the client has sent.
    pub fn feed(&mut self, all: &[u8], new: usize) {
        let mut rest = all.get(all.len().saturating_sub(new)..).unwrap_or_default();
        while !rest.is_empty() {
            match self.state {
                HelloState::Partial => {
                    rest = self.advance(rest);
                    if matches!(
                        self.state,
                        HelloState::Complete { .. } | HelloState::Followed
                    ) {
                        self.length = all.len() - rest.len();
                    }
                }
                HelloState::Complete { .. } => self.state = HelloState::Followed,
                HelloState::Followed | HelloState::Other => return,
            }
            if matches!(self.state, HelloState::Complete { .. }) {
                // `advance` has checked only the framing. The extensions can be parsed now that all
                // records have arrived.
                let body = message_body(all.get(..all.len() - rest.len()).unwrap_or_default());
                let extensions = body.and_then(|body| extensions(&body));
                self.state = match &extensions {
                    Some(found) => HelloState::Complete {
                        early_data: found.early_data,
                    },
                    None => HelloState::Other,
                };
                self.extensions = extensions.unwrap_or_default();
            }
        }
    }

    /// Consumes bytes up to the end of the current header, record or message, and returns the rest.
    /// Always consumes a byte or leaves the `Partial` state, so the caller's loop terminates.
    fn advance<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        if self.in_header < RECORD_HEADER {
            let rest = fill(&mut self.header, &mut self.in_header, bytes);
            self.check_record();
            return rest;
        }
        let within = bytes.len().min(self.record_left);
        let (content, after) = bytes.split_at(within);
        let left = if self.in_message_header < MESSAGE_HEADER {
            let left = fill(
                &mut self.message_header,
                &mut self.in_message_header,
                content,
            );
            self.check_message();
            left
        } else {
            let taken = content.len().min(self.message_left);
            self.message_left -= taken;
            content.split_at(taken).1
        };
        self.record_left -= content.len() - left.len();
        let finished = self.in_message_header == MESSAGE_HEADER && self.message_left == 0;
        if finished && self.state == HelloState::Partial {
            // Bytes that are left in the record belong to a second handshake message.
            self.state = if self.record_left > 0 {
                HelloState::Followed
            } else {
                HelloState::Complete { early_data: false }
            };
        }
        // A ClientHello may continue in the next record.
        if self.record_left == 0 {
            self.in_header = 0;
        }
        bytes.split_at(bytes.len() - after.len() - left.len()).1
    }

    /// Validates as much of the TLS record header as has arrived.
    fn check_record(&mut self) {
        let [kind, major, _, high, low] = self.header;
        let wrong = kind != HANDSHAKE || (self.in_header > 1 && major != 3);
        let length = usize::from(u16::from_be_bytes([high, low]));
        if wrong || (self.in_header == RECORD_HEADER && !(1..=MAX_RECORD_CONTENT).contains(&length))
        {
            self.state = HelloState::Other;
        }
        self.record_left = length;
    }

    /// Validates as much of the handshake message header as has arrived.
    fn check_message(&mut self) {
        let [kind, high, middle, low] = self.message_header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if kind != CLIENT_HELLO || (self.in_message_header == MESSAGE_HEADER && length == 0) {
            self.state = HelloState::Other;
        }
        self.message_left = length;
    }
}

/// Copies `bytes` into `header` from offset `have`, and advances `have`. Returns what did not fit.
fn fill<'b, const N: usize>(header: &mut [u8; N], have: &mut usize, bytes: &'b [u8]) -> &'b [u8] {
    let (now, rest) = bytes.split_at(bytes.len().min(N - *have));
    for (place, byte) in header.iter_mut().skip(*have).zip(now) {
        *place = *byte;
    }
    *have += now.len();
    rest
}

/// The body of the handshake message in these records.
fn message_body(mut records: &[u8]) -> Option<Vec<u8>> {
    let mut message = Vec::with_capacity(records.len());
    while let Some((header, rest)) = records.split_first_chunk::<RECORD_HEADER>() {
        let (content, after) =
            rest.split_at_checked(usize::from(u16::from_be_bytes([header[3], header[4]])))?;
        message.extend_from_slice(content);
        records = after;
    }
    (message.len() > MESSAGE_HEADER).then(|| message.split_off(MESSAGE_HEADER))
}

/// Searches the extensions of a ClientHello; [`None`] if the ClientHello is malformed.
fn extensions(body: &[u8]) -> Option<Extensions> {
    const VERSION_AND_RANDOM: usize = 2 + 32;
    let mut rest = body.get(VERSION_AND_RANDOM..)?;
    take_vector(&mut rest, 1)?; // session id
    take_vector(&mut rest, 2)?; // cipher suites
    take_vector(&mut rest, 1)?; // compression methods
    let mut found = Extensions {
        addressee: Addressee::Unnamed,
        ..Extensions::default()
    };
    if rest.is_empty() {
        return Some(found); // TLS 1.2 allows a ClientHello without extensions.
    }
    let mut extensions = take_vector(&mut rest, 2)?;
    if !rest.is_empty() {
        return None;
    }
    while !extensions.is_empty() {
        let kind = take_number(&mut extensions, 2)?;
        let mut content = take_vector(&mut extensions, 2)?;
        found.early_data |= kind == usize::from(EARLY_DATA);
        if kind == usize::from(SERVER_NAME) && found.addressee == Addressee::Unnamed {
            found.addressee = server_name(content).unwrap_or(Addressee::Destination);
        }
        // A malformed list of protocols is left for the server to reject.
        if kind == usize::from(ALPN)
            && let Some(mut protocols) = take_vector(&mut content, 2)
        {
            while let Some(name) = take_vector(&mut protocols, 1) {
                found.offers_http2 |= name == b"h2";
                if name == DIRECT_PROTOCOL {
                    found.addressee = Addressee::Destination;
                }
            }
        }
    }
    Some(found)
}

/// Reads the extension `server_name` (RFC 6066, section 3); [`None`] if it is malformed.
fn server_name(mut content: &[u8]) -> Option<Addressee> {
    const HOST_NAME: u8 = 0;
    const MAX_NAME_BYTES: usize = 255;
    let mut entry = take_vector(&mut content, 2)?.strip_prefix(&[HOST_NAME])?;
    let name = str::from_utf8(take_vector(&mut entry, 2)?).ok()?;
    if name.len() > MAX_NAME_BYTES {
        return None;
    }
    // Tolerate an IP address or a trailing dot in SNI. RFC 6066 forbids both, but some clients send
    // them.
    if name.parse::<IpAddr>().is_ok() {
        return Some(Addressee::Unnamed);
    }
    Some(Addressee::Named(
        name.trim_end_matches('.').to_ascii_lowercase(),
    ))
}

/// Removes a big-endian number of `width` bytes from the front of `rest`.
fn take_number(rest: &mut &[u8], width: usize) -> Option<usize> {
    Some(
        rest.split_off(..width)?
            .iter()
            .fold(0, |number, byte| number << 8 | usize::from(*byte)),
    )
}

/// Removes a TLS vector from the front of `rest`: a length of `width` bytes, and that many bytes of
/// content.
fn take_vector<'b>(rest: &mut &'b [u8], width: usize) -> Option<&'b [u8]> {
    let length = take_number(rest, width)?;
    rest.split_off(..length)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::super::testing::{hello, hello_with};
    use super::*;

    fn state_of(bytes: &[u8], cuts: &[usize]) -> HelloState {
        let mut ends: Vec<usize> = cuts
            .iter()
            .map(|cut| cut % (bytes.len() + 1))
            .chain([bytes.len()])
            .collect();
        ends.sort_unstable();
        let (mut hello, mut before) = (HelloParser::default(), 0);
        for end in ends {
            hello.feed(&bytes[..end], end - before);
            before = end;
        }
        hello.state()
    }

    /// Fragments a ClientHello into TLS records of these sizes, plus one record for the rest.
    fn reframed(hello: &[u8], sizes: &[usize]) -> Vec<u8> {
        let mut message = hello[RECORD_HEADER..].to_vec();
        let mut out = Vec::new();
        for size in sizes.iter().copied().chain([MAX_RECORD_CONTENT]) {
            let content: Vec<u8> = message
                .drain(..size.clamp(1, MAX_RECORD_CONTENT).min(message.len()))
                .collect();
            if !content.is_empty() {
                out.extend([HANDSHAKE, 3, 1]);
                out.extend(u16::try_from(content.len()).expect("short").to_be_bytes());
                out.extend(content);
            }
        }
        out
    }

    /// The ClientHello of a real TLS client.
    fn real_hello() -> Vec<u8> {
        real_hello_offering(&[])
    }

    fn real_hello_offering(protocols: &[&str]) -> Vec<u8> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        config.alpn_protocols = protocols
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();
        let mut client = rustls::ClientConnection::new(
            Arc::new(config),
            "kubernetes".try_into().expect("a name"),
        )
        .expect("a client");
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("written");
        bytes
    }

    #[test]
    fn a_client_hello_is_complete_with_its_last_byte() {
        for hello in [real_hello(), hello()] {
            assert_eq!(
                state_of(&hello, &[]),
                HelloState::Complete { early_data: false }
            );
            for end in 0..hello.len() {
                assert_eq!(
                    state_of(&hello[..end], &[]),
                    HelloState::Partial,
                    "after {end} bytes"
                );
            }
        }
    }

    #[test]
    fn only_the_protocol_h2_counts_as_an_offer_of_http2() {
        let offers = |hello: &[u8]| {
            let mut parser = HelloParser::default();
            parser.feed(hello, hello.len());
            assert!(matches!(parser.state(), HelloState::Complete { .. }));
            parser.offers_http2()
        };
        assert!(offers(&real_hello_offering(&["h2", "http/1.1"])));
        assert!(offers(&real_hello_offering(&["http/1.1", "h2"])));
        assert!(offers(&reframed(
            &real_hello_offering(&["h2"]),
            &[1, 60, 7]
        )));
        assert!(!offers(&real_hello_offering(&["http/1.1"])));
        assert!(!offers(&real_hello_offering(&["h2c", "\x02h2"])));
        assert!(!offers(&real_hello()));
        assert!(!offers(&hello_with(&[16])), "a malformed list");
    }

    #[test]
    fn the_server_name_is_found_in_any_records_and_spelling() {
        // Overwrite "kubernetes" with another 10-byte name, so that the length fields stay valid.
        let naming = |name: &[u8; 10]| {
            let mut hello = real_hello();
            let place = hello.windows(10).position(|bytes| bytes == b"kubernetes");
            hello[place.expect("a name")..][..10].copy_from_slice(name);
            reframed(&hello, &[3; 600])
        };
        for (hello, expected) in [
            (naming(b"API.Other."), Addressee::Named("api.other".into())),
            (naming(b"192.0.2.10"), Addressee::Unnamed),
            (hello_with(&[]), Addressee::Unnamed),
            (hello_with(&[SERVER_NAME]), Addressee::Destination),
            (
                real_hello_offering(&["prismesh-direct"]),
                Addressee::Destination,
            ),
            (b"SSH-2.0".to_vec(), Addressee::Destination),
        ] {
            let mut parser = HelloParser::default();
            parser.feed(&hello, hello.len());
            assert_eq!(*parser.addressee(), expected);
        }
    }

    #[test]
    fn early_data_is_found_wherever_its_extension_stands() {
        assert_eq!(
            state_of(&hello_with(&[42]), &[]),
            HelloState::Complete { early_data: true }
        );
        assert_eq!(
            state_of(&hello_with(&[0, 43, 42, 51]), &[]),
            HelloState::Complete { early_data: true }
        );
        assert_eq!(
            state_of(&hello_with(&[]), &[]),
            HelloState::Complete { early_data: false }
        );
    }

    #[test]
    fn data_after_a_client_hello_is_recognised() {
        let more = [hello(), vec![20]].concat();
        assert_eq!(state_of(&more, &[]), HelloState::Followed);
        let mut seen = HelloParser::default();
        seen.feed(&more, more.len());
        assert_eq!(
            seen.length(),
            hello().len(),
            "without the bytes that follow"
        );
        let mut same_record = hello();
        same_record.push(0);
        same_record[4] += 1;
        assert_eq!(state_of(&same_record, &[]), HelloState::Followed);
        assert_eq!(
            state_of(&same_record[..same_record.len() - 1], &[]),
            HelloState::Followed,
            "its record announces more"
        );
    }

    #[test]
    fn other_data_is_recognised_as_early_as_possible() {
        let mut server_hello = hello();
        server_hello[5] = 2;
        let mut cut_short = hello();
        let length = cut_short.len() - 1;
        cut_short.truncate(length);
        cut_short[4] -= 1;
        cut_short[8] -= 1;
        let wrong: [&[u8]; 8] = [
            b"G",
            b"\x15",
            b"\x16\x02",
            b"\x16\x03\x01\0\0",
            b"\x16\x03\x01\x40\x01",
            &server_hello,
            &cut_short,
            b"\x80\x2e\x01\x03",
        ];
        for bytes in wrong {
            assert_eq!(state_of(bytes, &[]), HelloState::Other, "{bytes:x?}");
        }
        assert_eq!(
            state_of(b"\x16\x03\x01\0\x04\x01\0\0\0", &[]),
            HelloState::Other,
            "an empty hello"
        );
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn records_and_segments_do_not_change_the_result(
            sizes in prop::collection::vec(1_usize..300, 0..20),
            cuts in prop::collection::vec(any::<usize>(), 0..20),
            extensions in prop::collection::vec(any::<u16>(), 0..30),
        ) {
            let bytes = reframed(&hello_with(&extensions), &sizes);
            let early_data = extensions.contains(&EARLY_DATA);
            prop_assert_eq!(state_of(&bytes, &cuts), HelloState::Complete { early_data });
            prop_assert_eq!(state_of(&bytes[..bytes.len() - 1], &cuts), HelloState::Partial);
        }

        #[test]
        fn the_result_does_not_depend_on_how_any_bytes_are_split(
            begin in 0_usize..90,
            noise in prop::collection::vec(any::<u8>(), 0..600),
            cuts in prop::collection::vec(any::<usize>(), 0..20),
        ) {
            let mut bytes = hello();
            bytes.truncate(begin);
            bytes.extend(noise);
            prop_assert_eq!(state_of(&bytes, &cuts), state_of(&bytes, &[]));
        }

        #[test]
        fn one_wrong_byte_does_not_cause_a_panic(place in any::<prop::sample::Index>(), byte in any::<u8>(), cuts in prop::collection::vec(any::<usize>(), 0..5)) {
            let mut bytes = hello_with(&[0, 42, 43]);
            let place = place.index(bytes.len());
            bytes[place] = byte;
            prop_assert_eq!(state_of(&bytes, &cuts), state_of(&bytes, &[]));
        }
    }
}
