//! Where the cluster's keys are kept: the Secret in the API, and this node's copy of it.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;

use super::secret::{SealingKey, Shared};
use crate::config::Settings;
use crate::gossip::crypto::Keyring;
use crate::root::kubernetes::{Client, Stored, explain};
use crate::root::state::{Access, Enrolment, File};

/// The place of the Secret, its Role and its RoleBinding, unless the chart has made them.
pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const NAME: &str = "prismesh";
pub(crate) const CONTROL_PLANE_FIRST: &str = "run `prismesh enable` on a control-plane node first";
/// All control-plane nodes of a kubeadm cluster have this key, also with an external CA.
const SERVICE_ACCOUNT_KEY: &str = "/etc/kubernetes/pki/sa.key";

/// The cluster's Secret in the API.
pub(crate) struct SecretStore {
    pub(crate) api: Api<Secret>,
    pub(crate) name: String,
}

impl SecretStore {
    /// Reads the node's credentials anew.
    pub(crate) async fn open(access: &Access) -> Result<SecretStore> {
        Ok(SecretStore::new(&Client::of(access).await?, access))
    }

    pub(crate) fn new(client: &Client, access: &Access) -> SecretStore {
        let (namespace, name) = match access {
            Access::Machine { .. } => (NAMESPACE, NAME),
            Access::Pod { secret } => (client.namespace(), secret.as_str()),
        };
        SecretStore {
            api: client.api(namespace),
            name: name.to_owned(),
        }
    }

    /// A Secret that does not exist is returned as an empty object without a name.
    pub(crate) async fn get(&self) -> Result<Secret> {
        let secret = self.api.get_opt(&self.name).await.map_err(explain);
        let secret = secret.with_context(|| format!("cannot read the Secret {}", self.name))?;
        Ok(secret.unwrap_or_default())
    }

    /// Gives the Secret this content, unless the Secret has changed since `old` was read.
    pub(crate) async fn put(&self, old: &Secret, shared: &Shared) -> Result<Stored> {
        if Shared::parse(old)?.as_ref() == Some(shared) {
            return Ok(Stored::Unchanged);
        }
        let mut new = Secret {
            data: shared.to_secret().data,
            ..old.clone()
        };
        let response = if old.metadata.name.is_some() {
            self.api
                .replace(&self.name, &PostParams::default(), &new)
                .await
        } else {
            new.metadata.name = Some(self.name.clone());
            self.api.create(&PostParams::default(), &new).await
        };
        Stored::of(response).context("cannot write the Secret")
    }
}

/// This node's copy of the Secret; [`None`] if it has none yet.
pub(crate) fn copy() -> Result<Option<Shared>> {
    Shared::parse(&File::Secret.read_json()?.unwrap_or_default())
}

/// The keyring that the agent has now, if that is a full keyring.
pub(crate) fn full_keyring() -> Option<Keyring> {
    Keyring::parse_for(&File::Keyring.read().ok()??, true).ok()
}

/// The key that opens the full keyring; [`None`] on a worker.
pub(crate) fn sealing_key(node: &Enrolment) -> Result<Option<SealingKey>> {
    if node.apiserver.is_none() {
        return Ok(None);
    }
    let path = match node.access {
        Access::Machine { .. } => SERVICE_ACCOUNT_KEY.to_owned(),
        Access::Pod { .. } => File::SealingKey.path(),
    };
    SealingKey::read(path.as_ref()).map(Some)
}

/// The content of the Secret, after [`Shared::repair`] if this is a control-plane node; [`None`] if
/// the Secret has no keyring.
pub(crate) fn repaired(secret: &Secret, node: &Enrolment) -> Result<Option<Shared>> {
    let Some(mut shared) = Shared::parse(secret)? else {
        return Ok(None);
    };
    if let Some(key) = sealing_key(node)? {
        let cluster = copy().ok().flatten().map(|copy| copy.cluster);
        shared.repair(&key, cluster.zip(full_keyring()))?;
    }
    Ok(Some(shared))
}

/// The content of a new Secret, with `keyring` if that is a full keyring, or else with new keys.
pub(crate) fn first_content(
    node: &Enrolment,
    cluster: Option<&str>,
    keyring: Option<Keyring>,
) -> Result<Shared> {
    let (Some(key), Some(apiserver)) = (sealing_key(node)?, node.apiserver) else {
        bail!("{CONTROL_PLANE_FIRST}");
    };
    let keyring = keyring
        .filter(Keyring::is_full)
        .unwrap_or_else(Keyring::random);
    let mut shared = Shared::new(cluster, &keyring, &key)?;
    for gossip in Settings::default_addresses("gossip-listen") {
        shared
            .seeds
            .insert(SocketAddr::new(apiserver.ip(), gossip.port()));
    }
    Ok(shared)
}
