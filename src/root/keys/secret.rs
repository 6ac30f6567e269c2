//! What the nodes of a cluster share through one Secret.
//!
//! Every kubelet can read the Secret. The signing keyring in it is therefore encrypted with a *sealing
//! key* that only control-plane nodes have and that is not in the Secret.

use anyhow::{Context as _, Result, anyhow, ensure};
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use hkdf::Hkdf;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use sha2::Sha256;

use crate::config::Settings;
use crate::gossip::crypto::Keyring;

/// The cluster name to use if the node that creates the keys has no `cluster` setting.
pub(crate) const DEFAULT_CLUSTER: &str = "kubernetes";
const NONCE_BYTES: usize = 24;
/// Minimum length of the key material that encrypts the signing keyring, so that it cannot be
/// guessed.
const MIN_SEALING_KEY_BYTES: usize = 32;

/// The content of the Secret that all nodes share: the cluster name, the workers' verify-only
/// keyring, and the encrypted signing keyring (`sealed`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shared {
    pub(crate) cluster: String,
    verify_only: Keyring,
    sealed: Vec<u8>,
}

impl Shared {
    /// Reads the cluster name and the keyrings from the Secret; [`None`] if it has no keyring yet.
    pub(crate) fn parse(secret: &Secret) -> Result<Option<Shared>> {
        let verify_only = bytes(secret, "verify-only-keyring");
        if verify_only.is_empty() {
            return Ok(None);
        }
        let cluster = String::from_utf8_lossy(bytes(secret, "cluster")).into_owned();
        let settings = Settings {
            cluster: Some(cluster.clone()),
            gossip_listen: Some("off".into()),
            ..Settings::default()
        };
        ensure!(
            settings.validate(None).is_ok(),
            "the cluster's name in the Secret is invalid"
        );
        Ok(Some(Shared {
            cluster,
            verify_only: Keyring::parse(verify_only)
                .context("the Secret's verify-only keyring is invalid")?,
            sealed: bytes(secret, "sealed-keyring").to_vec(),
        }))
    }

    /// A Secret with this content, and without metadata.
    pub(crate) fn to_secret(&self) -> Secret {
        let data = [
            ("cluster", self.cluster.clone().into()),
            (
                "verify-only-keyring",
                self.verify_only.verify_only_text().into(),
            ),
            ("sealed-keyring", self.sealed.clone()),
        ];
        Secret {
            data: Some(
                data.map(|(key, value)| (key.to_owned(), ByteString(value)))
                    .into(),
            ),
            ..Secret::default()
        }
    }

    /// Serialises the Secret for the node's copy on disk.
    pub(crate) fn to_json(&self) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec_pretty(&self.to_secret())?)
    }

    pub(crate) fn new(
        cluster: Option<&str>,
        keyring: &Keyring,
        key: &SealingKey,
    ) -> Result<Shared> {
        let cluster = cluster.unwrap_or(DEFAULT_CLUSTER);
        Ok(Shared {
            cluster: cluster.to_owned(),
            verify_only: verify_only_of(keyring)?,
            sealed: key.seal(keyring, cluster)?,
        })
    }

    /// Computes the correct content of the Secret. If the Secret is unusable, rebuilds it from
    /// `own`, this node's cluster name and signing keyring. Returns [`None`] if the Secret has no
    /// valid content and `own` is `None`.
    ///
    /// # Errors
    /// This node cannot decrypt the Secret's signing keyring, and `own` is `None`.
    pub(crate) fn repaired(
        secret: &Secret,
        key: &SealingKey,
        own: Option<(String, Keyring)>,
    ) -> Result<Option<Shared>> {
        if let Ok(Some(mut shared)) = Shared::parse(secret) {
            match shared.keyring(Some(key)) {
                Ok(keyring) => {
                    shared.verify_only = verify_only_of(&keyring)?;
                    return Ok(Some(shared));
                }
                // This node cannot decrypt the keyring, and has no copy of its own. Fail, so that
                // the caller does not generate new keys: the Secret may be valid, and this node's
                // decryption key wrong.
                Err(error) if own.is_none() => return Err(error),
                // Decryption failed: the Secret was forged, or the key that encrypts it has
                // changed. The code below rebuilds the Secret from this node's own keyring.
                Err(_) => {}
            }
        }
        let Some((cluster, keyring)) = own else {
            return Ok(None);
        };
        Shared::new(Some(&cluster), &keyring, key).map(Some)
    }

    /// Decrypts the signing keyring with `key`. Without a key, returns the verify-only keyring.
    pub(crate) fn keyring(&self, key: Option<&SealingKey>) -> Result<Keyring> {
        match key {
            Some(key) => key.open(&self.sealed, &self.cluster),
            None => Ok(self.verify_only.clone()),
        }
    }

    pub(crate) fn set_keyring(&mut self, keyring: &Keyring, key: &SealingKey) -> Result<()> {
        let sealed = key.seal(keyring, &self.cluster)?;
        self.verify_only = verify_only_of(keyring)?;
        self.sealed = sealed;
        Ok(())
    }
}

/// The value of `key` in the Secret's `data`; empty if there is no such entry.
fn bytes<'a>(secret: &'a Secret, key: &str) -> &'a [u8] {
    match secret.data.as_ref().and_then(|data| data.get(key)) {
        Some(ByteString(value)) => value,
        None => &[],
    }
}

