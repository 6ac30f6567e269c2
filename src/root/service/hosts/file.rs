//! Edits `/etc/hosts` in place.
//!
//! Renaming a temporary file would fail on a bind mount, replace a symlink, and need a writable
//! `/etc`. An in-place edit never writes the bytes before our entry, so the file is never empty,
//! even after a crash or on a full disk. There is no standard lock for this file, so each edit
//! reads it again, and a removal starts over if the file has changed meanwhile.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use anyhow::{Context as _, Result, bail};
use rustix::fs::{Access, access};
use tracing::info;

use super::entry::{Edit, next_edit};
use crate::log;
use crate::names::MAX_HOSTS_BYTES;
use crate::protection::verdict::Finding;
use crate::world::real::read_file;

const PATH: &str = "/etc/hosts";
/// The maximum number of edits for one update of `/etc/hosts`. Replacing an entry takes two edits;
/// the rest are retries after another program has changed the file concurrently.
const MAX_EDITS: usize = 8;

/// The file's inode, length and ctime (seconds, nanoseconds), used to detect changes.
type FileStamp = (u64, u64, i64, i64);

pub(super) struct HostsFile {
    was_writable: bool,
}

impl HostsFile {
    pub(super) fn new() -> HostsFile {
        HostsFile {
            was_writable: is_writable(),
        }
    }

    /// Replaces prismesh's lines in `/etc/hosts` by `entry`, which may be empty. Writes nothing if
    /// they already match.
    ///
    /// Exits the process if another program, such as `sed -i`, has replaced the file. The root
    /// service's bind mount then points to the deleted file, and only a restart mounts the new one.
    pub(super) fn set_entry(&self, entry: &str) -> Result<()> {
        for _ in 0..MAX_EDITS {
            let version = version();
            let text = read()?;
            let edit = next_edit(&text, entry);
            // When a program such as `sed -i` replaces the file, the root service's writable bind
            // mount still points to the old file. Restart to mount the new file. Do so even if
            // prismesh's entry is correct now, because the service needs write access to remove the
            // entry later.
            if (edit.is_some() || !entry.is_empty())
                && version.is_some()
                && self.was_writable
                && !is_writable()
            {
                info!("restarting to mount /etc/hosts again, which has been replaced");
                log::writer::start().finish();
                std::process::exit(0);
            }
            let written = match edit {
                None => return Ok(()),
                Some(Edit::Append(lines)) => append(lines.as_bytes()),
                Some(Edit::Shrink(rest)) => shrink(&text, &rest, version),
            };
            if let Err(error) = written {
                bail!(Finding::degraded(
                    format!("cannot update the load balancer's name in {PATH}: {error}"),
                    "make the file writable and restart the root service, or edit the file by hand",
                ));
            }
        }
        bail!("another program keeps changing {PATH}")
    }
}

/// Reads `/etc/hosts`, and treats a missing file as empty.
pub(super) fn read() -> Result<Vec<u8>> {
    match read_file(PATH.as_ref(), MAX_HOSTS_BYTES) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => read.with_context(|| format!("cannot read {PATH}")),
    }
}

/// The inode, size and ctime of `/etc/hosts`, which show whether the file has changed; [`None`] if
/// it is missing.
pub(super) fn version() -> Option<FileStamp> {
    let file = fs::metadata(PATH).ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

/// Whether writes reach the node's hosts file. A link count of 0 means that the file was replaced,
/// and this process still has the deleted one mounted.
fn is_writable() -> bool {
    access(PATH, Access::WRITE_OK).is_ok() && fs::metadata(PATH).is_ok_and(|file| file.nlink() > 0)
}

fn append(lines: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().append(true).open(PATH)?;
    let written = file.write(lines)?;
    if written < lines.len() {
        // Undo a partial write: a line without prismesh's marker would never be removed.
        let end = file.stream_position()?;
        file.set_len(end - written as u64)?;
        return Err(ErrorKind::StorageFull.into());
    }
    file.sync_data()
}

/// Rewrites `/etc/hosts` in place, from the content `old` to the shorter content `new`. Does
/// nothing if the file has changed since `old` was read; `read` is the file's `FileStamp` at that
/// time.
fn shrink(old: &[u8], new: &[u8], read: Option<FileStamp>) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(PATH)?;
    let same = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    if version() != read {
        return Ok(());
    }
    if same < new.len() {
        // Overwrite prismesh's entry with the lines after it. Pad the rest with spaces, so that the
        // file is valid even before it is truncated.
        let mut tail = new[same..].to_vec();
        tail.resize(old.len() - same - 1, b' ');
        tail.push(b'\n');
        file.write_all_at(&tail, same as u64)?;
    }
    if file.metadata()?.len() == old.len() as u64 {
        file.set_len(new.len() as u64)?;
    }
    file.sync_data()
}
