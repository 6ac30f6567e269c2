//! Files that are sealed with the keyring, for one cluster. A reader of the disk does not learn
//! their content, and a writer cannot choose it.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::keyring::Keyring;
use super::sealing::{SealingKey, open};
use crate::gossip::codec;
use crate::gossip::stats::DropReason;

/// "prismesh" and the format of this build.
const HEADER: &[u8; 9] = b"prismesh\x01";

/// Why a sealed file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// Too short, or something else.
    #[error("it is not a peer cache, or was cut off")]
    Malformed,
    /// Written by a later build.
    #[error("it is of format version {0}, which this build does not know")]
    UnsupportedVersion(u8),
    /// Sealed with a key that is not in the keyring.
    #[error("no key of the keyring opens it")]
    UnknownKey,
    /// Sealed with a known key, and changed since, or sealed for another cluster.
    #[error("it is damaged, or of another cluster")]
    Unauthentic,
}

fn sealing_keys(keyring: &Keyring, cluster: &str) -> Vec<SealingKey> {
    keyring
        .keys()
        .iter()
        .map(|key| SealingKey::new(key, cluster, &key.derive("cache 1", cluster)))
        .collect()
}

/// Decrypts and decodes a file with any key of the keyring.
pub fn open_file<T: DeserializeOwned>(
    file: &[u8],
    keyring: &Keyring,
    cluster: &str,
) -> Result<T, FileError> {
    let ([magic @ .., format], _) = file
        .split_first_chunk::<{ HEADER.len() }>()
        .ok_or(FileError::Malformed)?;
    if *magic != HEADER[..magic.len()] {
        return Err(FileError::Malformed);
    }
    if Some(format) != HEADER.last() {
        return Err(FileError::UnsupportedVersion(*format));
    }
    let opened = open(&sealing_keys(keyring, cluster), HEADER.len(), file);
    let (_, plaintext) = opened.map_err(|error| match error.reason {
        DropReason::UnknownKey => FileError::UnknownKey,
        DropReason::Short => FileError::Malformed,
        _ => FileError::Unauthentic,
    })?;
    codec::decode_file(&plaintext).ok_or(FileError::Malformed)
}

/// Encodes a value and encrypts it with the primary key.
pub fn seal_file<T: Serialize>(value: &T, keyring: &Keyring, cluster: &str) -> Vec<u8> {
    let plaintext = codec::encode(value).unwrap_or_default();
    // A keyring is never empty, and its primary key comes first.
    sealing_keys(keyring, cluster)[0].seal(rand::random(), HEADER, &plaintext)
}
