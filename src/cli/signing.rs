//! What the commands that sign an item have in common: the full keyring, and the configured names.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;

use super::admin::AgentOptions;
use super::output::Failure;
use crate::config::{MAX_FILE_BYTES, Setting};
use crate::gossip::crypto::Keyring;
use crate::world::Store as _;
use crate::world::real;

#[derive(Debug, Args)]
pub(super) struct SigningOptions {
    /// The full keyring [default: as configured]
    #[arg(long, value_name = "FILE")]
    keyring: Option<PathBuf>,

    #[command(flatten)]
    pub(super) agent: AgentOptions,
}

pub(super) struct Signer {
    pub(super) keyring: Keyring,
    /// The cluster's ID, if it is configured.
    pub(super) cluster: Option<String>,
    /// This node's configured name, or the hostname.
    pub(super) node: Option<String>,
}

impl SigningOptions {
    pub(super) async fn signer(&self) -> Result<Signer, Failure> {
        let (layer, _) = self.agent.client().0.merge(&real::Files).await?;
        let configured = |setting| layer.text(setting).map(str::to_owned);
        let file = (self.keyring.clone())
            .or_else(|| configured(Setting::Keyring).map(PathBuf::from))
            .context("no keyring is configured: give the full keyring with --keyring FILE")?;
        Ok(Signer {
            keyring: read_full_keyring(&file).await?,
            cluster: configured(Setting::Cluster),
            node: configured(Setting::Node),
        })
    }
}

async fn read_full_keyring(path: &Path) -> anyhow::Result<Keyring> {
    let text = real::Files
        .read(path, MAX_FILE_BYTES)
        .await
        .with_context(|| format!("cannot read the keyring {}", path.display()))?;
    let keyring =
        Keyring::parse(&text).with_context(|| format!("{} is not a keyring", path.display()))?;
    if !keyring.is_full() {
        bail!(
            "{} is a reader keyring, which cannot sign; run this on a control-plane node, which has the full keyring, or give its \
             file with --keyring",
            path.display()
        );
    }
    Ok(keyring)
}
