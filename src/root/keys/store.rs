//! Where the cluster's keys are kept: the Secret in the API, and this node's copy of it.

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;

use super::secret::{SealingKey, Shared};
use crate::config::MAX_FILE_BYTES;
use crate::gossip::crypto::Keyring;
use crate::root::kubernetes::{Client, Stored, explain, objects};
use crate::root::node::installers::{SERVICE_ACCOUNT_KEYS, first_existing};
use crate::root::node::state::{AgentCredentials, ApiAccess, Enrolment, File, is_deleted};
use crate::world::real::read_file;

/// Reads and writes the Kubernetes Secret that holds the cluster's gossip keys.
pub(crate) struct SecretStore {
    pub(crate) api: Api<Secret>,
    pub(crate) name: String,
}

impl SecretStore {
    pub(crate) fn new(client: &Client, access: &ApiAccess) -> SecretStore {
        let (api, name) = objects::secrets(client, access);
        SecretStore { api, name }
    }

    /// A Secret that does not exist is returned as an empty object without a name.
    pub(crate) async fn get(&self) -> Result<Secret> {
        let secret = self.api.get_opt(&self.name).await.map_err(explain);
        let secret = secret.with_context(|| format!("cannot read the Secret {}", self.name))?;
        Ok(secret.unwrap_or_default())
    }

    /// Gives the Secret this content, unless the Secret has changed since `old` was read.
    pub(crate) async fn put(&self, old: &Secret, shared: &Shared) -> Result<Stored> {
        let data = shared.to_secret().data;
        if old.data == data {
            return Ok(Stored::Unchanged);
        }
        self.replace(&Secret {
            data,
            ..old.clone()
        })
        .await
    }

    pub(crate) async fn replace(&self, secret: &Secret) -> Result<Stored> {
        check_can_change(secret, &self.name)?;
        let response = self
            .api
            .replace(&self.name, &PostParams::default(), secret)
            .await;
        Stored::of(response).with_context(|| format!("cannot write the Secret {}", self.name))
    }
}

/// Fails if the Secret does not exist, or is immutable.
pub(crate) fn check_can_change(secret: &Secret, name: &str) -> Result<()> {
    ensure!(
        secret.metadata.name.is_some(),
        "the Secret {name} is deleted"
    );
    ensure!(
        secret.immutable != Some(true),
        "the Secret {name} is immutable, and must be deleted"
    );
    Ok(())
}

/// What an operator does about a Secret that is deleted, immutable or wrong.
pub(crate) fn remedy(node: &Enrolment) -> &'static str {
    if node.is_pod() {
        "if the control-plane pods have not repaired the Secret after a minute, delete it and run `helm upgrade --reuse-values`"
    } else {
        "run `prismesh enable` on a control-plane node, with an administrator's kubeconfig"
    }
}

/// Reads this node's on-disk copy of the Secret that holds the gossip keys; [`None`] if there is no
/// copy yet.
pub(crate) fn copy() -> Result<Option<Shared>> {
    Shared::parse(&File::Secret.read_json()?.unwrap_or_default())
}

/// Like [`copy`], but a damaged copy counts as none, so that the caller can replace it.
pub(crate) fn copy_unless_damaged() -> Result<Option<Shared>> {
    let saved = File::Secret.read_unless_damaged()?.unwrap_or_default();
    Ok(Shared::parse(&saved).unwrap_or(None))
}

/// Validates the Secret before it replaces this node's copy on disk. [`None`] if the cluster has
/// never had keys.
pub(crate) fn usable(secret: &Secret, node: &Enrolment) -> Result<Option<Shared>> {
    let Some(shared) = Shared::parse(secret)? else {
        if File::Secret.exists()? {
            bail!("the Secret has no keys");
        }
        return Ok(None);
    };
    // On a control-plane node, reject a Secret that cannot be decrypted. It may be forged, and must
    // not overwrite this node's copy of the keys, which is needed to repair the Secret.
    if signing_keyring()?.is_some() {
        shared.keyring(sealing_key(node)?.as_ref())?;
    }
    Ok(Some(shared))
}

/// The agent's current keyring, if it can sign gossip records. A worker's keyring cannot.
pub(crate) fn signing_keyring() -> Result<Option<Keyring>> {
    let text = AgentCredentials::read()?.keyring_data;
    Ok(text.and_then(|text| Keyring::parse_for(text.as_bytes(), true).ok()))
}

/// The key that decrypts the signing keyring in the Secret; [`None`] if this node lacks it, as
/// workers do.
pub(crate) fn sealing_key(node: &Enrolment) -> Result<Option<SealingKey>> {
    if node.is_pod() {
        return File::SealingKey.read()?.map(SealingKey::derive).transpose();
    }
    let given = node.choices.service_account_key.as_deref();
    match given.or(first_existing(SERVICE_ACCOUNT_KEYS)?) {
        Some(path) if !is_deleted(path) => {
            let read = || SealingKey::from_signing_key(read_file(path, MAX_FILE_BYTES)?).map(Some);
            read().with_context(|| format!("cannot use {}", path.display()))
        }
        _ => Ok(None),
    }
}

/// The [`sealing_key`] with which this node may write the Secret. An installer's default file counts only
/// beside an apiserver, because MicroK8s leaves an unrelated one on its workers.
pub(crate) fn key_for_writing(node: &Enrolment, has_apiserver: bool) -> Result<Option<SealingKey>> {
    if has_apiserver || node.is_pod() || node.choices.service_account_key.is_some() {
        sealing_key(node)
    } else {
        Ok(None)
    }
}

/// Computes what the Secret with the gossip keys should contain. If the Secret is unusable, its
/// content is rebuilt from this node's signing keyring. See [`Shared::repaired`].
pub(crate) fn repaired(secret: &Secret, key: &SealingKey) -> Result<Option<Shared>> {
    let cluster = copy_unless_damaged()?.map(|copy| copy.cluster);
    Shared::repaired(secret, key, cluster.zip(signing_keyring()?))
}
