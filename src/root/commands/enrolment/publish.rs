//! Creates prismesh's Secrets, ServiceAccount and RBAC roles in the cluster. `enable` does this if
//! it has an administrator's kubeconfig. With their own credentials, nodes only read these objects.
//!
//! Only what is missing is written, because each write depends on the cluster's admission webhooks.

use std::fmt::Debug;

use anyhow::{Context as _, Result, bail};
use hyper::StatusCode;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding, RoleRef, Subject};
use kube::api::{ObjectMeta, PostParams};
use kube::{Resource, ResourceExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::gossip::crypto::Keyring;
use crate::root::keys::secret::Shared;
use crate::root::keys::store::{self, SecretStore};
use crate::root::kubernetes::objects::{NAME, NAMESPACE};
use crate::root::kubernetes::{Client, Stored, explain, is_refused};
use crate::root::node::state::Enrolment;

/// Maximum attempts to write the keyring Secret, which other nodes may be writing concurrently.
const MAX_WRITES: usize = 8;
/// The name of the ServiceAccount for the agents' health probes, and of its token Secret. The
/// account has no role bindings.
const PROBE: &str = "prismesh-probe";
/// The namespace, API group, resource and name of each object that nodes read.
const READ: [[&str; 4]; 6] = [
    [
        "default",
        "discovery.k8s.io",
        "endpointslices",
        "kubernetes",
    ],
    ["default", "", "services", "kubernetes"],
    ["kube-public", "", "configmaps", "cluster-info"],
    [NAMESPACE, "", "configmaps", "kube-proxy"],
    [NAMESPACE, "", "secrets", NAME],
    [NAMESPACE, "", "secrets", PROBE],
];

pub(super) struct Publisher<'a> {
    pub(super) client: &'a Client,
    pub(super) node: &'a Enrolment,
    pub(super) has_apiserver: bool,
    /// The operator's `cluster` setting. Used as the cluster's name only when the first keys are
    /// generated.
    pub(super) cluster: Option<&'a str>,
    pub(super) is_dry_run: bool,
}

