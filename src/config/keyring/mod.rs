//! Gossip keyrings: text files with one key per line. The first key encrypts and signs outgoing
//! messages; any key can decrypt and verify incoming ones.
//!
//! A *signing* key is one 32-byte secret. HKDF-SHA256 derives everything else from the secret, so that
//! rotating a line rotates every key that depends on it:
//!
//! ```text
//! secret ──┬── control-plane secret  gossip among control-plane nodes
//!          ├── signing seed          Ed25519; its verifying key ──┐
//!          └── group secret          all other datagrams ─────────┴── verify-only part (64 bytes)
//! ```
//!
//! A *verify-only* key is the verify-only part alone. Its holder can exchange datagrams with the
//! cluster and verify signatures, but can neither sign nor read control-plane traffic. The key id
//! is a hash of the verify-only part, so both forms of a key have the same id. A file cannot mix
//! the two kinds, because a key rotation may make any key the first, which must then be able to
//! sign.
//!
//! Secrets are never used directly as cipher keys. [`Key::derive`] and
//! [`Key::derive_control_plane`] derive a separate key for each purpose and cluster. Secrets are
//! zeroised when the last clone of their key is dropped; the text of a keyring file is not.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{SigningKey, VerifyingKey};
use hkdf::Hkdf;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::support::text::decode;

/// Maximum number of keys in a keyring. A rotation needs two.
pub(crate) const MAX_KEYS: usize = 8;

const SECRET_BYTES: usize = 32;
/// The HKDF salt of all derivations from a signing key's secret.
const SIGNING_SALT: &[u8] = b"prismesh-full-1";
/// The HKDF salt of all derivations from a group or control-plane secret.
const PURPOSE_SALT: &[u8] = b"prismesh";
/// The domain separator for the hash from which a key's id is taken.
const KEY_ID_DOMAIN: &[u8] = b"prismesh-reader-1 key id\0";

/// A key's public identifier: a truncated hash. Encrypted and signed messages carry the id, so that
/// the receiver knows which key to use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyId(pub [u8; 4]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// What the keys of a keyring can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// For control-plane nodes: can do all that `VerifyOnly` can, and also sign records and decrypt
    /// the gossip between control-plane nodes.
    Signing,
    /// For workers: can encrypt and decrypt gossip and verify signatures, but cannot sign.
    VerifyOnly,
}

impl KeyKind {
    const ALL: [KeyKind; 2] = [KeyKind::Signing, KeyKind::VerifyOnly];

    /// The prefix that marks a key of this kind in a keyring file.
    const fn prefix(self) -> &'static str {
        match self {
            KeyKind::Signing => "prismesh-signing-1:",
            KeyKind::VerifyOnly => "prismesh-verify-only-1:",
        }
    }

    /// The length of a key of this kind, after base64 decoding.
    const fn bytes(self) -> usize {
        match self {
            KeyKind::Signing => SECRET_BYTES,
            KeyKind::VerifyOnly => 2 * SECRET_BYTES,
        }
    }

    /// The command that produces keys of this kind, for error messages.
    const fn command(self) -> &'static str {
        match self {
            KeyKind::Signing => "prismesh key generate",
            KeyKind::VerifyOnly => "prismesh key verify-only",
        }
    }

    /// The comment at the top of a new file.
    const fn heading(self) -> &'static str {
        match self {
            KeyKind::Signing => {
                "# prismesh signing keyring, one key a line: the first seals and signs, any opens and verifies.\n\
                 # Keep it secret and on control-plane nodes only: its holder can sign for all of them.\n\
                 # All other nodes need what `prismesh key verify-only` prints.\n"
            }
            KeyKind::VerifyOnly => {
                "# prismesh verify-only keyring, one key a line: the first seals, any opens and verifies.\n\
                 # Keep it secret: its holder can read gossip and take part in it as a worker.\n"
            }
        }
    }
}

impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KeyKind::Signing => "signing",
            KeyKind::VerifyOnly => "verify-only",
        })
    }
}

/// One key of a keyring. A clone shares the secrets instead of copying them. `Debug` shows the id
/// only.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(Arc<Secrets>);

#[derive(PartialEq, Eq)]
struct Secrets {
    id: KeyId,
    group: Zeroizing<[u8; SECRET_BYTES]>,
    verifying: VerifyingKey,
    signing: Option<SigningSecrets>,
}

