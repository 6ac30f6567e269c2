//! What the commands that sign an item have in common: the full keyring, the configured names, and
//! an agent of the same cluster.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;

use crate::admin::Status;
use crate::gossip::crypto::Keyring;
use crate::gossip::wire::{ItemError, SignedItem};
use crate::report::admin::AgentOptions;
use crate::report::output::Failure;
use crate::root::keys::read_keyring;
use crate::world::real;

#[derive(Debug, Args)]
pub(crate) struct SigningOptions {
    /// The full keyring [default: as configured]
    #[arg(long, value_name = "FILE")]
    keyring: Option<PathBuf>,

    /// The cluster's ID [default: as configured]
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,

    #[command(flatten)]
    pub(crate) agent: AgentOptions,
}

pub(crate) struct Signer {
    pub(crate) keyring: Keyring,
    pub(crate) cluster: String,
    /// This node's configured name, or the hostname.
    pub(crate) node: Option<String>,
}

impl SigningOptions {
    /// Also returns the status of the agent.
    pub(crate) async fn signer(&self) -> Result<(Signer, Status), Failure> {
        let client = self.agent.client();
        let (settings, _) = client.sources.merge(&real::Files).await?;
        let file = (self.keyring.clone())
            .or_else(|| settings.keyring.map(PathBuf::from))
            .context("no keyring is configured: give the full keyring with --keyring FILE")?;
        let keyring = read_keyring(&file)?;
        if !keyring.is_full() {
            return Err(anyhow!(
                "{} is a reader keyring, which cannot sign; run this on a control-plane node, which has the full keyring, or give its \
                 file with --keyring",
                file.display()
            ).into());
        }
        let cluster = (self.cluster.clone().or(settings.cluster))
            .context("no cluster is configured: give its ID with --cluster ID")?;
        let status = client.status().await?.parsed;
        if status.cluster != cluster {
            let theirs = status.cluster;
            return Err(
                anyhow!("the agent belongs to the cluster {theirs}, and not to {cluster}").into(),
            );
        }
        let node = settings.node;
        Ok((
            Signer {
                keyring,
                cluster,
                node,
            },
            status,
        ))
    }
}

impl Signer {
    /// Verifies an item of the agent's status, which has it in base64.
    pub(crate) fn verify(&self, item: &str) -> Result<SignedItem, ItemError> {
        let bytes = STANDARD.decode(item).unwrap_or_default();
        SignedItem::verify(&bytes, &self.keyring, &self.cluster)
    }
}
