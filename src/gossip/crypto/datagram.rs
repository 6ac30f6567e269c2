//! Encrypts datagrams with XChaCha20-Poly1305, and signs updates with Ed25519.
//!
//! The layout, with sizes in bytes. Only updates have a signature.
//!
//! ```text
//! format (1) | kind (1) | key id (4) | nonce (24) | encrypted: message, signature (64) | tag (16)
//! ```
//!
//! Messages of chitchat use a key that only control-plane nodes have. All others use a key that
//! every node has. Keys and signatures are bound to the setting `cluster`.
//!
//! The nonce is a keyed hash of random bytes and the message. Different messages thus get different
//! nonces even if a VM resumes from a snapshot and draws the same random bytes again.

use chacha20poly1305::aead::{Aead as _, Payload};
use chacha20poly1305::{KeyInit as _, XChaCha20Poly1305, XNonce};
use ed25519_dalek::{SIGNATURE_LENGTH, Signature, Signer as _};
use hmac::{Hmac, Mac as _};
use sha2::Sha256;
use zeroize::Zeroizing;

use crate::config::keyring::{Key, KeyId, Keyring};
use crate::gossip::stats::DropReason;

const FORMAT: u8 = 1;
/// Format, kind and key id, which are authenticated but not encrypted.
const HEADER_BYTES: usize = 6;
const NONCE_BYTES: usize = 24;
/// The maximum datagram size: IPv6's minimum MTU (1,280 bytes), less room for headers and tunnels.
pub(crate) const MAX_DATAGRAM: usize = 1_200;

/// What a datagram carries. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Report = 1,
    Update = 2,
    Chitchat = 3,
    Referral = 4,
    Retry = 5,
}

impl Kind {
    pub const ALL: [Kind; 5] = [
        Kind::Report,
        Kind::Update,
        Kind::Chitchat,
        Kind::Referral,
        Kind::Retry,
    ];
}

/// A decrypted datagram. Its signature has not been verified.
#[derive(Debug)]
pub struct Opened {
    pub kind: Kind,
    pub key: KeyId,
    pub plaintext: Vec<u8>,
    /// Empty unless `kind` is `Kind::Update`, the only signed kind.
    pub signature: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenError {
    pub reason: DropReason,
    /// The key ID from the datagram's header. Set only if the error may be due to a wrong key.
    pub key: Option<KeyId>,
}

/// The keys of one keyring, for one cluster. The primary key comes first.
pub struct Cipher {
    keys: Vec<DerivedKey>,
    /// A prefix of each signed message, which binds signatures to this format and cluster.
    context: Vec<u8>,
}

struct DerivedKey {
    key: Key,
    for_all: XChaCha20Poly1305,
    /// The cipher for control-plane membership messages; [`None`] with a worker's keyring.
    for_chitchat: Option<XChaCha20Poly1305>,
    for_nonces: Zeroizing<[u8; 32]>,
}

impl DerivedKey {
    fn cipher(&self, kind: Kind) -> Option<&XChaCha20Poly1305> {
        match kind {
            Kind::Chitchat => self.for_chitchat.as_ref(),
            _ => Some(&self.for_all),
        }
    }
}

impl Cipher {
    pub fn new(keyring: &Keyring, cluster: &str) -> Cipher {
        let cipher = |secret: Zeroizing<[u8; 32]>| XChaCha20Poly1305::new((&*secret).into());
        let derive = |key: &Key| DerivedKey {
            key: key.clone(),
            for_all: cipher(key.derive("datagram 1", cluster)),
            for_chitchat: key.derive_control_plane("core 1", cluster).map(cipher),
            for_nonces: key.derive("nonce 1", cluster),
        };
        Cipher {
            keys: keyring.keys().iter().map(derive).collect(),
            context: format!("prismesh update {FORMAT} {} {cluster}", cluster.len()).into(),
        }
    }

