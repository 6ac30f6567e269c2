//! What the nodes of a cluster share through one Secret.
//!
//! Every kubelet can read the Secret. The full keyring in it is therefore encrypted with a *sealing
//! key* that only control-plane nodes have and that is not in the Secret.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use chacha20poly1305::aead::{Aead as _, KeyInit as _};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use hkdf::Hkdf;
use serde_json::{Value, json};
use sha2::Sha256;

use crate::gossip::crypto::{KeyId, Keyring};

/// The name of a cluster whose first node has no setting `cluster`.
const DEFAULT_CLUSTER: &str = "kubernetes";
/// More seeds would only repeat what gossip tells.
const MAX_SEEDS: usize = 16;
const NONCE_BYTES: usize = 24;
/// A sealing key of fewer characters could be guessed.
const MIN_SEALING_KEY_BYTES: usize = 32;

/// The content of the Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shared {
    pub(super) cluster: String,
    pub(super) seeds: BTreeSet<SocketAddr>,
    /// For nodes that have not joined, and cannot read the Service `kubernetes`.
    pub(super) cluster_ip: Option<SocketAddr>,
    /// The new key of a rotation that is under way.
    pub(super) rotation: Option<KeyId>,
    reader: Keyring,
    sealed: Vec<u8>,
}

impl Shared {
    /// [`None`] if the Secret has no keyring yet.
    pub(super) fn parse(secret: &Value) -> Result<Option<Shared>> {
        let bytes = |key: &str| {
            let value = secret["data"][key].as_str().unwrap_or_default();
            BASE64_STANDARD.decode(value).unwrap_or_default()
        };
        let text = |key: &str| String::from_utf8_lossy(&bytes(key)).into_owned();
        if bytes("reader-keyring").is_empty() {
            return Ok(None);
        }
        let seeds = text("seeds");
        let seeds = seeds.split_whitespace().take(MAX_SEEDS).map(str::parse);
        Ok(Some(Shared {
            cluster: text("cluster"),
            seeds: (seeds.collect::<Result<_, _>>()).context("the Secret's seeds are invalid")?,
            cluster_ip: text("cluster-ip").parse().ok(),
            rotation: text("rotation").parse().ok(),
            reader: Keyring::parse(&bytes("reader-keyring"))
                .context("the Secret's reader keyring is invalid")?,
            sealed: bytes("sealed-keyring"),
        }))
    }

    /// The field `data` of the Secret.
    pub(super) fn to_data(&self) -> Value {
        let text = |value: Option<String>| BASE64_STANDARD.encode(value.unwrap_or_default());
        let seeds = self.seeds.iter().take(MAX_SEEDS);
        json!({
            "cluster": BASE64_STANDARD.encode(&self.cluster),
            "seeds": text(Some(seeds.map(|seed| format!("{seed}\n")).collect())),
            "cluster-ip": text(self.cluster_ip.map(|ip| ip.to_string())),
            "rotation": text(self.rotation.map(|id| id.to_string())),
            "reader-keyring": BASE64_STANDARD.encode(self.reader.reader_text()),
            "sealed-keyring": BASE64_STANDARD.encode(&self.sealed),
        })
    }

    /// What a control-plane node publishes if it finds `current`. `local` is the keyring on its
    /// disk, and `cluster` its setting of that name.
    ///
    /// # Errors
    /// The node can neither open the full keyring nor has it.
    pub(super) fn repaired(
        current: Option<Shared>,
        key: &SealingKey,
        local: Option<Keyring>,
        cluster: Option<&str>,
    ) -> Result<Shared> {
        let local = local.filter(Keyring::is_full);
        let Some(mut shared) = current else {
            let keyring = local.unwrap_or_else(Keyring::random);
            return Ok(Shared {
                cluster: cluster.unwrap_or(DEFAULT_CLUSTER).to_owned(),
                seeds: BTreeSet::new(),
                cluster_ip: None,
                rotation: None,
                reader: reader_of(&keyring)?,
                sealed: key.seal(&keyring)?,
            });
        };
        match (key.open(&shared.sealed), local) {
            (Ok(keyring), _) => shared.reader = reader_of(&keyring)?,
            // The sealing key was replaced.
            (Err(_), Some(local)) if reader_of(&local)? == shared.reader => {
                shared.sealed = key.seal(&local)?;
            }
            (Err(error), _) => return Err(error),
        }
        Ok(shared)
    }

    /// The keyring for a node with or without the sealing key.
    pub(super) fn keyring(&self, key: Option<&SealingKey>) -> Result<Keyring> {
        key.map_or_else(|| Ok(self.reader.clone()), |key| key.open(&self.sealed))
    }

