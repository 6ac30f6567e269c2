//! From the sources to a valid configuration whose files have been checked.

use std::net::SocketAddr;

use super::error::ConfigError;
use super::files::{self, DEFAULT_CA, MissingFile};
use super::settings::Settings;
use super::sources::Sources;
use super::types::Config;
use super::validate;
use crate::world::Store;

/// A configuration together with what was found while it was loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    pub config: Config,
    /// All settings as text, defaults included, each with its origin.
    pub effective: Settings,
    /// Warnings, one line each.
    pub warnings: Vec<String>,
    /// Files that the configuration names and that are missing or cannot be read at the moment.
    pub missing: Vec<MissingFile>,
    pub start: Start,
}

/// How a start relates to earlier runs of the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// No earlier run is known.
    First,
    /// The agent has run before, and its configuration is valid.
    Again,
    /// The agent has run before. Files that the configuration names were rejected, the first for
    /// this reason, and count as missing.
    WithoutWrongFiles(String),
}

impl Config {
    /// Reads, merges and checks all sources and the files that they name. Writes nothing and binds
    /// no port.
    ///
    /// # Errors
    ///
    /// The first problem that is found.
    pub async fn load(sources: &Sources, store: &dyn Store) -> Result<Loaded, ConfigError> {
        let (effective, mut warnings) = sources.merge(store).await?;
        let config = Config::parse(&effective, sources)?;
        let missing = files::check(&config, &effective, store).await?;
        if config.ca.is_none() {
            warnings.push(format!(
                "no CA: certificates cannot be verified, so any address that a node announces may be taken for an apiserver; \
                 give --ca, or make {DEFAULT_CA} readable. This is normal until the node has joined"
            ));
        }
        Ok(Loaded {
            config,
            effective,
            warnings,
            missing,
            start: Start::First,
        })
    }

    /// Parses the merged settings of `sources`, without a look at the files that they name.
    pub(crate) fn parse(settings: &Settings, sources: &Sources) -> Result<Config, ConfigError> {
        validate::config(settings, sources.file.clone())
    }

    /// The admin address of the agent that `sources` configure. Other settings are not checked.
    ///
    /// # Errors
    ///
    /// A source cannot be read, or the address is invalid.
    pub(crate) async fn admin_of(
        sources: &Sources,
        store: &dyn Store,
    ) -> Result<SocketAddr, ConfigError> {
        let (effective, _) = sources.merge(store).await?;
        validate::admin_addr(&effective)
    }
}
