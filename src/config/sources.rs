//! The sources of a configuration, and how they are merged.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use rustix::fs::{Access, access};

use super::error::{ConfigError, FREE_TEXTS, Origin, check_ends, check_visible};
use super::files::{self, MAX_FILE_BYTES};
use super::settings::Settings;
use super::types::Config;
use super::validate;
use super::yaml::AGENT_FILE;
use crate::world::Store;

/// The operator's configuration file, which prismesh never writes.
pub(crate) const OPERATOR_FILE: &str = "/etc/prismesh/config.yaml";

#[derive(Debug, Args)]
#[command(
    after_help = "Flags override the file. The file has more settings: see prismesh-config(5)."
)]
pub(crate) struct ConfigOptions {
    /// The YAML configuration file. If neither --config nor --cluster is given, prismesh reads
    /// /var/lib/prismesh-root/agent.yaml or, failing that, /etc/prismesh/config.yaml.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,

    #[command(flatten)]
    flags: Settings,
}

impl ConfigOptions {
    pub(crate) fn sources(self) -> Sources {
        Sources::from_process(self.config, self.flags)
    }
}

/// Everything that a configuration is made from.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    pub file: Option<PathBuf>,
    pub flags: Settings,
    /// The hostname, which is the default of `node`.
    pub hostname: Option<String>,
}

impl Sources {
    /// Collects the flags, the configuration file's path and the hostname. `file` is the value of
    /// `--config`.
    pub(crate) fn from_process(mut file: Option<PathBuf>, flags: Settings) -> Sources {
        // Look for a default file only without `--cluster`. With that flag, the command line is
        // taken to be the whole configuration.
        if file.is_none() && flags.cluster.is_none() {
            file = [AGENT_FILE, OPERATOR_FILE]
                .into_iter()
                .find(|file| access(*file, Access::READ_OK).is_ok())
                .map(PathBuf::from);
        }
        let mut sources = Sources {
            file,
            flags,
            hostname: None,
        };
        sources.refresh_hostname();
        sources
    }

    /// Reads the hostname again, because a machine may get its name after this process has started.
    pub(crate) fn refresh_hostname(&mut self) {
        self.hostname = hostname::get()
            .ok()
            .and_then(|name| name.into_string().ok());
    }

    /// Merges flags, configuration file and defaults, in that order of precedence. Does not
    /// validate values, or load the CA, keyring and token files.
    pub(crate) async fn merge(&self, store: &dyn Store) -> Result<Settings, ConfigError> {
        let mut file = Settings::default();
        if let Some(path) = &self.file {
            let bytes = store.read(path, MAX_FILE_BYTES).await.map_err(|error| {
                let invalid = files::unreadable("the configuration file", &error);
                ConfigError::new(path.display(), invalid.problem, invalid.fix)
            })?;
            file = Settings::from_yaml(path, &bytes)?;
        }
        // A list's flag is singular: the setting `seeds` has the flag `--seed`.
        let flag = |key: &str| Origin::Flag(key.trim_end_matches('s').to_owned());
        for key in FREE_TEXTS {
            let text = self.flags.values(key).concat();
            check_visible(&text)
                .and_then(|()| check_ends(&text))
                .map_err(|invalid| flag(key).error(key, invalid.problem, invalid.fix))?;
        }
        let merged = file.overlay(&self.flags.clone().with_origin(flag));
        Ok(merged.with_defaults(self.hostname.as_deref()))
    }

    /// Like [`Sources::merge`], but also loads the CA, keyring and token files.
    pub(crate) async fn read(&self, store: &dyn Store) -> Result<Settings, ConfigError> {
        let mut settings = self.merge(store).await?;
        settings.add_default_ca(store).await;
        settings.read_files(store).await?;
        Ok(settings)
    }

    /// Parses what [`Sources::read`] has returned.
    pub(crate) fn parse(&self, settings: &Settings) -> Result<Config, ConfigError> {
        validate::config(settings, self.file.clone())
    }

    /// Reads and validates the configuration. Writes nothing, and binds no port.
    ///
    /// # Errors
    /// The first problem that is found.
    pub async fn load(&self, store: &dyn Store) -> Result<Config, ConfigError> {
        self.parse(&self.read(store).await?)
    }

    /// The agent's admin address. Other settings are not checked.
    pub(crate) async fn admin(&self, store: &dyn Store) -> Result<SocketAddr, ConfigError> {
        validate::admin_addr(&self.merge(store).await?)
    }
}