/// The secrets that a signing key has and a verify-only key lacks.
#[derive(PartialEq, Eq)]
struct SigningSecrets {
    secret: Zeroizing<[u8; SECRET_BYTES]>,
    control_plane: Zeroizing<[u8; SECRET_BYTES]>,
    key_pair: SigningKey,
}

impl Key {
    /// A new random signing key.
    fn random() -> Key {
        Key::from_secret(&Zeroizing::new(rand::random()))
    }

    fn from_secret(secret: &Zeroizing<[u8; SECRET_BYTES]>) -> Key {
        let key_pair = SigningKey::from_bytes(&expand(SIGNING_SALT, secret, &[b"signing"]));
        let signing = SigningSecrets {
            secret: secret.clone(),
            control_plane: expand(SIGNING_SALT, secret, &[b"core"]),
            key_pair,
        };
        Key::new(
            expand(SIGNING_SALT, secret, &[b"group"]),
            signing.key_pair.verifying_key(),
            Some(signing),
        )
    }

    fn new(
        group: Zeroizing<[u8; SECRET_BYTES]>,
        verifying: VerifyingKey,
        signing: Option<SigningSecrets>,
    ) -> Key {
        let hash = Sha256::new()
            .chain_update(KEY_ID_DOMAIN)
            .chain_update(*group)
            .chain_update(verifying.as_bytes())
            .finalize();
        let id = KeyId([hash[0], hash[1], hash[2], hash[3]]);
        Key(Arc::new(Secrets {
            id,
            group,
            verifying,
            signing,
        }))
    }

    /// The key's public identifier. A signing key and its verify-only form have the same id.
    pub fn id(&self) -> KeyId {
        self.0.id
    }

    /// Whether this is a signing key or a verify-only key.
    pub fn kind(&self) -> KeyKind {
        if self.0.signing.is_some() {
            KeyKind::Signing
        } else {
            KeyKind::VerifyOnly
        }
    }

    /// Derives a key for one purpose and cluster from the secret that all nodes share, including
    /// workers. `purpose` must be a constant without a NUL byte.
    pub fn derive(&self, purpose: &str, cluster: &str) -> Zeroizing<[u8; 32]> {
        derive(&self.0.group, purpose, cluster)
    }

    /// Derives a key for one purpose and cluster from the secret that only control-plane nodes
    /// have. [`None`] for a verify-only key. `purpose` must be a constant without a NUL byte.
    pub(crate) fn derive_control_plane(
        &self,
        purpose: &str,
        cluster: &str,
    ) -> Option<Zeroizing<[u8; 32]>> {
        self.0
            .signing
            .as_ref()
            .map(|signing| derive(&signing.control_plane, purpose, cluster))
    }

    /// The Ed25519 public key. It is never a weak (small-order) key.
    pub(crate) fn verifying(&self) -> &VerifyingKey {
        &self.0.verifying
    }

    /// The Ed25519 private key. [`None`] for a verify-only key.
    pub(crate) fn signing(&self) -> Option<&SigningKey> {
        self.0.signing.as_ref().map(|signing| &signing.key_pair)
    }

    /// Encodes the key as a line of a keyring file, without a line break.
    fn line(&self) -> String {
        match &self.0.signing {
            Some(signing) => {
                KeyKind::Signing.prefix().to_owned() + &STANDARD.encode(*signing.secret)
            }
            None => self.verify_only_line(),
        }
    }

    /// Encodes the key as a line of a verify-only keyring, which omits the signing secrets.
    fn verify_only_line(&self) -> String {
        let mut part = Zeroizing::new([0; KeyKind::VerifyOnly.bytes()]);
        part[..SECRET_BYTES].copy_from_slice(&*self.0.group);
        part[SECRET_BYTES..].copy_from_slice(self.0.verifying.as_bytes());
        KeyKind::VerifyOnly.prefix().to_owned() + &STANDARD.encode(*part)
    }