    /// Encrypts a message with `key`, which defaults to the primary key. A `Kind::Update`, in which
    /// a control-plane node describes itself, is signed first.
    ///
    /// # Errors
    /// The datagram would be too long, or the keyring lacks the key for it.
    pub fn seal(
        &self,
        key: Option<KeyId>,
        kind: Kind,
        message: &[u8],
    ) -> Result<Vec<u8>, DropReason> {
        let key = self.find(key)?;
        let mut signature = Vec::new();
        if kind == Kind::Update {
            let signing = key.key.signing().ok_or(DropReason::UnknownKey)?;
            signature = signing
                .sign(&[&self.context, message].concat())
                .to_bytes()
                .to_vec();
        }
        self.encrypt(Some(key.key.id()), kind, &[message, &signature].concat())
    }

    /// Encrypts `plaintext` into a datagram. Unlike [`Cipher::seal`], never adds a signature.
    pub fn encrypt(
        &self,
        key: Option<KeyId>,
        kind: Kind,
        plaintext: &[u8],
    ) -> Result<Vec<u8>, DropReason> {
        let key = self.find(key)?;
        let header = [&[FORMAT, kind as u8][..], &key.key.id().0].concat();
        let hash = Hmac::<Sha256>::new_from_slice(&*key.for_nonces)
            .expect("HMAC takes a key of any length")
            .chain_update(rand::random::<[u8; 32]>())
            .chain_update(&header)
            .chain_update(plaintext)
            .finalize()
            .into_bytes();
        let nonce = XNonce::from_fn(|index| hash[index]);
        let payload = Payload {
            msg: plaintext,
            aad: &header,
        };
        let cipher = key.cipher(kind).ok_or(DropReason::UnknownKey)?;
        let encrypted = cipher.encrypt(&nonce, payload).expect("less than 256 GiB");
        let datagram = [&header[..], &nonce, &encrypted].concat();
        if datagram.len() > MAX_DATAGRAM {
            return Err(DropReason::Oversized);
        }
        Ok(datagram)
    }

    pub fn open(&self, datagram: &[u8]) -> Result<Opened, OpenError> {
        let error = |reason, key| OpenError { reason, key };
        if datagram.len() > MAX_DATAGRAM {
            return Err(error(DropReason::Oversized, None));
        }
        let malformed = error(DropReason::Malformed, None);
        let (header, rest) = (datagram.split_first_chunk::<HEADER_BYTES>()).ok_or(malformed)?;
        let (nonce, encrypted) = rest.split_first_chunk::<NONCE_BYTES>().ok_or(malformed)?;
        let [format, code, key @ ..] = *header;
        let kind = Kind::ALL.into_iter().find(|kind| *kind as u8 == code);
        let (FORMAT, Some(kind)) = (format, kind) else {
            return Err(error(DropReason::Version, None));
        };

        let key = KeyId(key);
        let known = self.find(Some(key));
        let known = known.map_err(|reason| error(reason, Some(key)))?;
        // The key is known, but only control-plane nodes can decrypt this kind of message. A worker
        // may still get one if it used to be a control-plane node. Omit the key ID from the error,
        // so that no key mismatch is logged.
        let cipher = known
            .cipher(kind)
            .ok_or(error(DropReason::UnknownKey, None))?;
        let payload = Payload {
            msg: encrypted,
            aad: header,
        };
        let mut plaintext = cipher
            .decrypt(nonce.into(), payload)
            .map_err(|_| error(DropReason::Unauthentic, Some(key)))?;
        let mut signature = Vec::new();
        if kind == Kind::Update {
            signature = plaintext.split_off(plaintext.len().saturating_sub(SIGNATURE_LENGTH));
        }
        Ok(Opened {
            kind,
            key,
            plaintext,
            signature,
        })
    }

    /// Checks the signature of an update. Only a node with the signing keyring can make a valid
    /// signature.
    pub fn verify(&self, update: &Opened) -> Result<(), DropReason> {
        let key = self.find(Some(update.key))?.key.verifying();
        let message = [&self.context[..], &update.plaintext].concat();
        Signature::from_slice(&update.signature)
            .and_then(|signature| key.verify_strict(&message, &signature))
            .map_err(|_| DropReason::Forged)
    }

    fn find(&self, id: Option<KeyId>) -> Result<&DerivedKey, DropReason> {
        let mut keys = self.keys.iter();
        let found = keys.find(|entry| id.is_none_or(|id| id == entry.key.id()));
        found.ok_or(DropReason::UnknownKey)
    }
}
