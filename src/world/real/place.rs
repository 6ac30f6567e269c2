//! File access that is safe from symlink races, through an open directory and a file name.
//!
//! Another user could swap a path component for a symlink between two system calls. So a path is
//! resolved once, component by component, and later operations use descriptors. All calls block.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

/// Maximum number of symbolic links in one path, as in the kernel (`MAXSYMLINKS`).
const MAX_LINKS: usize = 40;
/// The kernel's limit for the value of an extended attribute (`XATTR_SIZE_MAX`).
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;
/// The extended attributes that say who may use a file.
const ACCESS_ATTRIBUTES: [&str; 4] = [
    "security.selinux",
    "security.SMACK64",
    "system.nfs4_acl",
    "system.posix_acl_access",
];

/// Who may use a new file.
#[derive(Clone, Copy)]
pub(crate) enum Readers<'a> {
    /// Mode 0600.
    Owner,
    /// The owner and the permissions of another file.
    As(&'a File),
    Given {
        mode: u32,
        group: u32,
    },
}

/// A resolved path: an open directory and a file name, which need not exist. The name was not a
/// symbolic link when it was resolved, and no method follows a link that appears later.
pub(crate) struct Place {
    directory: File,
    name: PathBuf,
}

impl Place {
    /// Resolves a path. Creates missing directories if `directory_mode` is given.
    ///
    /// # Errors
    /// Fails on I/O errors, and on a symlink unless both the link and its directory belong to root
    /// or to this process's user. Otherwise another user could point the path at any of root's
    /// files.
    pub(crate) fn of(path: &Path, directory_mode: Option<u32>) -> io::Result<Place> {
        let user = rustix::process::geteuid().as_raw();
        Place::follow(path, directory_mode, |owners| {
            match owners.iter().find(|owner| ![0, user].contains(owner)) {
                Some(owner) => Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    format!(
                        "user {owner} controls a link on this path; name the file without links"
                    ),
                )),
                None => Ok(()),
            }
        })
    }

    /// Resolves `path` one component at a time. For each symlink, calls `check_link` with the UIDs
    /// that own the link and its directory; an error stops the walk.
    fn follow(
        path: &Path,
        directory_mode: Option<u32>,
        mut check_link: impl FnMut([u32; 2]) -> io::Result<()>,
    ) -> io::Result<Place> {
        let steps = |path: &Path| path.iter().rev().map(PathBuf::from).collect::<Vec<_>>();
        let start = if path.is_absolute() { "/" } else { "." };
        let mut directory = File::from(fs::open(
            start,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        // `rest` is a stack of unresolved path components. An absolute symlink target pushes `/` on
        // top, which restarts the walk at the root.
        let (mut rest, mut links) = (steps(path), 0);
        while let Some(name) = rest.pop() {
            let place = Place { directory, name };
            // Try O_DIRECTORY first, because O_PATH alone does not trigger an automount.
            let look = || {
                place
                    .open(OFlags::PATH | OFlags::DIRECTORY)
                    .or_else(|_| place.open(OFlags::PATH))
            };
            let entry = match (look(), directory_mode) {
                (Err(Errno::NOENT), _) if rest.is_empty() => return Ok(place),
                (Err(Errno::NOENT), Some(mode)) => {
                    // Ignore a `mkdirat` error if the directory exists afterwards: another process
                    // may have created it concurrently.
                    let created = fs::mkdirat(&place.directory, &place.name, mode.into());
                    look().map_err(|error| created.err().unwrap_or(error))?
                }
                (entry, _) => entry?,
            };
            let found = entry.metadata()?;
            directory = if found.is_symlink() {
                links += 1;
                if links > MAX_LINKS {
                    return Err(Errno::LOOP.into());
                }
                check_link([found.uid(), place.directory.metadata()?.uid()])?;
                // Let the kernel follow procfs magic links such as /proc/PID/root, whose `readlink`
                // text does not lead to the real target.
                if !rest.is_empty() && fs::fstatfs(&entry)?.f_type == fs::PROC_SUPER_MAGIC {
                    let flags = OFlags::PATH | OFlags::CLOEXEC;
                    fs::openat(&place.directory, &place.name, flags, Mode::empty())?.into()
                } else {
                    let target = fs::readlinkat(&entry, "", Vec::new())?;
                    if target.as_bytes().starts_with(b"pipe:[") {
                        return Ok(place);
                    }
                    rest.extend(steps(OsStr::from_bytes(target.as_bytes()).as_ref()));
                    place.directory
                }
            } else if rest.is_empty() {
                return Ok(place);
            } else {
                entry
            };
        }
        Err(io::ErrorKind::NotFound.into())
    }

    /// Opens the file without following a symlink. A newly created file gets mode 0600.
    pub(crate) fn open(&self, flags: OFlags) -> Result<File, Errno> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        fs::openat(&self.directory, &self.name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
    }

    /// Opens and reads a regular file.
    pub(crate) fn read(&self, max_bytes: usize) -> io::Result<(File, Vec<u8>)> {
        self.check_is_regular()?;
        // Without O_NONBLOCK, `open` would block if a FIFO had replaced the file since the check.
        let file = self.open(OFlags::NONBLOCK)?;
        let bytes = read(&file, max_bytes)?;
        Ok((file, bytes))
    }

    /// Rejects special files such as `/dev/null`, so that root never opens or replaces them.
    fn check_is_regular(&self) -> io::Result<()> {
        match self.open(OFlags::PATH) {
            Ok(found) if !found.metadata()?.is_file() => Err(not_regular()),
            _ => Ok(()),
        }
    }

    /// Creates a new file. It is locked until the result is dropped.
    pub(crate) fn create(&self, bytes: &[u8], readers: Readers<'_>) -> io::Result<File> {
        let mut file = self.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        // Some file systems have no locks. Temporary files are then never taken for abandoned.
        let _ = file.try_lock();
        // Set the permissions before writing, so that the content is never exposed to other users.
        let permitted = match readers {
            Readers::Owner => Ok(()),
            Readers::As(template) => copy_access(&file, template),
            Readers::Given { mode, group } => fchown(&file, None, Some(group))
                .and_then(|()| file.set_permissions(Permissions::from_mode(mode))),
        };
        let written = permitted
            .and_then(|()| file.write_all(bytes))
            .and_then(|()| file.sync_all());
        written.inspect_err(|_| drop(self.remove()))?;
        Ok(file)
    }

    /// As [`Place::create`], but replaces an existing file atomically. After an error the old
    /// content remains.
    pub(crate) fn write(&self, bytes: &[u8], readers: Readers<'_>) -> io::Result<File> {
        self.check_is_regular()?;
        // Litter is no reason to fail.
        let _ = self.remove_abandoned();
        let directory = &self.directory;
        let temporary = self.temporary(rand::random())?;
        let file = temporary.create(bytes, readers)?;
        fs::renameat(directory, &temporary.name, directory, &self.name)
            .inspect_err(|_| drop(temporary.remove()))?;
        // Sync the directory so that the rename survives a power failure. Only log an error,
        // because the new file is already in place.
        if let Err(error) =
            fs::openat(directory, ".", OFlags::CLOEXEC, Mode::empty()).and_then(fs::fsync)
        {
            tracing::debug!(%error, "cannot flush a directory");
        }
        Ok(file)
    }

    fn temporary(&self, number: u64) -> io::Result<Place> {
        Ok(Place {
            directory: self.directory.try_clone()?,
            name: format!(".{}.{number:016x}.tmp", self.name.display()).into(),
        })
    }

    /// Removes the temporary files of writers that were killed. A living writer has its file locked.
    fn remove_abandoned(&self) -> io::Result<()> {
        let listing = fs::openat(&self.directory, ".", OFlags::CLOEXEC, Mode::empty())?;
        let prefix = format!(".{}.", self.name.display());
        for entry in fs::Dir::new(listing)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let number = name
                .strip_prefix(&prefix)
                .and_then(|rest| rest.strip_suffix(".tmp"));
            if let Some(Ok(number)) = number.map(|hex| u64::from_str_radix(hex, 16)) {
                let temporary = self.temporary(number)?;
                let file = temporary.open(OFlags::NONBLOCK);
                if file.is_ok_and(|file| file.try_lock().is_ok()) {
                    temporary.remove()?;
                }
            }
        }
        Ok(())
    }

    /// Replaces the file that [`Place::read`] returned, keeping its owner and permissions. Fails if
    /// another program has changed the content since that read.
    pub(crate) fn replace(&self, (old, content): (&File, &[u8]), bytes: &[u8]) -> io::Result<File> {
        if !self
            .read(content.len())
            .is_ok_and(|(_, now)| now == content)
        {
            return Err(io::Error::other(
                "another program has just changed it; try again",
            ));
        }
        self.write(bytes, Readers::As(old))
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        Ok(fs::unlinkat(&self.directory, &self.name, AtFlags::empty())?)
    }
}

