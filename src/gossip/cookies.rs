//! Protects gossip *requests* against replay and address spoofing. A request is a report, or a
//! message of chitchat.
//!
//! ```text
//! request:  cookie 16 | sequence number 8 | body
//! retry:    cookie 16 | sequence number 8
//! ```
//!
//! A cookie shows that the sender receives at its source address, like a token of QUIC (RFC 9000,
//! section 8.1). A request without a valid cookie gets only a *retry*, with a new cookie. A retry is
//! never longer than the request, so nobody can use a node to amplify traffic. The sequence number
//! shows that a request is new, and an old request is dropped.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use tokio::time::Instant;

use super::crypto::Kind;
use super::reporters::MAX_NODES;
use super::stats::DropReason;

const COOKIE_LIFETIME: Duration = Duration::from_mins(10);
const MAX_RECEIVERS: usize = 256;

/// The cookie and the sequence number at the start of a gossip request, which protect against
/// replay. The reply that issues a new cookie, called a *retry*, consists of this header alone.
#[derive(Clone, Copy, Default)]
pub(super) struct Header {
    cookie: Cookie,
    sequence: u64,
}

#[derive(Clone, Copy, Default)]
struct Cookie {
    /// Microseconds since the issuer's start. No two cookies have the same value.
    issued: u64,
    /// A keyed hash of `issued` and of the address to which the cookie was issued.
    tag: [u8; 8],
}

impl Header {
    pub(super) fn split(bytes: &[u8]) -> Option<(Header, &[u8])> {
        let (issued, rest) = bytes.split_first_chunk()?;
        let (tag, rest) = rest.split_first_chunk()?;
        let (sequence, body) = rest.split_first_chunk()?;
        let cookie = Cookie {
            issued: u64::from_be_bytes(*issued),
            tag: *tag,
        };
        let sequence = u64::from_be_bytes(*sequence);
        Some((Header { cookie, sequence }, body))
    }

    pub(super) fn join(self, body: &[u8]) -> Vec<u8> {
        let Header { cookie, sequence } = self;
        let (issued, sequence) = (cookie.issued.to_be_bytes(), sequence.to_be_bytes());
        [&issued, &cookie.tag, &sequence, body].concat()
    }
}

/// The receiver's side: issues address-validation tokens (cookies), and rejects replayed requests.
pub(super) struct Issuer {
    /// The HMAC for cookies. Its key is random, so a restart invalidates all cookies.
    hash: Hmac<Sha256>,
    started: Instant,
    last_issued: u64,
    /// For each sender's address, the cookie's issue time and the sequence number of the last
    /// accepted request. A request that is not newer is a replay. The issue time is compared first,
    /// so a sender that has restarted and got a new cookie may use a lower sequence number.
    admitted: BTreeMap<SocketAddr, (u64, u64)>,
}

impl Issuer {
    pub(super) fn new(now: Instant) -> Issuer {
        Issuer {
            hash: Hmac::new_from_slice(&rand::random::<[u8; 32]>()).expect("any length will do"),
            started: now,
            last_issued: 0,
            admitted: BTreeMap::new(),
        }
    }

    /// Whether the request has an unexpired cookie that this process issued to `from`.
    pub(super) fn has_cookie(&self, now: Instant, from: SocketAddr, request: Header) -> bool {
        let Cookie { issued, tag } = request.cookie;
        let hash = self.hash_of(issued, from);
        // Reject a cookie that is older than the last one that this sender used, so that the sender
        // is given a new cookie. Otherwise `admit` would keep dropping its requests as replays.
        // This happens if the sender reaches this node at two addresses, with a cookie for each.
        let newest = self.admitted.get(&from).map_or(0, |(issued, _)| *issued);
        issued >= self.oldest(now).max(newest) && hash.verify_truncated_left(&tag).is_ok()
    }

