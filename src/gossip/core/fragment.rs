//! Compression and fragmentation of messages between core members.
//!
//! ```text
//! 1 | message                                      a whole message, not compressed
//! 2 | message number 4 | index 1 | count 1 | bytes   a fragment of a compressed message
//! ```
//!
//! Fragments belong together by their sealed message number alone. The source address proves
//! nothing: a recorded fragment can be sent again from any address.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::gossip::crypto::MAX_PLAINTEXT;
use crate::gossip::stats::{DropReason, Stats};

/// Maximum bytes of a message, compressed or not. chitchat makes none of more than 65,510, and
/// the sender may add its record.
const MAX_MESSAGE: usize = 65 * 1024;
/// All fragments of a message must arrive within this time.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of incomplete messages. The oldest message gives way.
const MAX_INCOMPLETE: usize = 64;

const WHOLE: u8 = 1;
const FRAGMENT: u8 = 2;
const FRAGMENT_HEADER: usize = 1 + 4 + 1 + 1;
const MAX_FRAGMENT: usize = MAX_PLAINTEXT - FRAGMENT_HEADER;
const MAX_FRAGMENTS: usize = MAX_MESSAGE.div_ceil(MAX_FRAGMENT);
/// Shorter messages are not compressed: a digest of fewer than about seven nodes hardly gets
/// shorter.
const MIN_COMPRESSED: usize = 384;
/// The fastest level that still halves a digest (measured with 50 and 200 nodes).
const COMPRESSION_LEVEL: i32 = 1;

/// Splits a message into plaintexts of datagrams. [`None`] if the message is too large.
pub(crate) fn split(message: &[u8]) -> Option<Vec<Vec<u8>>> {
    let whole = || Some(vec![[&[WHOLE][..], message].concat()]);
    if message.len() < MIN_COMPRESSED {
        return whole();
    }
    if message.len() > MAX_MESSAGE {
        return None;
    }
    let compressed = zstd::bulk::compress(message, COMPRESSION_LEVEL).ok()?;
    if compressed.len() + FRAGMENT_HEADER >= message.len() && message.len() < MAX_PLAINTEXT {
        return whole();
    }
    let fragments = compressed.chunks(MAX_FRAGMENT);
    let count = u8::try_from(fragments.len())
        .ok()
        .filter(|count| usize::from(*count) <= MAX_FRAGMENTS)?;
    let number: [u8; 4] = rand::random();
    let encode =
        |(index, bytes): (u8, &[u8])| [&[FRAGMENT][..], &number, &[index, count], bytes].concat();
    Some((0..count).zip(fragments).map(encode).collect())
}

/// Restores messages from fragments.
#[derive(Default)]
pub(crate) struct Reassembler {
    /// By message number.
    incomplete: BTreeMap<u32, Incomplete>,
}

struct Incomplete {
    fragments: Vec<Option<Box<[u8]>>>,
    since: Instant,
}

impl Reassembler {
    /// Takes the plaintext of a datagram. Returns the message that it completes.
    pub(crate) fn take(
        &mut self,
        now: Instant,
        plaintext: &[u8],
        stats: &Stats,
    ) -> Result<Option<Vec<u8>>, DropReason> {
        for _ in self.incomplete.extract_if(.., |_, incomplete| {
            now > incomplete.since + REASSEMBLY_TIMEOUT
        }) {
            stats.count_drop(DropReason::Incomplete);
        }
        if self.incomplete.len() >= MAX_INCOMPLETE {
            let oldest = self
                .incomplete
                .iter()
                .min_by_key(|(_, incomplete)| incomplete.since)
                .map(|(number, _)| *number);
            self.incomplete.retain(|number, _| Some(*number) != oldest);
            stats.count_drop(DropReason::Reassembly);
        }
        let [kind, rest @ ..] = plaintext else {
            return Err(DropReason::Malformed);
        };
        match (*kind, rest) {
            (WHOLE, message) => Ok(Some(message.to_vec())),
            (FRAGMENT, [a, b, c, d, index, count, bytes @ ..]) => {
                let message = u32::from_be_bytes([*a, *b, *c, *d]);
                self.take_fragment(
                    now,
                    message,
                    usize::from(*index),
                    usize::from(*count),
                    bytes,
                )
            }
            _ => Err(DropReason::Malformed),
        }
    }

    fn take_fragment(
        &mut self,
        now: Instant,
        key: u32,
        index: usize,
        count: usize,
        bytes: &[u8],
    ) -> Result<Option<Vec<u8>>, DropReason> {
        if count > MAX_FRAGMENTS || index >= count || bytes.is_empty() {
            return Err(DropReason::Malformed);
        }
        let incomplete = self.incomplete.entry(key).or_insert_with(|| Incomplete {
            fragments: vec![None; count],
            since: now,
        });
        if incomplete.fragments.len() != count {
            return Err(DropReason::Malformed);
        }
        if let Some(place @ None) = incomplete.fragments.get_mut(index) {
            *place = Some(bytes.into());
        }
        if incomplete.fragments.iter().any(Option::is_none) {
            return Ok(None);
        }
        let fragments = self
            .incomplete
            .remove(&key)
            .map(|complete| complete.fragments)
            .unwrap_or_default();
        let compressed: Vec<u8> = fragments
            .into_iter()
            .flatten()
            .flat_map(Vec::from)
            .collect();
        // zstd stops when its buffer is full, so a decompression bomb takes no more memory than a
        // message.
        zstd::bulk::decompress(&compressed, MAX_MESSAGE)
            .map(Some)
            .map_err(|_| DropReason::Malformed)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn take(
        reassembler: &mut Reassembler,
        (message, index, count): (u32, u8, u8),
        bytes: &[u8],
    ) -> Result<Option<Vec<u8>>, DropReason> {
        let plaintext = [
            &[FRAGMENT][..],
            &message.to_be_bytes(),
            &[index, count],
            bytes,
        ]
        .concat();
        reassembler.take(Instant::now(), &plaintext, &Stats::default())
    }

    fn noise(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|_| rand::random()).collect()
    }