/// The owners of all symbolic links on the path to a file. The file itself need not exist.
pub(super) fn link_owners(path: &Path) -> io::Result<BTreeSet<u32>> {
    let mut owners = BTreeSet::new();
    let followed = Place::follow(path, None, |[owner, _]| {
        owners.insert(owner);
        Ok(())
    });
    match followed {
        // Ignore `NotFound`: the rest of the path does not exist, so it contains no more symlinks.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(owners),
    }
}

pub(super) fn read(file: &File, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let beyond = u64::try_from(max_bytes)
        .unwrap_or(u64::MAX)
        .saturating_add(1);
    file.take(beyond).read_to_end(&mut bytes)?;
    if bytes.len() > max_bytes {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("more than {max_bytes} bytes"),
        ));
    }
    Ok(bytes)
}

pub(super) fn not_regular() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")
}

/// Copies owner, group, ACL, security label and mode. Removes an ACL that the new file has inherited
/// from its directory.
fn copy_access(file: &File, template: &File) -> io::Result<()> {
    let failed = |what: &str, error: io::Error| {
        io::Error::new(error.kind(), format!("cannot keep its {what}: {error}"))
    };
    let old = template.metadata()?;
    fchown(file, Some(old.uid()), Some(old.gid()))
        .map_err(|error| failed("owner and group", error))?;
    for name in ACCESS_ATTRIBUTES {
        let value = |file| {
            let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
            match fs::fgetxattr(file, name, &mut value[..]) {
                Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
                length => length.map(|length| Some(value[..length].to_vec())),
            }
        };
        match value(template)? {
            wanted if wanted == value(file)? => Ok(()),
            Some(wanted) => fs::fsetxattr(file, name, &wanted, XattrFlags::empty()),
            None => fs::fremovexattr(file, name),
        }
        .map_err(|error| failed(name, error.into()))?;
    }
    file.set_permissions(old.permissions())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_replaced_file_keeps_its_access_and_inherits_no_acl() {
        if lab::needs::Need::Root.is_missing() {
            return;
        }
        const ACL: &str = "system.posix_acl_access";
        const LABEL: &str = "security.selinux";
        // Encodes the ACL `u::rw,u:USER:r,g::-,m::r,o::-` in the kernel's xattr format.
        let acl = |user: u32| -> Vec<u8> {
            let entries = [
                (1, 6, !0),
                (2, 4, user),
                (4, 0, !0),
                (16, 4, !0),
                (32, 0, !0),
            ];
            let words = entries.map(|(tag, access, id)| [tag | access << 16, id]);
            let words = [2].into_iter().chain(words.concat());
            words.flat_map(u32::to_le_bytes).collect()
        };
        let set = |path: &Path, name: &str, value: &[u8]| {
            rustix::fs::setxattr(path, name, value, XattrFlags::empty()).unwrap();
        };
        let access = |path: &Path| {
            let attributes = [ACL, LABEL].map(|name| {
                let mut value = [0; 256];
                let length = rustix::fs::getxattr(path, name, &mut value).ok()?;
                Some(value[..length].to_vec())
            });
            let metadata = fs::metadata(path).unwrap();
            (metadata.uid(), metadata.gid(), metadata.mode(), attributes)
        };
        let directory = tempfile::tempdir().unwrap();
        let [with, without] = ["with", "without"].map(|name| directory.path().join(name));
        for path in [&with, &without] {
            fs::write(path, "old").unwrap();
        }
        std::os::unix::fs::chown(&with, Some(64_991), Some(64_992)).unwrap();
        set(&with, ACL, &acl(64_993));
        set(&with, LABEL, b"system_u:object_r:etc_t:s0\0");
        set(directory.path(), "system.posix_acl_default", &acl(64_994));

        for path in [&with, &without] {
            let (before, place) = (access(path), Place::of(path, None).unwrap());
            let (file, old) = place.read(3).unwrap();
            place.replace((&file, &old), b"new").unwrap();
            assert_eq!(fs::read(path).unwrap(), b"new");
            assert_eq!(access(path), before);
        }
    }

    #[test]
    fn nested_and_chained_links_are_followed_and_loops_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        let user = rustix::process::geteuid().as_raw();
        fs::create_dir_all(at("real/deep")).unwrap();
        fs::write(at("real/deep/file"), "x").unwrap();
        symlink("real", at("relative")).unwrap();
        symlink(at("relative/deep"), at("absolute")).unwrap();
        symlink("../real/deep/file", at("real/up")).unwrap();
        symlink("loop", at("loop")).unwrap();
        let plain = link_owners(&at("real/deep/file")).unwrap();
        for path in [
            "relative/deep/file",
            "absolute/file",
            "real/up",
            "real/deep/../up",
            "absolute/missing",
        ] {
            let with_ours: BTreeSet<u32> = plain.iter().copied().chain([user]).collect();
            assert_eq!(link_owners(&at(path)).unwrap(), with_ours, "{path}");
        }
        let error = link_owners(&at("loop")).unwrap_err();
        assert_eq!(Errno::from_io_error(&error), Some(Errno::LOOP));
        assert_eq!(link_owners(&at("missing/file")).unwrap(), plain);
        assert_eq!(link_owners(&at("real/missing")).unwrap(), plain);
    }
}
