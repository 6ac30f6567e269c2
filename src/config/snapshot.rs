//! A view of the disk in which each file keeps the content that it had when it was first read.
//!
//! A configuration, its keyring and its CA are read one after another, and each may change
//! meanwhile. If all are loaded through one [`Snapshot`], the fingerprint that is made through it
//! ([`Config::fingerprint`](super::Config::fingerprint)) covers exactly the bytes that were loaded,
//! so the next check detects any later change.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::Mutex;
use zeroize::Zeroizing;

use super::files::MAX_FILE_BYTES;
use crate::world::{Access, BoxFuture, Store};

/// A store that reads each file once.
pub struct Snapshot {
    store: Arc<dyn Store>,
    /// [`None`] after [`Snapshot::release`].
    contents: Mutex<Option<Contents>>,
    /// Files that count as unreadable, each with the reason.
    hidden: Mutex<BTreeMap<PathBuf, String>>,
}

type Contents = BTreeMap<PathBuf, Result<Zeroizing<Vec<u8>>, Arc<io::Error>>>;

impl Snapshot {
    pub fn new(store: Arc<dyn Store>) -> Snapshot {
        Snapshot {
            store,
            contents: Mutex::new(Some(BTreeMap::new())),
            hidden: Mutex::default(),
        }
    }

    /// Makes a file unreadable with this reason. Returns false if the file was hidden already.
    pub(crate) async fn hide(&self, path: &Path, reason: String) -> bool {
        let mut hidden = self.hidden.lock().await;
        hidden.insert(path.to_owned(), reason).is_none()
    }

    pub(crate) async fn reveal_all(&self) {
        self.hidden.lock().await.clear();
    }

    async fn check_not_hidden(&self, path: &Path) -> io::Result<()> {
        match self.hidden.lock().await.get(path) {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => Ok(()),
        }
    }

    /// Drops the contents and reads the current files from now on. The probe token needs this: it
    /// keeps the store through which it was loaded, and reads its file again for each connection.
    pub async fn release(&self) {
        *self.contents.lock().await = None;
    }

    async fn read_once(&self, path: &Path, max: usize) -> io::Result<Vec<u8>> {
        self.check_not_hidden(path).await?;
        let mut contents = self.contents.lock().await;
        let Some(known) = contents.as_mut() else {
            drop(contents);
            return self.store.read(path, max).await;
        };
        if !known.contains_key(path) {
            let content = self.store.read(path, max.max(MAX_FILE_BYTES)).await;
            known.insert(
                path.to_owned(),
                content.map(Zeroizing::new).map_err(Arc::new),
            );
        }
        match known.get(path) {
            Some(Ok(content)) if content.len() <= max => Ok(content.to_vec()),
            Some(Err(error)) => Err(io::Error::new(error.kind(), error.clone())),
            _ => Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("more than {max} bytes"),
            )),
        }
    }
}

impl Store for Snapshot {
    fn read<'a>(&'a self, path: &'a Path, max: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        Box::pin(self.read_once(path, max))
    }

    fn write<'a>(&'a self, path: &'a Path, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        self.store.write(path, bytes)
    }

    fn access<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Access>> {
        Box::pin(async {
            self.check_not_hidden(path).await?;
            self.store.access(path).await
        })
    }

    fn user(&self) -> u32 {
        self.store.user()
    }
}