    fn parse(line: &str) -> Result<Key, KeyringProblem> {
        let prefixed = KeyKind::ALL
            .iter()
            .find_map(|kind| Some((*kind, line.strip_prefix(kind.prefix())?)));
        let (kind, encoded) = prefixed.ok_or(KeyringProblem::NotAKey)?;
        let bytes = Zeroizing::new(
            STANDARD
                .decode(encoded)
                .map_err(|_| KeyringProblem::NotAKey)?,
        );
        let wrong_length = || KeyringProblem::Length {
            kind,
            bytes: bytes.len(),
        };
        match kind {
            KeyKind::Signing => {
                let secret = Zeroizing::new(
                    <[u8; SECRET_BYTES]>::try_from(bytes.as_slice()).map_err(|_| wrong_length())?,
                );
                if guessable(&secret) {
                    Err(KeyringProblem::Weak)
                } else {
                    Ok(Key::from_secret(&secret))
                }
            }
            KeyKind::VerifyOnly => {
                let (group, verifying) = bytes.split_first_chunk().ok_or_else(wrong_length)?;
                let verifying = verifying.try_into().map_err(|_| wrong_length())?;
                if guessable(group) {
                    return Err(KeyringProblem::Weak);
                }
                let verifying = VerifyingKey::from_bytes(verifying)
                    .map_err(|_| KeyringProblem::VerifyingKey)?;
                if verifying.is_weak() {
                    return Err(KeyringProblem::VerifyingKey);
                }
                Ok(Key::new(Zeroizing::new(*group), verifying, None))
            }
        }
    }
}

/// Whether a secret is one byte repeated, as in a placeholder that was never replaced.
fn guessable(secret: &[u8; SECRET_BYTES]) -> bool {
    secret.iter().all(|byte| *byte == secret[0])
}

fn derive(secret: &[u8; SECRET_BYTES], purpose: &str, cluster: &str) -> Zeroizing<[u8; 32]> {
    expand(
        PURPOSE_SALT,
        secret,
        &[purpose.as_bytes(), b"\0", cluster.as_bytes()],
    )
}

fn expand(salt: &[u8], secret: &[u8; SECRET_BYTES], info: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let mut derived = Zeroizing::new([0; 32]);
    Hkdf::<Sha256>::new(Some(salt), secret)
        .expand_multi_info(info, &mut *derived)
        .expect("HKDF-SHA256 yields up to 8,160 bytes, and 32 are requested");
    derived
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

/// A non-empty list of distinct gossip keys, either all signing or all verify-only. Outgoing
/// messages use the first key. Cloning does not copy the secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<Key>,
}

impl Keyring {
    /// Reads a keyring file. Blank lines and lines that start with `#` are skipped.
    pub fn parse(file: &[u8]) -> Result<Keyring, KeyringError> {
        Ok(Keyring {
            keys: Lines::parse(file)?
                .keys
                .into_iter()
                .map(|(_, key)| key)
                .collect(),
        })
    }

    /// Parses a node's keyring file. Rejects a verify-only keyring on a control-plane node, which
    /// must sign its gossip records.
    pub fn parse_for(file: &[u8], control_plane: bool) -> Result<Keyring, KeyringError> {
        let keyring = Keyring::parse(file)?;
        if control_plane && !keyring.can_sign() {
            return Err(KeyringError {
                line: 1,
                problem: KeyringProblem::VerifyOnly,
            });
        }
        Ok(keyring)
    }

    /// The text of a new signing keyring with one random key.
    pub fn generate() -> String {
        Keyring::random().to_text()
    }

    /// A signing keyring with one random key.
    pub fn random() -> Keyring {
        Keyring {
            keys: vec![Key::random()],
        }
    }

    /// The keyrings for the three steps of a key rotation: add a new key, make it the primary key,
    /// and remove the old key.
    pub(crate) fn rotation(&self) -> [Keyring; 3] {
        let (old, new) = (self.primary().clone(), Key::random());
        [
            vec![old.clone(), new.clone()],
            vec![new.clone(), old],
            vec![new],
        ]
        .map(|keys| Keyring { keys })
    }

    /// Whether this keyring signs: all of its keys are signing keys.
    pub fn can_sign(&self) -> bool {
        self.primary().kind() == KeyKind::Signing
    }

    /// The key that encrypts outgoing messages and, in a signing keyring, signs them.
    pub fn primary(&self) -> &Key {
        self.keys.first().expect("a keyring has at least one key")
    }

    /// All keys, the primary first.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// The ids of all keys, the primary's first.
    pub fn key_ids(&self) -> Vec<KeyId> {
        self.keys.iter().map(Key::id).collect()
    }

    /// The text of the verify-only keyring with the same keys in the same order.
    pub fn verify_only_text(&self) -> String {
        file_text(
            KeyKind::VerifyOnly,
            self.keys.iter().map(Key::verify_only_line),
        )
    }