    pub(super) fn set_keyring(&mut self, keyring: &Keyring, key: &SealingKey) -> Result<()> {
        (self.reader, self.sealed) = (reader_of(keyring)?, key.seal(keyring)?);
        Ok(())
    }
}

fn reader_of(keyring: &Keyring) -> Result<Keyring> {
    Ok(Keyring::parse(keyring.reader_text().as_bytes())?)
}

pub(super) struct SealingKey(XChaCha20Poly1305);

impl SealingKey {
    pub(super) fn read(path: &Path) -> Result<SealingKey> {
        let read = || SealingKey::derive(std::fs::read(path)?);
        read().with_context(|| format!("cannot use {}", path.display()))
    }

    /// White space does not count, because tools that copy a key file may change its line ends.
    pub(super) fn derive(mut material: Vec<u8>) -> Result<SealingKey> {
        material.retain(|byte| !byte.is_ascii_whitespace());
        ensure!(material.len() >= MIN_SEALING_KEY_BYTES, "it is too short");
        let mut key = [0; 32];
        Hkdf::<Sha256>::new(Some(b"prismesh"), &material)
            .expand(b"sealed keyring 1", &mut key)
            .map_err(|error| anyhow!("{error}"))?;
        Ok(SealingKey(XChaCha20Poly1305::new(&key.into())))
    }

    fn seal(&self, keyring: &Keyring) -> Result<Vec<u8>> {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let sealed = self.0.encrypt(&nonce.into(), keyring.to_text().as_bytes());
        Ok([&nonce[..], &sealed.map_err(|error| anyhow!("{error}"))?].concat())
    }

    fn open(&self, sealed: &[u8]) -> Result<Keyring> {
        let text = sealed
            .split_at_checked(NONCE_BYTES)
            .and_then(|(nonce, body)| self.0.decrypt(XNonce::from_slice(nonce), body).ok());
        let text = text.context(
            "the full keyring in the Secret was sealed with another key than this node's sa.key, or the chart's \
             sealing key. A control-plane node that has the keyring seals it anew within a minute; if there is none, \
             delete the Secret",
        )?;
        Ok(Keyring::parse_for(&text, true)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(letter: u8) -> SealingKey {
        SealingKey::derive(vec![letter; 40]).unwrap()
    }

    fn published(keyring: &Keyring) -> Shared {
        let mut shared = Shared::repaired(None, &key(b'a'), Some(keyring.clone()), None).unwrap();
        shared.seeds.insert("[fd00::1]:7447".parse().unwrap());
        shared.cluster_ip = "10.96.0.1:443".parse().ok();
        shared.rotation = Some(keyring.primary().id());
        let read = Shared::parse(&json!({"data": shared.to_data()})).unwrap();
        assert_eq!(read, Some(shared.clone()));
        shared
    }

    #[test]
    fn only_the_sealing_key_gives_the_full_keyring() {
        let keyring = Keyring::random();
        let shared = published(&keyring);
        assert_eq!(shared.keyring(Some(&key(b'a'))).unwrap(), keyring);
        assert!(shared.keyring(Some(&key(b'b'))).is_err());
        let reader = shared.keyring(None).unwrap();
        assert!(!reader.is_full() && reader.key_ids() == keyring.key_ids());
        let text = keyring.to_text();
        let line = text.lines().last().unwrap();
        for value in shared.to_data().as_object().unwrap().values() {
            let value = BASE64_STANDARD.decode(value.as_str().unwrap()).unwrap();
            assert!(!String::from_utf8_lossy(&value).contains(line));
        }
    }

    #[test]
    fn a_correct_secret_is_left_alone_and_a_forged_reader_keyring_is_replaced() {
        let shared = published(&Keyring::random());
        let forged = Shared {
            reader: reader_of(&Keyring::random()).unwrap(),
            ..shared.clone()
        };
        for current in [shared.clone(), forged] {
            let local = Some(Keyring::random());
            let repaired = Shared::repaired(Some(current), &key(b'a'), local, Some("other"));
            assert_eq!(repaired.unwrap(), shared);
        }
    }

    #[test]
    fn after_a_change_of_the_sealing_key_only_the_same_keyring_is_sealed_anew() {
        let keyring = Keyring::random();
        let repair = |local| Shared::repaired(Some(published(&keyring)), &key(b'b'), local, None);
        let repaired = repair(Some(keyring.clone())).unwrap();
        assert_eq!(repaired.keyring(Some(&key(b'b'))).unwrap(), keyring);
        assert!(repair(None).is_err() && repair(Some(Keyring::random())).is_err());
    }
}
