//! Errors that show only that this process lacks a resource. They say nothing about the file, the
//! kernel or the server that the failed call was about, so they share one remedy.

use std::io;

use rustix::io::Errno;

pub(crate) const SHORTAGE_REMEDY: &str =
    "check the limits on processes, open files and memory, of prismesh and of the node";

/// Whether the call has failed for lack of a thread, a file descriptor, a port or memory.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::OutOfMemory | io::ErrorKind::AddrInUse
    ) || matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS)
    )
}

/// Whether a shortage is among the causes of an error.
pub(crate) fn is_caused_by_shortage(error: &anyhow::Error) -> bool {
    let mut causes = error.chain();
    causes.any(|cause| cause.downcast_ref().is_some_and(is_shortage))
}
