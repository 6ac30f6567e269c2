//! Files on disk, replaced atomically.
//!
//! A write goes to a temporary file in the same directory, which is flushed to the disk and then
//! renamed. Readers therefore see either the old or the new content, even after a power failure. If
//! the disk is full, the old content remains.
//!
//! Symlinks are followed, not replaced. A write refuses symlinks that another user controls; see
//! [`Place`].

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::on_own_thread;
use super::place::{Place, Readers, link_owners, not_regular, read};
use crate::support::mutex::Mutex;
use crate::world::{Access, BoxFuture, Store};

/// Permission bits, including set-id and sticky bits.
const MODE: u32 = 0o7777;

/// The files of this machine.
#[derive(Clone, Copy, Debug, Default)]
pub struct Files;

impl Store for Files {
    fn read<'a>(&'a self, path: &'a Path, max_bytes: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        let file = path.to_owned();
        Box::pin(run_blocking(path, move || read_file(&file, max_bytes)))
    }

    fn write<'a>(&'a self, path: &'a Path, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        let file = path.to_owned();
        let bytes = bytes.to_owned();
        Box::pin(run_blocking(path, move || {
            Place::of(&file, Some(0o700))?
                .write(&bytes, Readers::Owner)
                .map(drop)
        }))
    }

    fn access<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Access>> {
        let file = path.to_owned();
        Box::pin(run_blocking(path, move || {
            access(&file, &fs::metadata(&file)?)
        }))
    }

    fn user(&self) -> u32 {
        rustix::process::geteuid().as_raw()
    }
}

impl Files {
    /// Reads a file that is not a symbolic link. The returned owner and mode belong to the file
    /// that was read, even if another user replaces the file meanwhile.
    pub(crate) async fn read_with_access(
        &self,
        path: &Path,
        max_bytes: usize,
    ) -> io::Result<(Access, Vec<u8>)> {
        let name = path.to_owned();
        run_blocking(path, move || {
            let file = open_regular(&name, libc::O_NOFOLLOW)?;
            Ok((access(&name, &file.metadata()?)?, read(&file, max_bytes)?))
        })
        .await
    }
}

/// A file operation fails with [`io::ErrorKind::TimedOut`] after this time, although its thread may
/// stay blocked.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent calls for one path, so that a file system that hangs blocks few
/// threads.
const MAX_CALLS_PER_PATH: usize = 4;

/// Runs a file operation on a thread of its own, because a slow disk must not block a thread that
/// forwards traffic.
pub(super) async fn run_blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let called = async {
        let permit = permits(path)
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let outcome = on_own_thread(move || {
            let done = work();
            drop(permit);
            done
        });
        outcome.await?
    };
    let timed_out = || {
        format!(
            "the file system has not answered within {} s",
            CALL_TIMEOUT.as_secs()
        )
    };
    timeout(CALL_TIMEOUT, called)
        .await
        .unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, timed_out())))
}

/// The semaphore that enforces [`MAX_CALLS_PER_PATH`]. Also drops the semaphores that no call uses.
fn permits(path: &Path) -> Arc<Semaphore> {
    static PATHS: Mutex<BTreeMap<PathBuf, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());
    let mut paths = PATHS.lock();
    paths.retain(|_, permits| Arc::strong_count(permits) > 1);
    Arc::clone(
        paths
            .entry(path.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_CALLS_PER_PATH))),
    )
}

/// Reads a regular file of at most `max_bytes`, and follows any link. Blocks.
pub fn read_file(path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
    read(&open_regular(path, 0)?, max_bytes)
}

/// Unlike [`Path::exists`], does not take a failure for an absent file. Blocks.
pub(crate) fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    let path = path.as_ref();
    path.try_exists().or_else(|error| match error.kind() {
        io::ErrorKind::NotADirectory => Ok(false),
        kind => Err(io::Error::new(
            kind,
            format!("cannot examine {}: {error}", path.display()),
        )),
    })
}

/// Opens a regular file for reading, with these further flags of `open(2)`. Blocks.
pub(crate) fn open_regular(path: &Path, flags: i32) -> io::Result<File> {
    // Without O_NONBLOCK, opening a FIFO would wait for a writer.
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK | flags)
        .open(path)?;
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(not_regular())
    }
}

fn access(path: &Path, meta: &fs::Metadata) -> io::Result<Access> {
    Ok(Access {
        owner: meta.uid(),
        mode: meta.mode() & MODE,
        link_owners: link_owners(path)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn names_in(directory: &Path) -> Vec<String> {
        fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect()
    }

    #[tokio::test]
    async fn written_files_can_be_read_and_only_by_their_owner() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("deep/er/file");
        Files.write(&path, b"first").await.unwrap();
        Files.write(&path, b"second").await.unwrap();
        assert_eq!(Files.read(&path, 6).await.unwrap(), b"second");
        assert_eq!(Files.access(&path).await.unwrap().mode, 0o600);
        assert_eq!(
            Files.access(path.parent().unwrap()).await.unwrap().mode,
            0o700
        );
        assert_eq!(names_in(path.parent().unwrap()), ["file"], "no litter");
    }

    #[tokio::test]
    async fn a_write_removes_what_killed_writers_have_left_and_nothing_else() {
        let directory = tempfile::tempdir().unwrap();
        let [abandoned, in_use, foreign] = [
            ".file.0123456789abcdef.tmp",
            ".file.fedcba9876543210.tmp",
            ".file.mine.tmp",
        ];
        let create = |name| File::create(directory.path().join(name)).unwrap();
        let [_, writer, _] = [abandoned, in_use, foreign].map(create);
        writer.lock().unwrap();
        Files
            .write(&directory.path().join("file"), b"new")
            .await
            .unwrap();
        let mut names = names_in(directory.path());
        names.sort();
        assert_eq!(names, [in_use, foreign, "file"]);
    }

    #[tokio::test]
    async fn reading_a_file_that_is_too_large_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        Files.write(&path, b"1234567").await.unwrap();
        assert_eq!(
            Files.read(&path, 6).await.unwrap_err().kind(),
            io::ErrorKind::FileTooLarge
        );
        assert_eq!(
            Files
                .read(Path::new("/dev/zero"), 6)
                .await
                .unwrap_err()
                .kind(),
            io::ErrorKind::InvalidInput
        );
    }

    #[tokio::test]
    async fn a_fifo_is_neither_read_nor_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("fifo");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &path,
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::RUSR,
            0,
        )
        .unwrap();
        assert_eq!(
            Files.read(&path, 6).await.unwrap_err().kind(),
            io::ErrorKind::InvalidInput
        );
        assert_eq!(
            Files.write(&path, b"new").await.unwrap_err().kind(),
            io::ErrorKind::InvalidInput
        );
        assert!(!fs::metadata(&path).unwrap().is_file());
    }

    #[tokio::test]
    async fn a_failed_write_keeps_the_old_content_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("taken");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("inside"), b"old").unwrap();
        Files.write(&path, b"new").await.unwrap_err();
        assert_eq!(fs::read(path.join("inside")).unwrap(), b"old");
        assert_eq!(names_in(directory.path()), ["taken"]);
    }

    #[tokio::test]
    async fn a_link_remains_a_link_and_reports_the_mode_of_its_target() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("target");
        let link = directory.path().join("link");
        fs::write(&target, b"old").unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o644)).unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        assert_eq!(Files.access(&link).await.unwrap().mode, 0o644);
        Files.write(&link, b"new").await.unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(Files.access(&link).await.unwrap().mode, 0o600);
    }
}