    /// Rejects a request as a replay unless it is newer than the last request accepted from `from`.
    /// Does not verify the cookie, so call `has_cookie` first.
    pub(super) fn admit(&mut self, from: SocketAddr, request: Header) -> Result<(), DropReason> {
        let Header { cookie, sequence } = request;
        match self.admitted.get(&from) {
            Some(last) if (cookie.issued, sequence) <= *last => return Err(DropReason::Replayed),
            None if self.admitted.len() >= MAX_NODES => return Err(DropReason::TableFull),
            _ => {}
        }
        self.admitted.insert(from, (cookie.issued, sequence));
        Ok(())
    }

    /// Builds the reply that gives the sender a new cookie, with which it must resend its request.
    pub(super) fn retry(&mut self, now: Instant, to: SocketAddr, request: Header) -> Header {
        let issued = micros(now - self.started).max(self.last_issued + 1);
        self.last_issued = issued;
        let hash = self.hash_of(issued, to).finalize().into_bytes();
        let tag = *hash.first_chunk().expect("SHA-256 has 32 bytes");
        Header {
            cookie: Cookie { issued, tag },
            sequence: request.sequence,
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        let oldest = self.oldest(now);
        self.admitted.retain(|_, (issued, _)| *issued >= oldest);
    }

    fn oldest(&self, now: Instant) -> u64 {
        micros((now - self.started).saturating_sub(COOKIE_LIFETIME))
    }

    fn hash_of(&self, issued: u64, address: SocketAddr) -> Hmac<Sha256> {
        let hash = self.hash.clone().chain_update(issued.to_be_bytes());
        hash.chain_update(address.to_string())
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// The sender's side: stores the address-validation token (cookie) that each peer has issued.
pub(super) struct Jar {
    /// The last request's number. It starts at random, so that replies to an earlier process do not
    /// match.
    sequence: u64,
    receivers: BTreeMap<SocketAddr, Receiver>,
}

#[derive(Default)]
struct Receiver {
    cookie: Cookie,
    /// The requests since `cookie` was stored; [`None`] if there was none.
    sent: Option<Sent>,
}

struct Sent {
    /// The numbers of the first and the last request.
    sequences: RangeInclusive<u64>,
    /// The last request, kept so that it can be resent once with a new cookie.
    kind: Kind,
    body: Vec<u8>,
}

impl Jar {
    pub(super) fn new() -> Jar {
        Jar {
            sequence: rand::random::<u64>() >> 1,
            receivers: BTreeMap::new(),
        }
    }

    /// Returns `body`, prefixed with the peer's cookie and the next sequence number.
    pub(super) fn request(&mut self, to: SocketAddr, kind: Kind, body: Vec<u8>) -> Vec<u8> {
        // Clearing the table is safe: each forgotten cookie costs only one extra round trip.
        if self.receivers.len() >= MAX_RECEIVERS {
            self.receivers.clear();
        }
        self.sequence += 1;
        let receiver = self.receivers.entry(to).or_default();
        let header = Header {
            cookie: receiver.cookie,
            sequence: self.sequence,
        };
        let plaintext = header.join(&body);
        let first = match &receiver.sent {
            Some(earlier) => *earlier.sequences.start(),
            None => self.sequence,
        };
        receiver.sent = Some(Sent {
            sequences: first..=self.sequence,
            kind,
            body,
        });
        plaintext
    }

    /// Stores the cookie that a peer has just issued, and returns the last request to resend with it;
    /// [`None`] if `retry` answers no request that had the current cookie.
    ///
    /// The retry need not answer the last request. chitchat sends several a second, so the retry of
    /// a busy or distant peer would never be in time.
    pub(super) fn handle_retry(
        &mut self,
        from: SocketAddr,
        retry: Header,
    ) -> Option<(Kind, Vec<u8>)> {
        let receiver = self.receivers.get_mut(&from)?;
        if !receiver.sent.as_ref()?.sequences.contains(&retry.sequence) {
            return None;
        }
        let sent = receiver.sent.take()?;
        receiver.cookie = retry.cookie;
        let header = Header {
            cookie: retry.cookie,
            sequence: *sent.sequences.end(),
        };
        Some((sent.kind, header.join(&sent.body)))
    }
}
