//! The last good configuration, with which an agent starts if its configuration is rejected.
//!
//! A running agent rejects a wrong file and keeps serving, so the mistake may stay unnoticed until
//! a reboot months later. Only a first start is therefore strict. Each configuration file that was
//! accepted is copied to the state directory, and a later start falls back on that copy.
//!
//! The keyring and the credentials of probes are never copied. If such a file is wrong, the start
//! treats the file as missing, and the agent serves without it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Agent;
use super::secrets::{LoadError, Secrets};
use crate::config::{
    Config, ConfigError, Host, Loaded, MAX_FILE_BYTES, Snapshot, Sources, Start, access,
};
use crate::probe::{PreviousCa, TrustError};
use crate::world::{Store, real};

/// The copy's name in the state directory. An agent without a configuration file writes only the
/// header, which shows that the agent has run before.
const FILE: &str = "last-good-config";
/// The addresses of the configured names, as JSON.
const NAMES_FILE: &str = "names";
/// Leaves room for the header, and for the longer encoding of a CA.
const MAX_COPY: usize = 2 * MAX_FILE_BYTES;

/// Loads the configuration for a start. After a fallback, `files` holds substitutes for the wrong
/// files, and `sources` names the file of the last good configuration.
///
/// # Errors
/// The configuration is wrong, and no last good configuration works.
pub(crate) async fn load(
    sources: &mut Sources,
    files: &Arc<Snapshot>,
) -> Result<Loaded, ConfigError> {
    // Side by side, so that a state directory that hangs delays the start only once.
    let (loaded, copies) = tokio::join!(Config::load(sources, &**files), find(sources, files));
    let Some((_, file, text)) = copies.first().cloned() else {
        return loaded;
    };
    let rejected = match check(loaded.clone(), files).await {
        Ok(loaded) => {
            // A copy in a former state directory would return as soon as the file is unreadable.
            for (path, ..) in copies {
                if path != loaded.config.state_dir.join(FILE) {
                    write(&real::Files, &path, b"").await;
                }
            }
            let start = Start::Again;
            return Ok(Loaded { start, ..loaded });
        }
        Err(error) => error.to_string(),
    };
    if let Some(file) = &file {
        files.substitute(file, Ok(text)).await;
    }
    let before = Sources {
        file,
        ..sources.clone()
    };
    let Some(recovered) = load_without_wrong_files(&before, files).await else {
        files.remove_substitutes().await;
        return loaded;
    };
    *sources = before;
    let start = Start::WithLastGood(rejected);
    Ok(Loaded { start, ..recovered })
}

/// Fails if the agent would reject the configuration or one of its secrets.
async fn check(
    loaded: Result<Loaded, ConfigError>,
    files: &Arc<Snapshot>,
) -> Result<Loaded, LoadError> {
    let (loaded, wall) = (loaded?, Arc::new(real::SystemClock));
    Secrets::load(&loaded, files.clone(), wall, PreviousCa::Never).await?;
    Ok(loaded)
}

/// Makes one wrong file after the other unreadable in `files`, until the configuration is accepted.
async fn load_without_wrong_files(sources: &Sources, files: &Arc<Snapshot>) -> Option<Loaded> {
    let (settings, _) = sources.merge(&**files).await.ok()?;
    loop {
        let error = match check(Config::load(sources, &**files).await, files).await {
            Ok(loaded) => return Some(loaded),
            Err(error) => error,
        };
        let path = match &error {
            LoadError::Config(error) => Path::new(settings.text(error.setting?)?),
            LoadError::Trust(
                TrustError::Unreadable { path, .. } | TrustError::Malformed { path, .. },
            ) => path,
            LoadError::Trust(_) => return None,
        };
        // A second error about the same value is not caused by a file, but by a wrong flag.
        if !files.substitute(path, Err(error.to_string())).await {
            return None;
        }
    }
}

/// The copies of the configuration file, the likeliest first: the path of the copy, the path of the
/// file, and its last good content.
async fn find(sources: &Sources, files: &Snapshot) -> Vec<(PathBuf, Option<PathBuf>, Vec<u8>)> {
    // The sources do not name the default file while that file is missing.
    let default = sources.file.clone().or(Some(Sources::DEFAULT_FILE.into()));
    let mut copies = Vec::new();
    for directory in sources.state_dirs(files).await {
        let path = directory.join(FILE);
        let copy = read(&path).await.unwrap_or_default();
        for file in [&sources.file, &default] {
            if let Some(text) = copy.strip_prefix(header(file.as_deref()).as_bytes()) {
                copies.push((path.clone(), file.clone(), text.to_vec()));
            }
        }
    }
    copies
}

