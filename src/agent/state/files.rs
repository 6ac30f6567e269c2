//! The files of the state directory. They are unsigned, so reads check their owner and mode.

use std::io;
use std::path::Path;

use crate::config::{MAX_FILE_BYTES, access};
use crate::world::{Store, real};

/// The file that caches DNS results for the configured host names, as JSON.
pub(crate) const NAMES: &str = "names";
/// The file that caches the apiserver and peer addresses learnt from gossip.
pub(crate) const LEARNT: &str = "learnt.json";
/// The file with a control-plane node's journal.
pub(crate) const EVENTS: &str = "events.json";
/// The file with the newest order to pause.
pub(crate) const PAUSE: &str = "pause.json";

/// Reads a file in the state directory. Fails if another user could have written it.
pub(crate) async fn read(path: &Path) -> io::Result<Vec<u8>> {
    let (found, content) = real::Files.read_with_access(path, MAX_FILE_BYTES).await?;
    access::state_file(path, &found, real::Files.user())
        .map_err(|invalid| io::Error::other(invalid.problem))?;
    Ok(content)
}

/// Writes a file in the state directory, unless [`read`] already returns this content.
pub(crate) async fn write(store: &dyn Store, path: &Path, bytes: &[u8]) {
    if !read(path).await.is_ok_and(|old| old == bytes) {
        // Ignore errors: `store` logs and retries failed writes.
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

    /// Symlinks are rejected, because checking a link's owner and opening its target would race.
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