    /// Serialises the keyring in its file format.
    pub fn to_text(&self) -> String {
        file_text(self.primary().kind(), self.keys.iter().map(Key::line))
    }
}

fn file_text(kind: KeyKind, lines: impl Iterator<Item = String>) -> String {
    lines.fold(kind.heading().to_owned(), |text, line| text + &line + "\n")
}

/// Why a keyring file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct KeyringError {
    /// The line in the file, from 1.
    pub line: usize,
    /// What is wrong with the line, and how to fix it.
    pub problem: KeyringProblem,
}

/// What is wrong with a line of a keyring file. No variant contains any of the line's text, which
/// may be secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyringProblem {
    /// Not UTF-8.
    #[error("not text; a keyring has one key a line, as `prismesh key generate` writes it")]
    NotText,
    /// No known prefix, or no base64 after it.
    #[error(
        "not a key; expected `{}` or `{}` and base64, as `prismesh key generate` and `prismesh key verify-only` write them",
        KeyKind::Signing.prefix(),
        KeyKind::VerifyOnly.prefix()
    )]
    NotAKey,
    /// The decoded key has the wrong length.
    #[error("a {kind} key of {bytes} bytes; expected {} bytes in base64, as `{}` writes them", .kind.bytes(), .kind.command())]
    Length {
        /// The kind of key that the prefix names.
        kind: KeyKind,
        /// The length found, in bytes.
        bytes: usize,
    },
    /// The secret is one byte repeated.
    #[error("a key that anyone can guess; make a new keyring with `prismesh key generate`")]
    Weak,
    /// The Ed25519 public key is not a valid curve point, or is a weak (small-order) point that
    /// allows forged signatures.
    #[error(
        "a verify-only key whose last 32 bytes are not a safe Ed25519 verifying key; copy what `prismesh key verify-only` printed"
    )]
    VerifyingKey,
    /// The file mixes signing and verify-only keys.
    #[error(
        "a {found} key, but line {first} holds a key of the other kind; keep signing and verify-only keys in separate files"
    )]
    Mixed {
        /// The kind of the key on the rejected line.
        found: KeyKind,
        /// The line number of the file's first key, whose kind differs from `found`.
        first: usize,
    },
    /// A verify-only keyring where a signing one is needed.
    #[error(
        "a verify-only keyring, and this node has `apiservers`: a control plane signs what it announces and needs the signing keyring"
    )]
    VerifyOnly,
    /// The same key twice.
    #[error("the same key as in line {0}; remove one of the two lines")]
    Twice(usize),
    /// More than [`MAX_KEYS`].
    #[error("more than {MAX_KEYS} keys; remove old ones")]
    TooMany,
    /// No key at all.
    #[error("no key in this file; make a keyring with `prismesh key generate`")]
    Empty,
}

/// The keys of a keyring file, each with the index of its line.
struct Lines {
    keys: Vec<(usize, Key)>,
}

impl Lines {
    fn parse(file: &[u8]) -> Result<Lines, KeyringError> {
        let text = decode(file).map_err(|error| KeyringError {
            line: error.line,
            problem: KeyringProblem::NotText,
        })?;
        let mut lines = Lines { keys: Vec::new() };
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if !line.is_empty() && !line.starts_with('#') {
                let key = lines.parse_next(line).map_err(|problem| KeyringError {
                    line: index + 1,
                    problem,
                })?;
                lines.keys.push((index, key));
            }
        }
        if lines.keys.is_empty() {
            return Err(KeyringError {
                line: 1,
                problem: KeyringProblem::Empty,
            });
        }
        Ok(lines)
    }

    /// Parses a key line. Rejects duplicates, mixed key kinds and more than `MAX_KEYS` keys.
    fn parse_next(&self, line: &str) -> Result<Key, KeyringProblem> {
        let key = Key::parse(line)?;
        if let Some((first, _)) = self
            .keys
            .first()
            .filter(|(_, known)| known.kind() != key.kind())
        {
            return Err(KeyringProblem::Mixed {
                found: key.kind(),
                first: first + 1,
            });
        }
        if let Some((first, _)) = self.keys.iter().find(|(_, known)| known.id() == key.id()) {
            return Err(KeyringProblem::Twice(first + 1));
        }
        if self.keys.len() >= MAX_KEYS {
            Err(KeyringProblem::TooMany)
        } else {
            Ok(key)
        }
    }
}

#[cfg(test)]
mod tests;
