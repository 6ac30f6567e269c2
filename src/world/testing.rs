//! Test doubles for the I/O traits in [`World`](super::World).

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    BoxFuture, Datagram, DatagramSocket, Listener, Lookup, Net, PingHandshake, Prober, Resolver,
    Store, Stream, WallClock,
};
use crate::engine::event::{ProbeRequest, ProbeResult};

/// A stub for an I/O trait that the test does not use. Its methods fail or never complete.
pub(crate) struct Unused;

fn refused<'a, T: Send + 'a>() -> BoxFuture<'a, io::Result<T>> {
    Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
}

impl Datagram for Unused {
    fn bind(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        refused()
    }

    fn source_address_for(&self, _: SocketAddr) -> io::Result<IpAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Net for Unused {
    fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        refused()
    }

    fn connect(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        refused()
    }
}

impl Prober for Unused {
    fn open_for_pings(&self, _: Box<dyn Stream>, _: ProbeRequest) -> BoxFuture<'_, PingHandshake> {
        Box::pin(std::future::pending())
    }

    fn probe(&self, _: ProbeRequest) -> BoxFuture<'_, ProbeResult> {
        Box::pin(std::future::pending())
    }
}

impl Resolver for Unused {
    fn lookup<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Lookup>> {
        Box::pin(std::future::pending())
    }
}

impl Store for Unused {
    fn read<'a>(&'a self, _: &'a Path, _: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        refused()
    }

    fn write<'a>(&'a self, _: &'a Path, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        refused()
    }
}

impl WallClock for Unused {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }
}

/// Wraps any byte stream as a [`Stream`] whose `reset_on_drop` does nothing.
pub(crate) struct Plain<S>(pub(crate) S);

impl<S: AsyncRead + Unpin> AsyncRead for Plain<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Plain<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin + Any> Stream for Plain<S> {
    fn reset_on_drop(&mut self) {}
}

/// An in-memory file system that can simulate a full disk, and slow or failing reads.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) files: Mutex<BTreeMap<PathBuf, Vec<u8>>>,
    pub(crate) full: Mutex<bool>,
    pub(crate) writes: AtomicU64,
    pub(crate) read_time: Mutex<Duration>,
    /// The errno of each of the next reads.
    pub(crate) read_errors: Mutex<Vec<i32>>,
}

impl Disk {
    pub(crate) fn file(&self, name: &str) -> Option<Vec<u8>> {
        self.files
            .lock()
            .unwrap()
            .get(&Path::new("/state").join(name))
            .cloned()
    }

    pub(crate) fn put(&self, name: &str, bytes: Vec<u8>) {
        self.files
            .lock()
            .unwrap()
            .insert(Path::new("/state").join(name), bytes);
    }
}

impl Store for Disk {
    fn read<'a>(&'a self, path: &'a Path, max: usize) -> BoxFuture<'a, io::Result<Vec<u8>>> {
        if let Some(errno) = self.read_errors.lock().unwrap().pop() {
            return Box::pin(std::future::ready(Err(io::Error::from_raw_os_error(errno))));
        }
        let found = self
            .files
            .lock()
            .unwrap()
            .get(path)
            .cloned()
            .ok_or(io::ErrorKind::NotFound.into());
        let bytes = found.and_then(|bytes| {
            if bytes.len() > max {
                Err(io::ErrorKind::FileTooLarge.into())
            } else {
                Ok(bytes)
            }
        });
        let read_time = *self.read_time.lock().unwrap();
        Box::pin(async move {
            if !read_time.is_zero() {
                tokio::time::sleep(read_time).await;
            }
            bytes
        })
    }

    fn write<'a>(&'a self, path: &'a Path, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        let full = *self.full.lock().unwrap();
        if !full {
            self.writes.fetch_add(1, Ordering::Relaxed);
            self.files
                .lock()
                .unwrap()
                .insert(path.to_owned(), bytes.to_vec());
        }
        Box::pin(std::future::ready(if full {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }))
    }
}

/// Simulates CPU-bound work: advances the paused clock without letting other tasks run.
pub(crate) fn compute_for(span: Duration) {
    // Poll `advance` only once: it moves the clock before it yields to other tasks.
    let _ = futures_util::FutureExt::now_or_never(tokio::time::advance(span));
}
