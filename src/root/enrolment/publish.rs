//! What `enable` writes to the API, on a control-plane node.

use anyhow::{Result, bail, ensure};
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding, RoleRef, Subject};
use kube::api::{ObjectMeta, PostParams};

use crate::gossip::crypto::Keyring;
use crate::root::keys::secret::{Shared, own_seed};
use crate::root::keys::store::{self, NAME, NAMESPACE, SecretStore};
use crate::root::kubernetes::{Client, Stored};
use crate::root::state::{Enrolment, agent_status};

/// How often the Secret is written while other control-plane nodes write it too.
const MAX_WRITES: usize = 8;
/// The groups that may read the Secret: kubelets, and the bootstrap tokens of kubeadm.
const READERS: [&str; 2] = [
    "system:nodes",
    "system:bootstrappers:kubeadm:default-node-token",
];

/// Lets nodes read the Secret. Returns whether that changed anything. Existing objects stay, so that
/// an operator can take the right away from a group.
pub(super) async fn grant_access(client: &Client) -> Result<bool> {
    let metadata = ObjectMeta {
        name: Some(NAME.into()),
        ..ObjectMeta::default()
    };
    let role = Role {
        metadata: metadata.clone(),
        rules: Some(vec![PolicyRule {
            api_groups: Some(vec![String::new()]),
            resources: Some(vec!["secrets".into()]),
            resource_names: Some(vec![NAME.into()]),
            verbs: vec!["get".into(), "watch".into()],
            non_resource_urls: None,
        }]),
    };
    let subjects = READERS.map(|group| Subject {
        kind: "Group".into(),
        name: group.into(),
        ..Subject::default()
    });
    let binding = RoleBinding {
        metadata,
        role_ref: RoleRef {
            kind: "Role".into(),
            name: NAME.into(),
            ..RoleRef::default()
        },
        subjects: Some(subjects.into()),
    };
    let parameters = PostParams::default();
    let role = Stored::of(client.api(NAMESPACE).create(&parameters, &role).await)?;
    let binding = Stored::of(client.api(NAMESPACE).create(&parameters, &binding).await)?;
    Ok(role == Stored::Written || binding == Stored::Written)
}

/// Makes the Secret from `planned` if it is missing, and adds this node to its seeds. Returns whether
/// that changed anything.
///
/// The first node that writes the Secret decides the keys, so nodes can be enabled at the same time.
pub(super) async fn secret(
    client: &Client,
    node: &Enrolment,
    planned: &Shared,
    by_hand: Option<&Keyring>,
) -> Result<bool> {
    let seed = own_seed(&agent_status().await?);
    let store = SecretStore::new(client, &node.access);
    for _ in 0..MAX_WRITES {
        let secret = store.get().await?;
        let mut shared = store::repaired(&secret, node)?.unwrap_or(planned.clone());
        check_keys_are_kept(by_hand, &shared)?;
        shared.cluster_ip = planned.cluster_ip;
        shared.seeds.extend(seed);
        match store.put(&secret, &shared).await? {
            Stored::Conflict => {}
            stored => return Ok(stored == Stored::Written),
        }
    }
    bail!("other nodes keep changing the Secret")
}

/// Fails if the Secret's keys would cut this node off from the nodes that use the operator's keyring.
pub(super) fn check_keys_are_kept(by_hand: Option<&Keyring>, shared: &Shared) -> Result<()> {
    let Some(by_hand) = by_hand else {
        return Ok(());
    };
    let published = shared.keyring(None)?.key_ids();
    ensure!(
        by_hand.key_ids().iter().any(|id| published.contains(id)),
        "the configured keyring has other keys than the Secret, and this node would lose the nodes that use them. \
         Remove the setting `keyring` to go on"
    );
    Ok(())
}
