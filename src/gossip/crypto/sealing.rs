//! Authenticated encryption with XChaCha20-Poly1305.
//!
//! ```text
//! header | key id 4 | nonce 24 | ciphertext | tag 16
//! ```
//!
//! The header and the key id are authenticated. There are no counters and no sessions: the nonce is
//! the front of HMAC-SHA256 over 32 random bytes, header, key id and plaintext. A process that was
//! forked, or a machine that resumes a snapshot, draws the same random bytes again, and still
//! repeats a nonce only for an equal message.

use chacha20poly1305::aead::{AeadInPlace, KeyInit};
use chacha20poly1305::{Tag, XChaCha20Poly1305, XNonce};
use hmac::{Hmac, Mac};
use sha2::Sha256;
use zeroize::Zeroizing;

use super::keyring::{Key, KeyId};
use crate::gossip::stats::DropReason;

const KEY_ID: usize = 4;
const NONCE: usize = 24;
const TAG: usize = 16;
/// Bytes that sealing adds to a header and a plaintext.
pub(super) const OVERHEAD: usize = KEY_ID + NONCE + TAG;

/// Why something does not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenError {
    /// The reason, as it is counted.
    pub reason: DropReason,
    /// The id of the key that sealed it, if it is long enough to name one.
    pub key: Option<KeyId>,
}

/// A key of a keyring, ready to seal and open for one purpose in one cluster.
pub(crate) struct SealingKey {
    id: KeyId,
    cipher: XChaCha20Poly1305,
    nonce_key: Zeroizing<[u8; 32]>,
}

impl SealingKey {
    /// `secret` is what `key` derives for the purpose. The cipher overwrites its copy when it is
    /// dropped.
    pub(crate) fn new(key: &Key, cluster: &str, secret: &[u8; 32]) -> SealingKey {
        SealingKey {
            id: key.id(),
            cipher: XChaCha20Poly1305::new(secret.into()),
            nonce_key: key.derive("nonce 1", cluster),
        }
    }

    pub(super) fn id(&self) -> KeyId {
        self.id
    }

    /// `random` is fresh for each message.
    pub(crate) fn seal(&self, random: [u8; 32], header: &[u8], plaintext: &[u8]) -> Vec<u8> {
        let head = [header, &self.id.0].concat();
        let mut mac = <Hmac<Sha256> as Mac>::new_from_slice(&*self.nonce_key)
            .expect("HMAC takes a key of any length");
        for part in [&random[..], &head, plaintext] {
            mac.update(part);
        }
        let hash = mac.finalize().into_bytes();
        let nonce = &hash[..NONCE];
        let mut body = plaintext.to_vec();
        let tag =
            self.cipher
                .encrypt_in_place_detached(XNonce::from_slice(nonce), &head, &mut body);
        let tag = tag.expect("XChaCha20 seals up to 256 GiB");
        [&head[..], nonce, &body, &tag[..]].concat()
    }
}

/// Opens what one of these keys has sealed behind a header of `header` bytes.
pub(crate) fn open(
    keys: &[SealingKey],
    header: usize,
    sealed: &[u8],
) -> Result<(KeyId, Vec<u8>), OpenError> {
    let short = OpenError {
        reason: DropReason::Short,
        key: None,
    };
    let (head, rest) = sealed.split_at_checked(header + KEY_ID).ok_or(short)?;
    let (nonce, rest) = rest.split_first_chunk::<NONCE>().ok_or(short)?;
    let (body, tag) = rest.split_last_chunk::<TAG>().ok_or(short)?;
    let id = KeyId(*head.last_chunk().ok_or(short)?);
    let mut reason = DropReason::UnknownKey;
    // Ids are 32 bits of a hash: two keys of one keyring may share one.
    for key in keys.iter().filter(|key| key.id == id) {
        let mut plaintext = body.to_vec();
        match key.cipher.decrypt_in_place_detached(
            XNonce::from_slice(nonce),
            head,
            &mut plaintext,
            Tag::from_slice(tag),
        ) {
            Ok(()) => return Ok((id, plaintext)),
            Err(_) => reason = DropReason::Unauthentic,
        }
    }
    Err(OpenError {
        reason,
        key: Some(id),
    })
}

#[cfg(test)]
mod tests {
    use super::super::keyring::Keyring;
    use super::*;

    #[test]
    fn a_nonce_repeats_only_for_an_equal_message() {
        let keyring = Keyring::random();
        let key = SealingKey::new(keyring.primary(), "c", &[1; 32]);
        let nonce = |sealed: &[u8]| sealed[2 + KEY_ID..2 + KEY_ID + NONCE].to_vec();
        let first = key.seal([7; 32], &[1, 1], b"one");
        assert_eq!(first, key.seal([7; 32], &[1, 1], b"one"));
        assert_ne!(nonce(&first), nonce(&key.seal([7; 32], &[1, 1], b"two")));
        assert_ne!(nonce(&first), nonce(&key.seal([7; 32], &[1, 2], b"one")));
        assert_ne!(nonce(&first), nonce(&key.seal([8; 32], &[1, 1], b"one")));
    }
}
