//! IPC between root processes and the agent: JSON lines over a Unix socket. The socket is in the
//! agent's state directory, so that no other user can bind its path first.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use futures_util::StreamExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LinesCodec};

use super::store::run_blocking;
use crate::world::ANSWER_TIMEOUT;

/// One end of a JSON-lines connection between a root process and the agent. Drop it after any
/// error.
pub(crate) struct Link(FramedRead<UnixStream, LinesCodec>);

impl Link {
    pub(crate) fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("socket")
    }

    /// Listens on the Unix socket, replacing that of an earlier agent. Works on a full disk.
    pub(crate) async fn listen(state_dir: &Path) -> io::Result<UnixListener> {
        const GROUP_MAY_SEARCH: u32 = 0o010;
        let (directory, path) = (state_dir.to_owned(), Link::path(state_dir));
        run_blocking(&path.clone(), move || {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&directory)?;
            // Let the root service connect, although it lacks `CAP_DAC_OVERRIDE`. The socket is
            // world-writable, so only the directory restricts access. The root service can enter
            // the directory with `CAP_DAC_READ_SEARCH` or, in the Helm chart, through the agent's
            // group.
            let mode = directory.metadata()?.mode() | GROUP_MAY_SEARCH;
            let _ = fs::set_permissions(&directory, Permissions::from_mode(mode));
            // Under its final name, the socket must never refuse the root service.
            let unfinished = directory.join(".new");
            let _ = fs::remove_file(&unfinished);
            let listener = UnixListener::bind(&unfinished)?;
            fs::set_permissions(&unfinished, Permissions::from_mode(0o666))?;
            fs::rename(&unfinished, &path)?;
            Ok(listener)
        })
        .await
    }

    /// Fails unless the peer's UID is in `users`. `max_bytes` limits the size of received messages.
    pub(crate) fn new(stream: UnixStream, users: &[u32], max_bytes: usize) -> io::Result<Link> {
        let peer = stream.peer_cred()?.uid();
        if !users.contains(&peer) {
            return Err(io::Error::other(format!(
                "the socket belongs to user {peer}"
            )));
        }
        let lines = LinesCodec::new_with_max_length(max_bytes);
        Ok(Link(FramedRead::new(stream, lines)))
    }

    /// Connects to the agent, and checks that the peer's UID is `user`. Otherwise a compromised
    /// agent could use a symlink to make root connect to another service's socket.
    pub(crate) async fn connect(state_dir: &Path, user: u32, max_bytes: usize) -> io::Result<Link> {
        Link::new(
            UnixStream::connect(Link::path(state_dir)).await?,
            &[user],
            max_bytes,
        )
    }

    pub(crate) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        timeout(ANSWER_TIMEOUT, self.0.get_mut().write_all(&line)).await?
    }

    /// Waits for the next message, without a timeout. Cancel-safe.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let line = self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(serde_json::from_str(&line.map_err(io::Error::other)?)?)
    }
}
