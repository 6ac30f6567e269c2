//! The file I/O of the root service's reconcile loop: reads the operator's config and the saved
//! cluster state, lets [`desired`] compute the agent's config from them, and writes the result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tracing::info;

use super::desired::{MemberNode, Node, Observed, agent_settings, desired};
use crate::config::{AGENT_FILE, DEFAULT_CA, OPERATOR_FILE, Settings};
use crate::protection::verdict::Finding;
use crate::root::cluster::Cluster;
use crate::root::keys::store;
use crate::root::kubernetes::Kubeconfig;
use crate::root::node::installers::CA_FILES;
use crate::root::node::state::{self, AgentCredentials, ApiAccess, Enrolment, File, Writer};
use crate::root::node::user::{Account, check_only_root_can_write};
use crate::world::real;

/// How often the root service applies config changes and restores deleted nftables rules.
pub(super) const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);

/// Regenerates the agent's config file and the related state files.
///
/// # Errors
/// An input is wrong, or a file cannot be written. The agent's files are valid nevertheless.
pub(super) async fn write_files(agent: Account) -> Result<()> {
    let writer = Writer::lock(agent.group).await?;
    let desired = desired(observe(node().await?).await);
    for (file, content) in &desired.files {
        if writer.write(*file, content.as_deref())? {
            let verb = if content.is_some() {
                "wrote"
            } else {
                "removed"
            };
            info!(path = %file.path(), "{verb} a file");
        }
    }
    desired.problem.map_or(Ok(()), Err)
}

/// Returns `Ok` if `problem` is a `Finding`, which describes the node's health rather than a
/// mistake in the configuration. Any other error is returned unchanged.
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
            last_ca: AgentCredentials::read()?.ca_data,
        });
    };
    if enrolment.has_left() {
        return Ok(Node::Outside);
    }
    match File::Cluster.read_json()? {
        Some(cluster) => {
            let mut member = membership(&enrolment, cluster)?;
            member.secret = store::copy()?;
            Ok(Node::Member(member.into()))
        }
        None if enrolment.is_pod() || File::Joined.exists()? => {
            bail!("the root service has not yet read the cluster from the API")
        }
        None => Ok(Node::Outside),
    }
}

/// Builds the state of a node that belongs to `cluster`. The caller fills in `secret`.
pub(crate) fn membership(enrolment: &Enrolment, cluster: Cluster) -> Result<MemberNode> {
    // If the kubeconfig is unreadable, use the saved CA. The API watcher reports the error.
    let (ca, ca_file) = match Kubeconfig::of(&enrolment.access) {
        Ok(Kubeconfig { ca, ca_file, .. }) => (ca, mark_of_membership(enrolment, ca_file)?),
        Err(_) => (File::Ca.read()?.unwrap_or_default(), None),
    };
    let mut probe_token = None;
    if File::NeedsToken.exists()? {
        probe_token = File::ProbeToken.read()?;
    }
    Ok(MemberNode {
        cluster,
        ca,
        ca_file,
        choices: enrolment.choices.clone(),
        probe_token,
        secret: None,
        sealing_key: store::sealing_key(enrolment),
        signing_keyring: store::signing_keyring()?,
    })
}

/// The file that is deleted when the node leaves its cluster: the CA's file, or the installer's if the
/// kubeconfig embeds the CA, or else the kubeconfig itself. [`None`] if it has just vanished.
///
/// Links to its directory are resolved, because their removal deletes nothing. Each refresh of a snap
/// removes the link `current` for a while.
fn mark_of_membership(enrolment: &Enrolment, ca_file: Option<PathBuf>) -> Result<Option<PathBuf>> {
    let ApiAccess::Machine { kubeconfig } = &enrolment.access else {
        return Ok(Some(DEFAULT_CA.into()));
    };
    let installers = CA_FILES.iter().map(PathBuf::from);
    // kubeadm keeps `ca.crt` next to the service-account key, in its `certificatesDir`.
    let key = enrolment.choices.service_account_key.as_ref();
    let beside_key = key.map(|key| key.with_file_name("ca.crt"));
    for path in ca_file
        .into_iter()
        .chain(installers)
        .chain(beside_key)
        .chain([kubeconfig.clone()])
    {
        if real::exists(&path)?
            && let (Some(directory), Some(name)) = (path.parent(), path.file_name())
            && let Ok(directory) = directory.canonicalize()
        {
            return Ok(Some(directory.join(name)));
        }
    }
    Ok(None)
}