impl Publisher<'_> {
    /// Fails with a 403 for a node's own credentials. An access review would count as a write.
    pub(super) async fn check_may_read_roles(&self) -> Result<()> {
        let role = self.client.api::<Role>(NAMESPACE).get_opt(NAME).await;
        role.map(drop)
            .map_err(explain)
            .context("cannot read the Role prismesh")
    }

    /// Creates or repairs the Secret that holds the gossip keyring. Returns the Secret, and whether
    /// it has changed.
    ///
    /// Nodes can be enabled concurrently: the first write wins, and the other nodes adopt its keys.
    pub(super) async fn secret(&self) -> Result<(Secret, bool)> {
        let store = SecretStore::new(self.client, &self.node.access);
        for _ in 0..MAX_WRITES {
            let old = store.get().await?;
            let exists = old.metadata.name.is_some();
            let data = self.content(&old)?.data;
            if exists && old.data == data {
                return Ok((old, false));
            }
            let new = Secret { data, ..old };
            let stored = if self.is_dry_run {
                Stored::Written
            } else if exists {
                store.replace(&new).await?
            } else {
                self.create(Secret {
                    metadata: metadata(NAMESPACE, NAME),
                    ..new.clone()
                })
                .await?
            };
            if stored == Stored::Written {
                return Ok((new, true));
            }
        }
        bail!("other nodes keep changing the Secret")
    }

    /// The content that the Secret should have. Returns `old` unchanged if this node lacks the
    /// service-account key, without which it can neither encrypt nor check the keyring.
    fn content(&self, old: &Secret) -> Result<Secret> {
        let Some(key) = store::key_for_writing(self.node, self.has_apiserver)? else {
            return Ok(old.clone());
        };
        let repaired = store::repaired(old, &key).context(
            "check --service-account-key. If no node has the keys any more, delete the Secret kube-system/prismesh",
        )?;
        let shared = match repaired {
            Some(shared) => shared,
            None => Shared::new(self.cluster, &Keyring::random(), &key)?,
        };
        Ok(shared.to_secret())
    }

    /// Creates the ServiceAccount for health probes, and its token. Returns whether anything was
    /// created.
    pub(super) async fn probe_token(&self) -> Result<bool> {
        let account = ServiceAccount {
            metadata: metadata(NAMESPACE, PROBE),
            automount_service_account_token: Some(false),
            // Do not list the token's Secret in the ServiceAccount's field `secrets`: Kubernetes
            // deletes tokens that are listed there after a year without use.
            ..ServiceAccount::default()
        };
        let mut token = Secret {
            metadata: metadata(NAMESPACE, PROBE),
            type_: Some("kubernetes.io/service-account-token".into()),
            ..Secret::default()
        };
        token
            .annotations_mut()
            .insert("kubernetes.io/service-account.name".into(), PROBE.into());
        let results = [self.create(account).await?, self.create(token).await?];
        Ok(results.contains(&Stored::Written))
    }

    /// Creates the nodes' read-only roles. Returns whether anything was created. Existing objects are
    /// not updated, so an operator can revoke a permission.
    pub(super) async fn rbac(&self) -> Result<bool> {
        let mut results = Vec::new();
        // Create the roles in `default` last. A node that can read the EndpointSlice there can then
        // rely on having all its other permissions too.
        for namespace in ["kube-public", NAMESPACE, "default"] {
            for reader in [Reader::BootstrapToken, Reader::Kubelet] {
                let (role, binding) = reader.role(namespace);
                results.extend([self.create(role).await?, self.create(binding).await?]);
            }
        }
        Ok(results.contains(&Stored::Written))
    }

    async fn create<K>(&self, object: K) -> Result<Stored>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
            + Clone
            + Debug
            + Serialize
            + DeserializeOwned,
    {
        let parameters = PostParams {
            dry_run: self.is_dry_run,
            ..PostParams::default()
        };
        let api = self.client.api(&object.namespace().unwrap_or_default());
        let write = async {
            match api.get_opt(&object.name_any()).await.map_err(explain) {
                Ok(Some(_)) => Ok(Stored::Conflict),
                Err(error) if !is_refused(&error, StatusCode::FORBIDDEN) => Err(error),
                _ => Stored::of(api.create(&parameters, &object).await),
            }
        };
        match write.await {
            // Expect a 404 for a RoleBinding in a dry run, because its Role was not really created.
            Err(error) if self.is_dry_run && is_refused(&error, StatusCode::NOT_FOUND) => {
                Ok(Stored::Written)
            }
            stored => stored.with_context(|| {
                format!("cannot create the {} {}", K::kind(&()), object.name_any())
            }),
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Reader {
    Kubelet,
    /// A joining node. It may not open watches, and may not read the token for health probes,
    /// because both would keep working after the bootstrap token expires.
    BootstrapToken,
}

impl Reader {
    fn role(self, namespace: &str) -> (Role, RoleBinding) {
        let (name, group, verbs) = match self {
            Reader::Kubelet => (NAME, "system:nodes", vec!["get".into(), "watch".into()]),
            Reader::BootstrapToken => (
                "prismesh-join",
                "system:bootstrappers:kubeadm:default-node-token",
                vec!["get".into()],
            ),
        };
        let mut rules = Vec::new();
        for [place, api_group, resource, object] in READ {
            if place == namespace && (object != PROBE || self == Reader::Kubelet) {
                rules.push(PolicyRule {
                    api_groups: Some(vec![api_group.into()]),
                    resources: Some(vec![resource.into()]),
                    resource_names: Some(vec![object.into()]),
                    verbs: verbs.clone(),
                    non_resource_urls: None,
                });
            }
        }
        let binding = RoleBinding {
            metadata: metadata(namespace, name),
            role_ref: RoleRef {
                kind: "Role".into(),
                name: name.into(),
                ..RoleRef::default()
            },
            subjects: Some(vec![Subject {
                kind: "Group".into(),
                name: group.into(),
                ..Subject::default()
            }]),
        };
        (
            Role {
                metadata: metadata(namespace, name),
                rules: Some(rules),
            },
            binding,
        )
    }
}

fn metadata(namespace: &str, name: &str) -> ObjectMeta {
    ObjectMeta {
        namespace: Some(namespace.into()),
        name: Some(name.into()),
        labels: Some([("app.kubernetes.io/managed-by".into(), NAME.into())].into()),
        ..ObjectMeta::default()
    }
}
