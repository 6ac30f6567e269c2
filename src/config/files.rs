//! Reads the CA, keyring and token files that the configuration refers to.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::error::{ConfigError, InvalidValue, Origin};
use super::settings::Settings;
use super::{access, ca, parse};
use crate::support::text::decode;
use crate::world::Store;
use crate::world::shortage::{SHORTAGE_REMEDY, is_shortage};

/// Where kubeadm stores the cluster's CA. This file is used if it exists and no CA is configured.
pub(crate) const DEFAULT_CA: &str = "/etc/kubernetes/pki/ca.crt";

/// Maximum size of a file with settings, credentials or state, in bytes.
pub const MAX_FILE_BYTES: usize = 1024 * 1024;

impl Settings {
    /// Defaults `ca` to kubeadm's CA file if that exists, even if it is unreadable. Skipping an
    /// unreadable CA would make the agent trust any server.
    pub(crate) async fn add_default_ca(&mut self, store: &dyn Store) {
        if self.ca.is_some() || self.ca_data.is_some() {
            return;
        }
        match store.read(DEFAULT_CA.as_ref(), MAX_FILE_BYTES).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            _ => {
                self.ca = Some(DEFAULT_CA.into());
                self.origins.insert("ca".into(), Origin::Default);
            }
        }
    }

    /// Loads the configured files into `ca_data`, `keyring_data` and `probe_token_data`.
    pub(crate) async fn read_files(&mut self, store: &dyn Store) -> Result<(), ConfigError> {
        if let Some(path) = &self.ca {
            self.ca_data = Some(self.read_file("ca", path, store).await?);
        }
        if let Some(path) = &self.keyring
            && !self.gossip_listen.as_deref().is_some_and(parse::is_off)
        {
            self.keyring_data = Some(self.read_file("keyring", path, store).await?);
        }
        if let Some(path) = &self.probe_token_file {
            self.probe_token_data = Some(self.read_file("probe-token-file", path, store).await?);
        }
        Ok(())
    }

    async fn read_file(
        &self,
        key: &str,
        path: &str,
        store: &dyn Store,
    ) -> Result<String, ConfigError> {
        let content = read(key, path.as_ref(), store).await;
        content.map_err(|invalid| self.error(key, invalid.problem, invalid.fix))
    }
}

async fn read(key: &str, path: &Path, store: &dyn Store) -> Result<String, InvalidValue> {
    // Quote only absolute paths in errors: another value may be a secret pasted in by mistake.
    let name = match path.to_str() {
        Some(name) if path.is_absolute() => name,
        _ => "the file",
    };
    let content = store.read(path, MAX_FILE_BYTES).await;
    let content = content.map_err(|error| unreadable(name, &error))?;
    if key == "ca" {
        return ca::parse(&content).map(ca::to_pem).map_err(|invalid| {
            InvalidValue::new(
                format!("{}: {}", path.display(), invalid.problem),
                invalid.fix,
            )
        });
    }

    // Check who owns the file and its symlinks. Otherwise another user could plant a symlink that
    // makes the root service copy a root-only file into the agent's configuration.
    let access = store.access(path).await;
    let access = access.map_err(|error| unreadable(name, &error))?;
    if key == "keyring" {
        access::secret(path, &access, store.user())?;
    } else {
        access::owners(path, &access, store.user())?;
    }
    let content = decode(&content)
        .map_err(|error| InvalidValue::new(format!("{name}, {error}"), "save it in UTF-8"))?;
    if content.trim().is_empty() {
        return Err(InvalidValue::new(
            format!("{name} is empty"),
            "copy it from another node",
        ));
    }
    Ok(content.into_owned())
}

pub(super) fn unreadable(name: &str, error: &io::Error) -> InvalidValue {
    let fix = if is_shortage(error) {
        SHORTAGE_REMEDY
    } else {
        "name a file that prismesh can read"
    };
    match error.kind() {
        ErrorKind::NotFound => InvalidValue::new(format!("{name} does not exist"), fix),
        _ => InvalidValue::new(format!("{name} cannot be read: {error}"), fix),
    }
}
