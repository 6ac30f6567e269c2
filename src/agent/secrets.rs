//! Parses the files with secrets, for the start, for each reload and for `prismesh config check`.

use std::sync::Arc;

use zeroize::Zeroizing;

use crate::config::{Config, ConfigError, Loaded, MAX_FILE_BYTES};
use crate::gossip::Keyring;
use crate::probe::{PreviousCa, Trust, TrustError};
use crate::world::{Store, WallClock};

/// The configuration, or a file that it names, is wrong.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Trust(#[from] TrustError),
}

pub(crate) struct Secrets {
    /// What probes trust, and their credentials.
    pub(crate) trust: Trust,
    /// [`None`] if gossip is off, or the file is still missing.
    pub(crate) keyring: Option<Keyring>,
}

impl Secrets {
    /// Reads all files except those that the configuration has found missing.
    pub(crate) async fn load(
        loaded: &Loaded,
        store: Arc<dyn Store>,
        wall: Arc<dyn WallClock>,
        previous_ca: PreviousCa<'_>,
    ) -> Result<Secrets, LoadError> {
        let Loaded {
            config,
            missing,
            effective,
            ..
        } = loaded;
        let lacks = |setting| missing.iter().any(|one| one.setting == setting);
        let mut trusting = config.clone();
        if lacks("probe-token-file") {
            trusting.probe_token_file = None;
        }
        let trust = Trust::load(store.clone(), wall, &trusting, previous_ca).await?;
        let Some(gossip) = config.gossip.as_ref().filter(|_| !lacks("keyring")) else {
            return Ok(Secrets {
                trust,
                keyring: None,
            });
        };
        let wrong = |error: &dyn std::error::Error| {
            let problem = format!(
                "{} is not a keyring that this node can use: {error}",
                gossip.keyring.display()
            );
            effective
                .error(
                    "keyring",
                    problem,
                    "copy it from another node with the same role",
                )
                .in_file(&gossip.keyring)
        };
        let text = Zeroizing::new(
            store
                .read(&gossip.keyring, MAX_FILE_BYTES)
                .await
                .map_err(|error| wrong(&error))?,
        );
        let keyring = Keyring::parse_for(&text, gossip.is_core).map_err(|error| wrong(&error))?;
        Ok(Secrets {
            trust,
            keyring: Some(keyring),
        })
    }

    /// A message for the operator if a worker has the full keyring.
    pub(crate) fn warning(&self, config: &Config) -> Option<String> {
        let (gossip, keyring) = config.gossip.as_ref().zip(self.keyring.as_ref())?;
        (keyring.is_full() && !gossip.is_core).then(|| {
            format!(
                "{} is a full keyring, and this node is a worker: an attacker who takes over this node could sign for every \
                 control-plane node; use the output of `prismesh key reader` instead",
                gossip.keyring.display()
            )
        })
    }
}
