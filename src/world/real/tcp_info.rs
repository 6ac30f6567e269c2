//! What the kernel knows of a connection's remote end: `TCP_INFO`, see tcp(7).
//!
//! No library on crates.io reads `TCP_INFO` without compiling C headers. This is therefore the only
//! `unsafe` block in the agent: it calls getsockopt(2) with a structure of plain numbers. Older
//! kernels fill only the first part of the structure, and the rest remains zero.

use std::io;
use std::mem::size_of;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use crate::world::{AckState, RemoteEnd};

// Values of `tcpi_state`, from the kernel's `tcp_states.h`.
const ESTABLISHED: u8 = 1;
const CLOSE: u8 = 7;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const CLOSING: u8 = 11;

/// Reads the connection's acknowledgement state from `TCP_INFO`. Fails for a non-TCP socket.
pub(crate) fn ack_state(socket: impl AsFd) -> io::Result<AckState> {
    let info = tcp_info(socket)?;
    Ok(AckState {
        has_unacknowledged: info.tcpi_unacked > 0 || info.tcpi_notsent_bytes > 0,
        acknowledged_bytes: info.tcpi_bytes_acked,
        retransmissions: info.tcpi_total_retrans,
        round_trip: Duration::from_micros(info.tcpi_rtt.into()),
        remote_end: match info.tcpi_state {
            CLOSE => RemoteEnd::Gone,
            CLOSE_WAIT | LAST_ACK | CLOSING => RemoteEnd::Closed,
            _ => RemoteEnd::Open,
        },
    })
}

/// The time since the handshake, if the connection is open and has received no data.
pub(super) fn silence(socket: impl AsFd) -> Option<Duration> {
    let info = tcp_info(socket).ok()?;
    (info.tcpi_state == ESTABLISHED && info.tcpi_data_segs_in == 0)
        .then(|| Duration::from_millis(info.tcpi_last_data_recv.into()))
}

fn tcp_info(socket: impl AsFd) -> io::Result<libc::tcp_info> {
    let fd = socket.as_fd().as_raw_fd();
    #[expect(
        unsafe_code,
        reason = "a structure of numbers is valid whatever its bytes; the kernel writes at most `length` of them"
    )]
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let mut length =
            libc::socklen_t::try_from(size_of::<libc::tcp_info>()).map_err(io::Error::other)?;
        let got = libc::getsockopt(
            fd,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            std::ptr::from_mut(&mut info).cast(),
            std::ptr::from_mut(&mut length),
        );
        if got == 0 {
            Ok(info)
        } else {
            Err(io::Error::last_os_error())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn bytes_that_wait_for_a_closed_window_are_unacknowledged() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut here = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(!ack_state(&here).unwrap().has_unacknowledged);
        here.set_nonblocking(true).unwrap();
        while here.write(&[0; 65_536]).is_ok() {}
        assert!(ack_state(&here).unwrap().is_delivering());
    }
}
