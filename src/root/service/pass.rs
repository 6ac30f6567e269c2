//! Reads the inputs of [`desired`], and writes its results.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::desired::{Membership, Node, NodeCa, Observed, desired};
use crate::config::{Bundle, Config, DEFAULT_CA, MAX_FILE_BYTES, OPERATOR_FILE, Settings, access};
use crate::engine::verdict::Finding;
use crate::gossip::crypto::Keyring;
use crate::report::output::print_error;
use crate::root::cluster::Cluster;
use crate::root::installers::{CA_FILES, first_existing};
use crate::root::keys::store;
use crate::root::kubernetes::Kubeconfig;
use crate::root::state::{self, Enrolment, File, Writer};
use crate::root::user::{Account, check_only_root_can_write};
use crate::world::{Store as _, real};

/// The longest time until an edit of a file is applied, or a removed table returns.
pub(super) const PASS_INTERVAL: Duration = Duration::from_secs(2);

/// Brings the agent's files up to date.
///
/// # Errors
/// An input is wrong, or a file cannot be written. The agent's files are valid nevertheless.
pub(super) async fn write_files(agent: Account) -> Result<()> {
    let writer = Writer::lock(agent.group).await?;
    let desired = desired(observe(node().await?, agent.user).await);
    for (file, content) in &desired.files {
        if writer.write(*file, content.as_deref())? {
            let verb = if content.is_some() {
                "written"
            } else {
                "removed"
            };
            print_error(&format!("has {verb} {}", file.path()));
        }
    }
    desired.problem.map_or(Ok(()), Err)
}

/// Drops a problem that only belongs in the verdict, and is no mistake in the configuration.
pub(crate) fn ignore_finding(problem: anyhow::Error) -> Result<()> {
    if problem.is::<Finding>() {
        Ok(())
    } else {
        Err(problem)
    }
}

pub(crate) async fn node() -> Result<Node> {
    let Some(enrolment) = Enrolment::read()? else {
        return Ok(Node::ConfiguredByHand {
            ca: read_kubeadm_ca().await,
        });
    };
    if enrolment.has_left() {
        return Ok(Node::Outside);
    }
    match File::Cluster.read_json()? {
        Some(cluster) => {
            let mut member = membership(&enrolment, cluster);
            member.secret = store::copy()?;
            Ok(Node::Member(member.into()))
        }
        None if enrolment.is_pod() || File::Joined.exists() => {
            bail!("the root service has not yet read the cluster from the API")
        }
        None => Ok(Node::Outside),
    }
}

/// A member of this cluster, as yet without the Secret.
pub(crate) fn membership(enrolment: &Enrolment, cluster: Cluster) -> Membership {
    // The watch reports a kubeconfig that cannot be read.
    let ca = Kubeconfig::of(&enrolment.access)
        .ok()
        .map(|kubeconfig| NodeCa {
            pem: kubeconfig.ca,
            file: kubeconfig
                .ca_file
                .unwrap_or_else(|| installed_ca(enrolment)),
        });
    Membership {
        cluster,
        ca,
        has_pods: enrolment.choices.pods,
        has_probe_token: File::ProbeToken.exists(),
        secret: None,
        sealing_key: store::sealing_key(enrolment),
        full_keyring: store::full_keyring(),
    }
}

/// The CA file of a node whose kubeconfig embeds the CA.
fn installed_ca(enrolment: &Enrolment) -> PathBuf {
    match (
        first_existing(CA_FILES),
        &enrolment.choices.service_account_key,
    ) {
        (Some(usual), _) => usual.into(),
        // kubeadm keeps both files in its `certificatesDir`.
        (None, Some(key)) => key.with_file_name("ca.crt"),
        (None, None) => DEFAULT_CA.into(),
    }
}

async fn read_kubeadm_ca() -> Result<Option<Vec<u8>>> {
    if state::is_deleted(DEFAULT_CA.as_ref()) {
        return Ok(None);
    }
    Ok(Some(
        real::Files
            .read(DEFAULT_CA.as_ref(), MAX_FILE_BYTES)
            .await?,
    ))
}

/// `user` runs the agent.
pub(crate) async fn observe(node: Node, user: u32) -> Observed {
    let accepted = File::Accepted.read().ok().flatten();
    Observed {
        operator: read_operator_file(accepted.as_deref(), user).await,
        accepted,
        node,
    }
}

async fn read_operator_file(accepted: Option<&[u8]>, user: u32) -> Result<Vec<u8>> {
    let text = state::read(OPERATOR_FILE)?.unwrap_or_default();
    if text.is_empty() || accepted == Some(&text) {
        return Ok(text);
    }
    // The file decides the rules. kubelet's volumes have the mode 1777, but are mounted read-only.
    if !matches!(Enrolment::read(), Ok(Some(node)) if node.is_pod()) {
        check_only_root_can_write(OPERATOR_FILE.as_ref()).await?;
    }
    // A first configuration may name files that come later, and the agent waits for those.
    if let Some(accepted) = accepted {
        check_new_paths(accepted, &text, user).await?;
    }
    Ok(text)
}

/// Finds a new path that the agent cannot use. A running agent would reject the change, but its next
/// start would have nothing to fall back on.
async fn check_new_paths(old: &[u8], new: &[u8], user: u32) -> Result<()> {
    let old = Settings::from_yaml(OPERATOR_FILE.as_ref(), old).unwrap_or_default();
    let new = Settings::from_yaml(OPERATOR_FILE.as_ref(), new)?;
    for key in ["keyring", "ca", "probe-token-file"] {
        if let [path] = &new.values(key)[..]
            && !old.values(key).contains(path)
            && let Err(problem) = check_named_file(key, path.as_ref(), user).await
        {
            bail!(new.error(
                key,
                format!("{problem:#}"),
                "name a file that the agent can use"
            ));
        }
    }
    if let Some(path) = &new.state_dir
        && let Ok(found) = real::Files.access(path.as_ref()).await
        && let Err(invalid) = access::state_directory(path.as_ref(), &found, user)
    {
        bail!(new.error("state-dir", invalid.problem, invalid.fix));
    }
    Ok(())
}

async fn check_named_file(key: &str, path: &Path, user: u32) -> Result<()> {
    const READABLE_BY_OTHERS: u32 = 0o044;
    // The value is left out, because it may be a secret that was written in place of its path.
    ensure!(path.is_file(), "there is no such file");
    let found = real::Files.access(path).await?;
    // The agent reads kubeadm's CA from root's copy if it must.
    ensure!(
        found.owner == user || found.mode & READABLE_BY_OTHERS != 0 || path == DEFAULT_CA,
        "only its owner can read the file"
    );
    let content = real::Files.read(path, MAX_FILE_BYTES).await?;
    if key == "keyring" {
        access::secret(path, &found, user)?;
        Keyring::parse(&content)?;
    } else if key == "ca" {
        Bundle::parse(&content)?;
    }
    Ok(())
}

/// The settings in a file; none if the file does not exist.
pub(crate) fn read_settings(path: &str) -> Result<Settings> {
    let text = state::read(path)?.unwrap_or_default();
    Ok(Settings::from_yaml(path.as_ref(), &text)?)
}

/// The configuration from which the agent runs.
pub(crate) async fn agent_config() -> Result<Config> {
    let sources = state::agent_sources();
    let (settings, _) = sources.merge(&real::Files).await?;
    Ok(Config::parse(&settings, &sources)?)
}
