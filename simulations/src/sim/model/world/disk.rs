//! Modelled files of a machine.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A machine's files, which survive processes and reboots. A clone refers to the same disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk(Arc<Mutex<Files>>);

#[derive(Clone, Debug, Default)]
struct Files {
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl Files {
    fn is_directory(&self, path: &Path) -> bool {
        let below = self
            .files
            .range::<Path, _>((Bound::Excluded(path), Bound::Unbounded))
            .next();
        below.is_some_and(|(file, _)| file.starts_with(path))
    }
}

impl Disk {
    fn files(&self) -> MutexGuard<'_, Files> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn read(&self, path: &Path, max: usize) -> io::Result<Vec<u8>> {
        let files = self.files();
        match files.files.get(path) {
            None if files.is_directory(path) => Err(io::ErrorKind::InvalidInput.into()),
            None => Err(io::ErrorKind::NotFound.into()),
            Some(bytes) if bytes.len() > max => Err(io::ErrorKind::FileTooLarge.into()),
            Some(bytes) => Ok(bytes.clone()),
        }
    }

    pub(crate) fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut files = self.files();
        if files.is_directory(path) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        if path
            .ancestors()
            .skip(1)
            .any(|above| files.files.contains_key(above))
        {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        files.files.insert(path.to_owned(), bytes.to_vec());
        Ok(())
    }

    /// A copy of the current content.
    pub(crate) fn snapshot(&self) -> Disk {
        Disk(Arc::new(Mutex::new(self.files().clone())))
    }

    /// Replaces the content, as when a machine is restored or cloned.
    pub(crate) fn restore(&self, from: &Disk) {
        let files = from.files().clone();
        *self.files() = files;
    }

    pub(crate) fn wipe(&self, under: &Path) {
        self.files()
            .files
            .retain(|path, _| !path.starts_with(under));
    }
}
