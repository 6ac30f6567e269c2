//! Checks a message in chitchat's encoding before chitchat decodes it.
//!
//! ```text
//! magic 2 | version 1 | kind 1 | digest (SYN, SYN-ACK) | delta (SYN-ACK, ACK) or cluster (SYN)
//! digest:  count 2 | for each member: id | heartbeat and versions 24
//! delta:   for each block: 1 (zstd) or 2 (plain) | length 2 | bytes; then 0
//! ```
//!
//! chitchat checks counts and lengths against the bytes that it has. But it expands all blocks of a
//! delta, each to 64 KiB from 20 bytes, and then needs ten times as much for their content.

use chitchat::{ChitchatId, ChitchatMessage, Deserializable as _};

/// Maximum size of an expanded delta: 16 times the largest message. Deltas consist mostly of
/// signatures, which do not compress.
const MAX_DELTA: usize = 1 << 20;
/// chitchat fills blocks up to this size. A smaller block counts as much, because each block takes
/// time.
const BLOCK: usize = 16 << 10;

const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
const END: u8 = 0;
const COMPRESSED: u8 = 1;

pub(super) fn is_syn(message: &[u8]) -> bool {
    message.get(3) == Some(&SYN)
}

/// [`None`] if the message is malformed, or expands to more than [`MAX_DELTA`].
pub(crate) fn decode_message(mut message: &[u8]) -> Option<ChitchatMessage> {
    let ([.., kind], mut rest) = message.split_first_chunk::<4>()?;
    if *kind == SYN_ACK {
        for _ in 0..u16::deserialize(&mut rest).ok()? {
            ChitchatId::deserialize(&mut rest).ok()?;
            rest = rest.get(24..)?;
        }
    }
    let mut room = MAX_DELTA;
    while matches!(*kind, SYN_ACK | ACK)
        && let Some(form) = rest.split_off_first().filter(|form| **form != END)
    {
        let length = u16::deserialize(&mut rest).ok()?;
        let block = rest.split_off(..usize::from(length))?;
        let size = match *form {
            COMPRESSED => zstd::bulk::decompress(block, u16::MAX.into()).ok()?.len(),
            _ => block.len(),
        };
        room = room.checked_sub(size.max(BLOCK))?;
    }
    ChitchatMessage::deserialize(&mut message).ok()
}
