//! The pipes through which `splice` moves bytes from one socket to another.
//!
//! A connection holds a pipe only while bytes are in it. Forwarding never waits for a pipe: without
//! a pipe, the bytes are copied.

use std::io::{self, PipeReader, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::support::mutex::Mutex;

/// The capacity requested for each pipe. It counts against the kernel's per-user limit
/// (`fs.pipe-user-pages-soft`, 64 MiB by default).
const PIPE_SIZE: usize = 256 * 1024;
/// Maximum number of bytes for one `splice` into a pipe. A pipe can hold more than [`PIPE_SIZE`]
/// bytes: the kernel allows it one buffer for each page of that size, but a buffer spliced from a
/// socket can be longer than a page (`skb_splice_bits` in Linux's net/core/skbuff.c).
const MAX_PIPE_BYTES: usize = 1024 * 1024;
/// Maximum number of empty pipes kept open for reuse.
const MAX_IDLE: usize = 4;

/// The pool is global, because the file descriptor limit applies to the whole process. It provides
/// no pipes until [`PipePool::set_limit`] is called.
pub(crate) static PIPES: PipePool = PipePool::new();

/// A bounded number of pipes, which are created when they are needed.
#[derive(Debug)]
pub(crate) struct PipePool(Mutex<Pool>);

#[derive(Debug)]
struct Pool {
    idle: Vec<Descriptors>,
    stats: PipeStats,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PipeStats {
    /// Maximum number of pipes. The limit drops to 0 if the kernel refuses `splice`.
    pub limit: u64,
    /// Pipes that connections hold now.
    pub in_use: u64,
    /// Total bytes forwarded with `splice`.
    pub spliced_bytes: u64,
}

#[derive(Debug)]
struct Descriptors {
    reader: OwnedFd,
    writer: OwnedFd,
}

/// A kernel pipe for `splice`, which a connection has borrowed from the pool. Dropping the `Pipe`
/// discards any bytes that are still in it.
#[derive(Debug)]
pub(super) struct Pipe {
    pool: &'static PipePool,
    /// An `Option` so that `drop` and `into_bytes` can move the descriptors out.
    descriptors: Option<Descriptors>,
    len: usize,
}

impl PipePool {
    pub(super) const fn new() -> PipePool {
        PipePool(Mutex::new(Pool {
            idle: Vec::new(),
            stats: PipeStats {
                limit: 0,
                in_use: 0,
                spliced_bytes: 0,
            },
        }))
    }

    /// Sets the maximum number of pipes. Each pipe takes two file descriptors.
    pub(crate) fn set_limit(&self, pipes: u64) {
        let mut pool = self.0.lock();
        pool.stats.limit = pipes;
        pool.idle.clear();
    }

    pub(crate) fn stats(&self) -> PipeStats {
        self.0.lock().stats
    }

    /// Waits for bytes from `source`, and returns them in a pipe. Returns [`None`] if no pipe is
    /// free or `splice` moved nothing. The caller then falls back to a normal read, which detects
    /// EOF.
    pub(super) fn poll_fill(
        &'static self,
        cx: &mut Context<'_>,
        source: &TcpStream,
    ) -> Poll<io::Result<Option<Pipe>>> {
        loop {
            ready!(source.poll_read_ready(cx))?;
            let Some(mut pipe) = self.take() else {
                return Poll::Ready(Ok(None));
            };
            match source.try_io(Interest::READABLE, || {
                move_bytes(source, &pipe.descriptors()?.writer, MAX_PIPE_BYTES)
            }) {
                Ok(count) => {
                    pipe.len = count;
                    self.0.lock().stats.spliced_bytes += count as u64;
                    return Poll::Ready(Ok((count > 0).then_some(pipe)));
                }
                Err(error) => match Errno::from_io_error(&error) {
                    _ if error.kind() == io::ErrorKind::WouldBlock => {}
                    // A sandbox or a seccomp filter forbids `splice`. With a limit of 0, the next
                    // turn of the loop falls back to copying.
                    Some(Errno::INVAL | Errno::NOSYS | Errno::PERM) => {
                        tracing::warn!(%error, "the kernel refuses splice: large transfers are copied, which takes more CPU");
                        self.set_limit(0);
                    }
                    _ => return Poll::Ready(Err(error)),
                },
            }
        }
    }

    fn take(&'static self) -> Option<Pipe> {
        let mut pool = self.0.lock();
        if pool.stats.in_use >= pool.stats.limit {
            return None;
        }
        let descriptors = pool.idle.pop().or_else(|| {
            let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
            // Ignore a failure to resize: a smaller pipe works too.
            let _ = fcntl_setpipe_size(&writer, PIPE_SIZE);
            Some(Descriptors { reader, writer })
        })?;
        pool.stats.in_use += 1;
        Some(Pipe {
            pool: self,
            descriptors: Some(descriptors),
            len: 0,
        })
    }
}

impl Pipe {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Moves bytes from the pipe to `sink`, and returns how many were moved. Some may remain.
    pub(super) fn poll_drain(
        &mut self,
        cx: &mut Context<'_>,
        sink: &TcpStream,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(sink.poll_write_ready(cx))?;
            match sink.try_io(Interest::WRITABLE, || {
                move_bytes(&self.descriptors()?.reader, sink, self.len)
            }) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result.inspect(|count| self.len -= count)),
            }
        }
    }

    /// Copies the bytes out of the pipe.
    pub(super) fn into_bytes(mut self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.len];
        PipeReader::from(self.descriptors.take().ok_or(Errno::BADF)?.reader)
            .read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn descriptors(&self) -> Result<&Descriptors, Errno> {
        self.descriptors.as_ref().ok_or(Errno::BADF)
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let mut pool = self.pool.0.lock();
        pool.stats.in_use -= 1;
        // Reuse only empty pipes: leftover bytes would leak into another connection.
        if self.is_empty() && pool.idle.len() < MAX_IDLE {
            pool.idle.extend(self.descriptors.take());
        }
    }
}

fn move_bytes(from: impl AsFd, to: impl AsFd, max_bytes: usize) -> io::Result<usize> {
    Ok(rustix::io::retry_on_intr(|| {
        splice(&from, None, &to, None, max_bytes, SpliceFlags::NONBLOCK)
    })?)
}
