//! Checks of the files that a configuration names: they exist, and secrets are not readable by
//! others.
//!
//! Secrets are not parsed here, but once, when the agent loads them.

use std::io;
use std::path::Path;

use super::access;
use super::bundle::holds_a_certificate;
use super::error::ConfigError;
use super::settings::Settings;
use super::types::Config;
use crate::world::Store;

/// Where kubeadm stores the cluster's CA. This file is used if it exists and no CA is configured.
pub(crate) const DEFAULT_CA: &str = "/etc/kubernetes/pki/ca.crt";

/// Maximum size of the configuration file and of each file that it names, in bytes.
pub(crate) const MAX_FILE_BYTES: usize = 1024 * 1024;

/// Where the root service keeps the certificates of [`DEFAULT_CA`]. The file is empty while there
/// are none.
const CA_FROM_ROOT: &str = "/var/lib/prismesh-root/ca.crt";

/// A file that is missing or cannot be read at the moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingFile {
    pub setting: &'static str,
    pub error: ConfigError,
    /// The root service has no such file, which is normal: a cluster may never get keys or a token.
    pub is_expected: bool,
}

/// Whether the root service writes this file.
pub(crate) fn is_roots_file(path: &Path) -> bool {
    path.parent()
        .is_some_and(|directory| directory.ends_with("prismesh-root"))
}

/// Reads a file that may be the CA. If this user may not read the default CA, root's copy stands in
/// for it.
pub(crate) async fn read_ca(store: &dyn Store, path: &Path) -> io::Result<Vec<u8>> {
    match store.read(path, MAX_FILE_BYTES).await {
        Err(error)
            if error.kind() == io::ErrorKind::PermissionDenied && path == Path::new(DEFAULT_CA) =>
        {
            match store.read(Path::new(CA_FROM_ROOT), MAX_FILE_BYTES).await {
                Ok(copy) if copy.is_empty() => Err(io::ErrorKind::NotFound.into()),
                copy => copy.or(Err(error)),
            }
        }
        read => read,
    }
}

/// Whether kubeadm's CA is there. A file that exists but cannot be read counts: without a CA, any
/// server would be trusted.
pub(super) async fn default_ca_exists(store: &dyn Store) -> bool {
    match read_ca(store, Path::new(DEFAULT_CA)).await {
        Ok(_) => true,
        Err(error) => !matches!(
            error.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
        ),
    }
}

/// Why a file cannot be read, and how to fix it.
pub(super) fn reason(error: &io::Error) -> (String, &'static str) {
    match error.kind() {
        io::ErrorKind::NotFound => (
            "does not exist".to_owned(),
            "write the path of an existing file",
        ),
        io::ErrorKind::PermissionDenied => (
            "cannot be read: permission denied".to_owned(),
            "make it readable for the user that runs prismesh",
        ),
        io::ErrorKind::FileTooLarge => (
            format!("is longer than {MAX_FILE_BYTES} bytes"),
            "write the path of the right file",
        ),
        io::ErrorKind::IsADirectory => ("is a directory".to_owned(), "write the path of a file"),
        _ => (
            format!("cannot be read: {error}"),
            "write the path of a file that can be read",
        ),
    }
}

/// Checks the files that a configuration names, and returns those that are missing or cannot be
/// read at the moment.
pub(super) async fn check(
    config: &Config,
    given: &Settings,
    store: &dyn Store,
) -> Result<Vec<MissingFile>, ConfigError> {
    let mut files = Files {
        given,
        store,
        missing: Vec::new(),
    };
    if let Some(gossip) = &config.gossip {
        files.check_keyring(&gossip.keyring).await?;
    }
    // A missing directory is created; a directory that cannot be examined causes an error at the
    // first write.
    if let Ok(access) = store.access(&config.state_dir).await {
        let checked = access::state_directory(&config.state_dir, &access, store.user());
        checked.map_err(|invalid| {
            given
                .error("state-dir", invalid.problem, invalid.fix)
                .in_file(&config.state_dir)
        })?;
    }
    if let Some(ca) = &config.ca {
        files.check_ca(ca).await?;
    }
    if let Some(token) = &config.probe_token_file {
        files.read("probe-token-file", token).await?;
    }
    Ok(files.missing)
}

struct Files<'a> {
    given: &'a Settings,
    store: &'a dyn Store,
    missing: Vec<MissingFile>,
}

impl Files<'_> {
    fn error(&self, setting: &'static str, path: &Path, problem: &str, fix: &str) -> ConfigError {
        self.given
            .error(setting, format!("{} {problem}", path.display()), fix)
            .in_file(path)
    }

    /// Records a file that may appear later; any other error is returned.
    fn note_missing(
        &mut self,
        setting: &'static str,
        path: &Path,
        error: &io::Error,
    ) -> Result<(), ConfigError> {
        let is_expected = error.kind() == io::ErrorKind::NotFound && is_roots_file(path);
        let (problem, fix) = reason(error);
        let error = self.error(setting, path, &problem, fix).unreadable(error);
        if !error.is_missing_file {
            return Err(error);
        }
        self.missing.push(MissingFile {
            setting,
            error,
            is_expected,
        });
        Ok(())
    }

    async fn read(&mut self, setting: &'static str, path: &Path) -> Result<(), ConfigError> {
        self.store
            .read(path, MAX_FILE_BYTES)
            .await
            .map(drop)
            .or_else(|error| self.note_missing(setting, path, &error))
    }

    /// Reports a missing file first, then wrong permissions, then an empty file.
    async fn check_keyring(&mut self, path: &Path) -> Result<(), ConfigError> {
        let read = async {
            io::Result::Ok((
                self.store.read(path, MAX_FILE_BYTES).await?,
                self.store.access(path).await?,
            ))
        };
        let (bytes, access) = match read.await {
            Ok(read) => read,
            Err(error) => return self.note_missing("keyring", path, &error),
        };
        let checked = access::secret(path, &access, self.store.user());
        checked.map_err(|invalid| {
            self.given
                .error("keyring", invalid.problem, invalid.fix)
                .in_file(path)
        })?;
        if bytes.trim_ascii().is_empty() {
            return Err(self.error(
                "keyring",
                path,
                "is empty",
                "copy the cluster's keyring, or make a key with `prismesh key generate`",
            ));
        }
        Ok(())
    }

    /// A CA that cannot be read is no error: the agent keeps looking for the file, and trusts only
    /// configured endpoints until then.
    async fn check_ca(&mut self, path: &Path) -> Result<(), ConfigError> {
        match read_ca(self.store, path).await {
            Ok(bytes) if !holds_a_certificate(&bytes) => Err(self.error(
                "ca",
                path,
                "holds no certificate in PEM",
                "it begins with -----BEGIN CERTIFICATE-----",
            )),
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
                self.note_missing("ca", path, &error)
            }
            _ => Ok(()),
        }
    }
}