pub(crate) async fn observe(node: Node) -> Observed {
    let last_text = File::Accepted.read().ok().flatten();
    let mut accepted = None;
    if let Some(text) = &last_text {
        accepted = accepted_settings(text, &node).await.ok();
    }
    let operator = async {
        let text = read_operator_file(last_text.as_deref()).await?;
        let settings = operator_settings(OPERATOR_FILE, &text, &node).await?;
        // Reject a new `state-dir` that does not exist. The change would restart a working agent,
        // whose sandbox cannot create the directory.
        if let (Some(old), Some(path)) = (&accepted, &settings.state_dir)
            && old.state_dir != settings.state_dir
            && !Path::new(path).is_dir()
        {
            let fix = "create it for the agent's user, and add it to the unit's ReadWritePaths=";
            bail!(settings.error("state-dir", format!("{path} is no directory"), fix));
        }
        Ok((settings, text))
    };
    Observed {
        operator: operator.await,
        accepted,
        node,
    }
}

/// Parses `text`, the last valid `config.yaml`. If a CA, keyring or token file that it names has
/// since become unusable, takes that data from the agent's current config instead. The agent thus
/// keeps learning of new apiservers in spite of the broken file.
async fn accepted_settings(text: &[u8], node: &Node) -> Result<Settings> {
    if let Ok(settings) = operator_settings(OPERATOR_FILE, text, node).await
        && agent_settings(settings.clone(), node).is_ok()
    {
        return Ok(settings);
    }
    ensure!(File::Agent.exists()?, "the agent has no content to keep");
    let mut settings = Settings::from_yaml(OPERATOR_FILE.as_ref(), text)?;
    let agent = state::read_settings(AGENT_FILE)?;
    settings.keyring_data = agent.keyring_data;
    if settings.ca.is_some() {
        settings.ca_data = agent.ca_data;
    }
    if settings.probe_token_file.is_some() {
        settings.probe_token_data = agent.probe_token_data;
    }
    Ok(settings)
}

/// Parses the operator's file at `path`, and reads the files that it names.
pub(crate) async fn operator_settings(path: &str, text: &[u8], node: &Node) -> Result<Settings> {
    let mut settings = Settings::from_yaml(path.as_ref(), text)?;
    match node {
        Node::ConfiguredByHand { .. } => settings.add_default_ca(&real::Files).await,
        // Ignore the operator's `keyring` file, which would miss key rotations. This node takes its
        // keys from the cluster's Secret.
        Node::Member(_) => settings.keyring = None,
        // The node has left its cluster. Do not read the CA, keyring and token files, which may be
        // deleted.
        Node::Outside => return Ok(settings),
    }
    settings.read_files(&real::Files).await?;
    Ok(settings)
}

async fn read_operator_file(accepted: Option<&[u8]>) -> Result<Vec<u8>> {
    let text = state::read(OPERATOR_FILE)?.unwrap_or_default();
    if text.is_empty() || accepted == Some(&text) {
        return Ok(text);
    }
    // This file controls the nftables rules, so only root may write it. Skip the check when
    // prismesh runs in a pod: the volume looks world-writable there, but is mounted read-only.
    if !matches!(Enrolment::read(), Ok(Some(node)) if node.is_pod()) {
        check_only_root_can_write(OPERATOR_FILE.as_ref()).await?;
    }
    Ok(text)
}