/// The content for [`remember`]: the file from which `config` was loaded through `files`.
pub(super) async fn copy_of(config: &Config, files: &Snapshot) -> Vec<u8> {
    let mut copy = header(config.file.as_deref()).into_bytes();
    if let Some(file) = &config.file {
        copy.extend(files.read(file, MAX_FILE_BYTES).await.unwrap_or_default());
    }
    copy
}

fn header(file: Option<&Path>) -> String {
    let file = file.unwrap_or(Path::new("no file"));
    format!("# A copy of {}\n", file.display())
}

pub(super) async fn remember(store: &dyn Store, config: &Config, copy: &[u8]) {
    write(store, &config.state_dir.join(FILE), copy).await;
}

/// Lets the agent use the last known addresses of its names until DNS answers, and keeps them for
/// the next start. Completes only when the agent has ended.
pub(super) async fn follow_names(agent: &Agent) {
    let (store, path) = (
        &*agent.backend.store,
        agent.config().state_dir.join(NAMES_FILE),
    );
    let json = read(&path).await.unwrap_or_default();
    let earlier = &agent.names.earlier;
    let earlier = earlier.get_or_init(|| serde_json::from_slice(&json).unwrap_or_default());
    // Makes the task of the names publish again.
    agent.resolved_hosts.send_modify(|_| ());
    let mut resolved = agent.names.resolved.clone();
    loop {
        let mut names = BTreeMap::new();
        for host in agent.resolved_hosts.borrow().iter() {
            let name = host.to_string();
            if let Host::Name(_) = host.host
                && let Some(addrs) = resolved.borrow().get(host).or(earlier.get(&name))
            {
                names.insert(name, addrs.clone());
            }
        }
        if !names.is_empty() {
            write(
                store,
                &path,
                &serde_json::to_vec(&names).unwrap_or_default(),
            )
            .await;
        }
        if resolved.changed().await.is_err() {
            return;
        }
    }
}

/// Reads a file of the state directory that is not sealed. Fails if another user could have chosen
/// its content.
pub(super) async fn read(path: &Path) -> io::Result<Vec<u8>> {
    let (found, content) = real::Files.read_with_access(path, MAX_COPY).await?;
    access::state_directory(path, &found, real::Files.user())
        .map_err(|invalid| io::Error::other(invalid.problem))?;
    Ok(content)
}

/// Writes a file for [`read`], unless the file has this content already.
pub(super) async fn write(store: &dyn Store, path: &Path, bytes: &[u8]) {
    if !read(path).await.is_ok_and(|old| old == bytes) {
        // The agent's store reports and repeats a failed write.
        let _ = store.write(path, bytes).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use rustix::fs::{CWD, RenameFlags, renameat_with};

    use super::*;

    #[tokio::test]
    async fn a_file_that_is_swapped_in_during_a_read_is_never_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let [path, open] = ["file", "open"].map(|name| directory.path().join(name));
        for (file, mode) in [(&path, 0o600), (&open, 0o666)] {
            fs::write(file, format!("{mode:o}")).unwrap();
            fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap();
        }
        let mut reads = std::pin::pin!(async {
            for _ in 0..500 {
                if let Ok(content) = read(&path).await {
                    assert_eq!(content, b"600");
                }
            }
        });
        loop {
            tokio::select! {
                () = &mut reads => break,
                () = tokio::task::yield_now() => {
                    renameat_with(CWD, &path, CWD, &open, RenameFlags::EXCHANGE).unwrap();
                }
            }
        }
    }

    /// The owner of a link cannot be checked together with the opening of its target.
    #[tokio::test]
    async fn a_link_in_the_state_directory_is_not_read() {
        let directory = tempfile::tempdir().unwrap();
        let [target, link] = ["target", "link"].map(|name| directory.path().join(name));
        write(&real::Files, &target, b"content").await;
        symlink(&target, &link).unwrap();
        read(&target).await.unwrap();
        read(&link).await.unwrap_err();
    }
}
