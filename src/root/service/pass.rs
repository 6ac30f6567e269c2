//! Reads the inputs of [`desired`], and writes its results.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use super::desired::{Membership, Observed, desired};
use crate::config::{Bundle, Config, DEFAULT_CA, MAX_FILE_BYTES, OPERATOR_FILE, Settings, access};
use crate::gossip::crypto::Keyring;
use crate::report::output::print_error;
use crate::root::keys::store;
use crate::root::state::{self, Enrolment, File, Writer};
use crate::root::user::{Account, check_only_root_can_write};
use crate::world::{Store as _, real};

/// Brings the agent's files up to date.
///
/// # Errors
/// An input is wrong, or a file cannot be written. The agent's files are valid nevertheless.
pub(super) async fn write_files(agent: Account) -> Result<()> {
    let writer = Writer::lock(agent.group).await?;
    let desired = desired(observe(membership()?, agent.user).await);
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

/// [`None`] if the node is not enabled.
pub(crate) fn membership() -> Result<Option<Membership>> {
    let Some(enrolment) = Enrolment::read()? else {
        return Ok(None);
    };
    Ok(Some(Membership {
        secret: store::copy()?.context("this node has no keys from the Secret yet")?,
        sealing_key: store::sealing_key(&enrolment),
        is_before_join: File::JoinCa.exists() && !enrolment.has_joined(),
        enrolment,
    }))
}

/// `user` runs the agent.
pub(crate) async fn observe(membership: Option<Membership>, user: u32) -> Observed {
    let accepted = File::Accepted.read().ok().flatten();
    let is_pod = membership
        .as_ref()
        .is_some_and(|node| node.enrolment.is_pod());
    let ca = match real::Files.read(DEFAULT_CA.as_ref(), MAX_FILE_BYTES).await {
        Ok(pem) => Ok(Some(pem)),
        // A link that leads nowhere stands for a CA that cannot be read at the moment.
        Err(error)
            if error.kind() == std::io::ErrorKind::NotFound
                && !Path::new(DEFAULT_CA).is_symlink() =>
        {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    };
    Observed {
        operator: read_operator_file(accepted.as_deref(), is_pod, user).await,
        accepted,
        membership,
        ca,
    }
}

async fn read_operator_file(accepted: Option<&[u8]>, is_pod: bool, user: u32) -> Result<Vec<u8>> {
    let text = state::read(OPERATOR_FILE)?.unwrap_or_default();
    if text.is_empty() || accepted == Some(&text) {
        return Ok(text);
    }
    // The file decides the rules. kubelet's volumes have the mode 1777, but are mounted read-only.
    if !is_pod {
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
    for key in [
        "keyring",
        "ca",
        "probe-cert",
        "probe-key",
        "probe-token-file",
    ] {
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
