//! Does the work of `prismesh enable` when the root service runs in a pod of the Helm chart: saves
//! the pod's options and, on control-plane nodes, generates the keys in the Secrets.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::config::OPERATOR_FILE;
use crate::gossip::crypto::Keyring;
use crate::root::keys::secret::Shared;
use crate::root::keys::store::{self, SecretStore};
use crate::root::kubernetes::{Client, Stored};
use crate::root::node::choices::Choices;
use crate::root::node::state::{self, ApiAccess, Enrolment, File, Writer};
use crate::root::node::user::Account;
use crate::root::redirect::check_no_other_agent;

/// The volume in which the agent creates its state directory.
const STATE_VOLUME: &str = "/var/lib/prismesh";
/// Where a pod on a control-plane node has the node's `/proc`.
const PROC_VOLUME: &str = "/host/proc";
/// A new pod waits this long for the first answer of the API, before it reports a problem.
pub(super) const FIRST_READ_TIME: Duration = Duration::from_secs(10);
const FIRST_READ_CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct PodOptions {
    /// The Secret in the pod's namespace. The other options of this section need it
    #[arg(long, value_name = "NAME")]
    secret: Option<String>,
    /// The name of the pod's node
    #[arg(long, value_name = "NAME", requires = "secret")]
    node: Option<String>,
    /// The pod's account may write the Secret, and read the sealing key
    #[arg(long, requires = "secret")]
    manage_keys: bool,
    /// As for `enable`
    #[arg(long, requires = "secret")]
    pods: bool,
    /// As for `enable`
    #[arg(long, requires = "secret")]
    no_redirect: bool,
    /// As for `enable`
    #[arg(long, requires = "secret")]
    dedicated_port: bool,
}

impl PodOptions {
    /// The mount of procfs that shows the node's processes.
    pub(super) fn proc(&self) -> &'static Path {
        Path::new(match self.secret {
            Some(_) => PROC_VOLUME,
            None => "/proc",
        })
    }

    /// In the Helm chart's pod, takes the place of `prismesh enable`: saves these options to a
    /// file, without contacting the API. Does nothing outside a pod, or if the file exists.
    ///
    /// # Errors
    /// Fails without changing the node if it already runs another agent, such as one installed from
    /// the deb or rpm.
    pub(super) async fn enrol(&self, agent: Account) -> Result<()> {
        let Some(secret) = self.secret.clone() else {
            return Ok(());
        };
        if File::Enrolment.exists()? {
            return Ok(());
        }
        check_no_other_agent(&state::read_settings(OPERATOR_FILE)?, &[agent.user])?;
        // kubelet ignores `fsGroup` for hostPath volumes (`SetUp` in pkg/volume/hostpath), so give
        // the agent's group write access.
        chown(STATE_VOLUME, None, Some(agent.group))
            .and_then(|()| fs::set_permissions(STATE_VOLUME, Permissions::from_mode(0o770)))
            .with_context(|| format!("cannot let the agent write in {STATE_VOLUME}"))?;
        let node = Enrolment {
            access: ApiAccess::Pod {
                secret,
                manages_keys: self.manage_keys,
            },
            choices: Choices {
                no_redirect: self.no_redirect,
                pods: self.pods,
                node: self.node.clone(),
                dedicated_port: self.dedicated_port,
                ..Choices::default()
            },
            redirects_loopback: true,
        };
        let writer = Writer::lock(agent.group).await?;
        writer.write(File::Enrolment, Some(&node.to_json()?))?;
        Ok(())
    }
}

/// Waits until a new pod has read the API, for at most [`FIRST_READ_TIME`]. Before that, a reconcile
/// could only report problems. Returns at once outside a pod.
pub(super) async fn wait_for_first_read() {
    if !matches!(Enrolment::read(), Ok(Some(node)) if node.is_pod()) {
        return;
    }
    let first_read = async {
        while !matches!(File::Cluster.exists(), Ok(true)) {
            sleep(FIRST_READ_CHECK_INTERVAL).await;
        }
    };
    let _ = timeout(FIRST_READ_TIME, first_read).await;
}

/// Copies the sealing key, which encrypts the signing keyring, from its Secret to a file. If the
/// Secret is empty, first stores a key in it. If several pods try that at once, the first write
/// wins.
///
/// The Helm chart does not generate the key, because each new rendering of the chart would replace
/// it.
pub(super) async fn fetch_sealing_key(
    client: &Client,
    node: &Enrolment,
    agent: Account,
) -> Result<()> {
    let mut store = SecretStore::new(client, &node.access);
    store.name += "-sealing-key";
    for _ in 0..2 {
        let mut secret = store.get().await?;
        let data = secret.data.get_or_insert_default();
        if let Some(ByteString(key)) = data.get("key") {
            Writer::lock(agent.group)
                .await?
                .write(File::SealingKey, Some(key))?;
            return Ok(());
        }
        let random = BASE64_STANDARD.encode(rand::random::<[u8; 32]>());
        let key = File::SealingKey.read()?.unwrap_or(random.into());
        data.insert("key".to_owned(), ByteString(key));
        store.replace(&secret).await?;
    }
    bail!("another program keeps emptying the Secret {}", store.name)
}

/// Generates the first keys, or repairs the Secret. If another pod writes first, this pod receives
/// that pod's keys through its watch.
pub(super) async fn fill_secret(client: &Client, node: &Enrolment, secret: &Secret) -> Result<()> {
    let key = store::sealing_key(node)?.context("this pod has no sealing key")?;
    let shared = match store::repaired(secret, &key)? {
        Some(shared) => shared,
        None => Shared::new(None, &Keyring::random(), &key)?,
    };
    if SecretStore::new(client, &node.access)
        .put(secret, &shared)
        .await?
        == Stored::Written
    {
        info!("wrote the Secret");
    }
    Ok(())
}