    fn reassembled(plaintexts: &[Vec<u8>]) -> Option<Vec<u8>> {
        let mut reassembler = Reassembler::default();
        let mut whole = None;
        for plaintext in plaintexts {
            whole = whole.or(reassembler
                .take(Instant::now(), plaintext, &Stats::default())
                .unwrap());
        }
        assert!(reassembler.incomplete.is_empty());
        whole
    }

    #[test]
    fn a_small_message_stays_whole_and_uncompressed() {
        let plaintexts = split(b"small").unwrap();
        assert_eq!(plaintexts, [[&[WHOLE][..], b"small"].concat()]);
    }

    #[test]
    fn a_message_is_compressed_if_that_makes_it_shorter() {
        let digest = b"a node, its address and its heartbeat; ".repeat(20);
        let plaintexts = split(&digest).unwrap();
        assert!(
            plaintexts.len() == 1 && plaintexts[0].len() < digest.len() / 2,
            "{} bytes",
            plaintexts[0].len()
        );
        assert_eq!(reassembled(&plaintexts), Some(digest));
        let noise = noise(800);
        assert_eq!(split(&noise).unwrap()[0], [&[WHOLE][..], &noise].concat());
    }

    #[test]
    fn the_largest_message_is_reassembled_in_any_order() {
        let message = noise(MAX_MESSAGE);
        let mut plaintexts = split(&message).unwrap();
        assert!(
            plaintexts
                .iter()
                .all(|plaintext| plaintext.len() <= MAX_PLAINTEXT)
        );
        plaintexts.reverse();
        assert_eq!(reassembled(&plaintexts), Some(message));
        assert_eq!(split(&noise(MAX_MESSAGE + 1)), None);
    }

    #[test]
    fn a_decompression_bomb_is_rejected() {
        let bomb = zstd::bulk::compress(&vec![0; 64 * MAX_MESSAGE], 1).unwrap();
        let bytes = &bomb[..bomb.len().min(MAX_FRAGMENT)];
        assert_eq!(
            take(&mut Reassembler::default(), (1, 0, 1), bytes),
            Err(DropReason::Malformed)
        );
    }

    #[test]
    fn incomplete_messages_are_bounded_and_expire() {
        let mut reassembler = Reassembler::default();
        for message in 0..1_000 {
            assert_eq!(take(&mut reassembler, (message, 0, 2), b"x"), Ok(None));
        }
        assert_eq!(reassembler.incomplete.len(), MAX_INCOMPLETE);
        assert!(
            reassembler.incomplete.contains_key(&999),
            "a new message is still accepted"
        );
        let stats = Stats::default();
        reassembler
            .take(Instant::now() + 2 * REASSEMBLY_TIMEOUT, &[WHOLE], &stats)
            .unwrap();
        assert_eq!(
            (
                reassembler.incomplete.len(),
                stats.dropped(DropReason::Incomplete)
            ),
            (0, MAX_INCOMPLETE as u64)
        );
    }

    #[test]
    fn an_impossible_fragment_is_rejected() {
        let mut reassembler = Reassembler::default();
        for (index, count, bytes) in [(2, 2, "x"), (0, 0, "x"), (0, 255, "x"), (0, 2, "")] {
            let result = take(&mut reassembler, (1, index, count), bytes.as_bytes());
            assert_eq!(result, Err(DropReason::Malformed), "{index} of {count}");
        }
        assert_eq!(take(&mut reassembler, (1, 0, 2), b"x"), Ok(None));
        assert_eq!(
            take(&mut reassembler, (1, 2, 3), b"x"),
            Err(DropReason::Malformed)
        );
        assert_eq!(
            reassembler.take(Instant::now(), &[99, 1, 2], &Stats::default()),
            Err(DropReason::Malformed)
        );
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn any_message_comes_back(len in 1_200_usize..20_000, byte in any::<u8>()) {
            let mut message = vec![byte; len];
            message.extend(noise(3_000));
            prop_assert_eq!(reassembled(&split(&message).unwrap()), Some(message));
        }

        #[test]
        fn any_fragments_are_taken_or_rejected(
            fragments in proptest::collection::vec((0_u32..3, any::<u8>(), 0_u8..70, proptest::collection::vec(any::<u8>(), 0..50)), 0..60),
        ) {
            let mut reassembler = Reassembler::default();
            for (message, index, count, bytes) in &fragments {
                let _ = take(&mut reassembler, (*message, *index, *count), bytes);
            }
            prop_assert!(reassembler.incomplete.len() <= MAX_INCOMPLETE);
        }
    }
}