fn verify_only_of(keyring: &Keyring) -> Result<Keyring> {
    Ok(Keyring::parse(keyring.verify_only_text().as_bytes())?)
}

pub(crate) struct SealingKey(XChaCha20Poly1305);

impl SealingKey {
    /// Takes the cluster's service-account private key, and derives the key that encrypts the
    /// signing keyring. Rejects a public key such as `sa.pub`: the apiserver publishes that, so the
    /// derived key would not be secret.
    pub(crate) fn from_signing_key(pem: Vec<u8>) -> Result<SealingKey> {
        ensure!(
            PrivateKeyDer::from_pem_slice(&pem).is_ok(),
            "it contains no private key; --service-account-key needs the apiserver's --service-account-signing-key-file"
        );
        SealingKey::derive(pem)
    }

    /// Derives the key that encrypts the signing keyring from `material`, with HKDF. Ignores
    /// whitespace, because tools that copy a key file may change its line endings.
    pub(crate) fn derive(mut material: Vec<u8>) -> Result<SealingKey> {
        material.retain(|byte| !byte.is_ascii_whitespace());
        ensure!(material.len() >= MIN_SEALING_KEY_BYTES, "it is too short");
        let mut key = [0; 32];
        Hkdf::<Sha256>::new(Some(b"prismesh"), &material)
            .expand(b"sealed keyring 1", &mut key)
            .map_err(|error| anyhow!("{error}"))?;
        Ok(SealingKey(XChaCha20Poly1305::new(&key.into())))
    }

    fn seal(&self, keyring: &Keyring, cluster: &str) -> Result<Vec<u8>> {
        let (nonce, text): ([u8; NONCE_BYTES], _) = (rand::random(), keyring.to_text());
        let (msg, aad) = (text.as_bytes(), cluster.as_bytes());
        let sealed = self.0.encrypt(&nonce.into(), Payload { msg, aad });
        Ok([&nonce[..], &sealed.map_err(|error| anyhow!("{error}"))?].concat())
    }

    fn open(&self, sealed: &[u8], cluster: &str) -> Result<Keyring> {
        let aad = cluster.as_bytes();
        let text = match sealed.split_first_chunk::<NONCE_BYTES>() {
            Some((nonce, msg)) => self.0.decrypt(nonce.into(), Payload { msg, aad }).ok(),
            None => None,
        };
        let text = text.context(
            "the signing keyring in the Secret was sealed with another key than this node's service-account key, or the \
             chart's sealing key",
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
        let shared = Shared::new(None, keyring, &key(b'a')).unwrap();
        let read =
            Shared::parse(&serde_json::from_slice(&shared.to_json().unwrap()).unwrap()).unwrap();
        assert_eq!(read, Some(shared.clone()));
        shared
    }

    #[test]
    fn a_public_key_or_a_certificate_seals_nothing() {
        let pair = rcgen::generate_simple_self_signed(["sa".to_owned()]).unwrap();
        for public in [pair.signing_key.public_key_pem(), pair.cert.pem()] {
            assert!(SealingKey::from_signing_key(public.into()).is_err());
        }
        assert!(SealingKey::from_signing_key(pair.signing_key.serialize_pem().into()).is_ok());
    }

    #[test]
    fn only_the_sealing_key_gives_the_signing_keyring() {
        let keyring = Keyring::random();
        let shared = published(&keyring);
        assert_eq!(shared.keyring(Some(&key(b'a'))).unwrap(), keyring);
        assert!(shared.keyring(Some(&key(b'b'))).is_err());
        let verify_only = shared.keyring(None).unwrap();
        assert!(!verify_only.can_sign() && verify_only.key_ids() == keyring.key_ids());
        let text = keyring.to_text();
        let line = text.lines().last().unwrap();
        for ByteString(value) in shared.to_secret().data.unwrap().into_values() {
            assert!(!String::from_utf8_lossy(&value).contains(line));
        }
    }

    #[test]
    fn a_control_plane_node_repairs_a_forged_secret_and_leaves_a_correct_one() {
        let keyring = Keyring::random();
        let correct = published(&keyring);
        let other = Shared::new(None, &Keyring::random(), &key(b'b')).unwrap();
        let forgeries: [&dyn Fn(&mut Shared); 5] = [
            &|_| {},
            &|shared| shared.verify_only = other.verify_only.clone(),
            &|shared| shared.cluster.clear(),
            &|shared| shared.cluster = "other".to_owned(),
            &|shared| {
                shared.verify_only = other.verify_only.clone();
                shared.sealed = other.sealed.clone();
            },
        ];
        for (number, forge) in forgeries.into_iter().enumerate() {
            let mut shared = correct.clone();
            forge(&mut shared);
            let own = (correct.cluster.clone(), keyring.clone());
            let shared = Shared::repaired(&shared.to_secret(), &key(b'a'), Some(own))
                .unwrap()
                .unwrap();
            assert_eq!(shared.keyring(Some(&key(b'a'))).unwrap(), keyring);
            assert_eq!(
                (&shared.cluster, &shared.verify_only),
                (&correct.cluster, &correct.verify_only)
            );
            // In the first two cases, the encrypted keyring is intact, so the repair must keep its
            // bytes. Encrypting it again would change the Secret, and send a needless watch event
            // to every node.
            assert_eq!(shared == correct, number < 2);
        }
        assert!(Shared::repaired(&other.to_secret(), &key(b'a'), None).is_err());
    }
}
