//! Passes open connections (a [`Handover`]) to the next agent process in a restart, through
//! systemd's file descriptor store.
//!
//! The store gets a single descriptor, the *carrier*: one end of a datagram socket pair. The sockets
//! of all connections wait in the carrier's receive queue.
//! docs/design/decisions/0014-handover.md has the reasons.
//!
//! | datagram | bytes | descriptors |
//! |---|---|---|
//! | a test that systemd has kept the carrier | none | none |
//! | the header | [`VERSION`] and the number of connections, as big-endian `u32` | a memory file: [`State`] as a line of JSON, and then the unsent bytes of all sockets |
//! | all others | none | up to [`MAX_DESCRIPTORS`] sockets, in the order in which `State` lists them |
//!
//! The header's layout never changes, so that an agent can report how many connections were lost
//! even if it cannot read the rest.
//!
//! Each socket has `SO_LINGER` 0 while it is in transit. If the transfer fails, the client
//! therefore gets a reset, and cannot mistake a truncated response for a complete one.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::sockopt::{set_socket_linger, set_socket_send_buffer_size};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, recvmsg};
use serde::{Deserialize, Serialize};
use tracing::error;

use super::service_manager::{self, MAX_DESCRIPTORS, StoredSocket};
use crate::proxy::handover::{ClientConnection, DirectionEnd, Handover, Route, Side};
use crate::world::real::{socket_of, stream_of};

/// The format version of the state passed to the next agent process. Raise it only if an older
/// release would misread the state. New fields need no new version.
const VERSION: u32 = 1;
/// How long to wait before checking whether systemd has kept our socket in its file descriptor
/// store, or closed it. The agent keeps serving meanwhile.
const CLOSE_DELAY: Duration = Duration::from_millis(200);

#[derive(Serialize, Deserialize)]
struct State {
    /// What the engine remembers. It is decoded apart from the connections, which must survive a
    /// change of its format.
    #[serde(default)]
    histories: serde_json::Value,
    connections: Vec<ConnectionState>,
}

#[derive(Serialize, Deserialize)]
struct ConnectionState {
    client: SideState,
    upstream: Option<(SideState, Route)>,
}

#[derive(Serialize, Deserialize)]
struct SideState {
    /// The length of this side's unsent data, which follows the JSON in the state file.
    unsent: u64,
    end: Option<DirectionEnd>,
}

/// Sends open connections to the next agent process, through a socket pair whose receiving end
/// systemd keeps during the restart.
pub(super) struct Sender {
    socket: UnixDatagram,
    state: File,
}

impl Sender {
    /// Creates the socket pair, and gives its receiving end to systemd. Client connections are not
    /// affected yet.
    ///
    /// # Errors
    /// The socket could not be created or stored, so connections cannot survive the restart.
    pub(super) async fn open() -> io::Result<Sender> {
        let state = File::from(memfd_create("handover", MemfdFlags::CLOEXEC)?);
        let (socket, carrier) = UnixDatagram::pair()?;
        socket.set_nonblocking(true)?;
        // Request a large buffer, because the descriptors of all connections wait in it until the
        // next agent starts. The kernel caps the size at twice `net.core.wmem_max` (`SO_SNDBUF` in
        // socket(7)), which by default is enough for 70,000 connections.
        set_socket_send_buffer_size(&socket, 1 << 24)?;
        service_manager::store(carrier).await?;
        // If systemd refuses to store `carrier`, it closes it, and since version 254 it does so
        // asynchronously. So wait, and then send an empty datagram, which fails if `carrier` is
        // closed.
        tokio::time::sleep(CLOSE_DELAY).await;
        socket.send(&[]).map_err(|_| {
            io::Error::other("the unit has no file descriptor store (FileDescriptorStoreMax=)")
        })?;
        Ok(Sender { socket, state })
    }

    /// # Errors
    /// Sending failed. The connections that were not queued for the next agent are reset.
    pub(super) fn send(self, handover: &Handover) -> io::Result<()> {
        let connections = &handover.connections;
        let sides = || connections.iter().flat_map(ClientConnection::sides);
        let sockets: Option<Vec<BorrowedFd<'_>>> = sides()
            .map(|side| socket_of(&*side.stream).map(AsFd::as_fd))
            .collect();
        let sockets = sockets.ok_or(io::ErrorKind::Unsupported)?;
        for socket in &sockets {
            set_socket_linger(socket, Some(Duration::ZERO))?;
        }
        let count = u32::try_from(connections.len()).unwrap_or(u32::MAX);
        let header = [VERSION, count].map(u32::to_be_bytes);
        service_manager::send_descriptors(
            &self.socket,
            header.as_flattened(),
            &[self.state.as_fd()],
        )?;

        let side_state = |side: &Side| SideState {
            unsent: side.unsent.len() as u64,
            end: side.end,
        };
        let connection_state =
            |ClientConnection { client, upstream }: &ClientConnection| ConnectionState {
                client: side_state(client),
                upstream: upstream
                    .as_ref()
                    .map(|upstream| (side_state(&upstream.0), upstream.1.clone())),
            };
        let state = State {
            histories: serde_json::to_value(&handover.histories)?,
            connections: connections.iter().map(connection_state).collect(),
        };
        let mut file = BufWriter::new(&self.state);
        serde_json::to_writer(&mut file, &state)?;
        file.write_all(b"\n")?;
        sides().try_for_each(|side| file.write_all(&side.unsent))?;
        file.flush()?;
        sockets
            .chunks(MAX_DESCRIPTORS)
            .try_for_each(|sockets| service_manager::send_descriptors(&self.socket, &[], sockets))
    }
}

/// Receives up to `limit` of the previous agent's connections from `carrier`, the Unix socket that
/// systemd kept during the restart. Any further connections are reset.
pub(super) fn receive(carrier: &StoredSocket, limit: usize) -> Handover {
    let mut header = [[0; 4]; 2];
    let descriptors = receive_descriptors(carrier, header.as_flattened_mut());
    let [version, count] = header.map(u32::from_be_bytes);
    let mut handover = Handover::default();
    let result = if version == VERSION {
        read(descriptors.into_iter(), limit, &mut handover)
    } else {
        Err(io::Error::other(format!("the unknown version {version}")))
    };
    let arrived = u32::try_from(handover.connections.len()).unwrap_or(u32::MAX);
    handover.lost = count.saturating_sub(arrived);
    if handover.lost > 0 {
        let reason = result.map_or_else(|error| error.to_string(), |()| TOO_FEW_DESCRIPTORS.into());
        error!(
            reset = handover.lost,
            reason, "cannot take over connections of the previous agent"
        );
    }
    handover
}

const TOO_FEW_DESCRIPTORS: &str = "the limit of file descriptors is too low";

/// Receives file descriptors until the queue is empty or the process reaches its descriptor limit.
fn receive_descriptors(carrier: &StoredSocket, header: &mut [u8]) -> Vec<OwnedFd> {
    let mut descriptors = Vec::new();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    loop {
        let mut control = RecvAncillaryBuffer::new(&mut space);
        // Only the first message carries the 8-byte header. Read no data from later messages: a
        // newer release might send some, and it would overwrite `header`.
        let length = if descriptors.is_empty() { 8 } else { 0 };
        let bytes = &mut [IoSliceMut::new(&mut header[..length])];
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let Ok(received) = recvmsg(&carrier.0, bytes, &mut control, flags) else {
            return descriptors;
        };
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(rights) = message {
                descriptors.extend(rights);
            }
        }
        if received.flags.contains(ReturnFlags::CTRUNC) {
            return descriptors;
        }
    }
}

/// Rebuilds connections from `descriptors`: the state file, followed by the sockets. After an
/// error, `handover` keeps the connections rebuilt so far.
fn read(
    mut descriptors: impl Iterator<Item = OwnedFd>,
    limit: usize,
    handover: &mut Handover,
) -> io::Result<()> {
    let mut next = || {
        let descriptor = descriptors.next();
        descriptor.ok_or_else(|| io::Error::other("its sockets have not arrived"))
    };
    let (mut file, mut line) = (BufReader::new(File::from(next()?)), String::new());
    file.rewind()?;
    file.read_line(&mut line)?;
    let state: State = serde_json::from_str(&line)?;
    handover.histories = serde_json::from_value(state.histories).unwrap_or_default();
    let mut side = |SideState { unsent, end }| {
        let mut bytes = Vec::new();
        if (&mut file).take(unsent).read_to_end(&mut bytes)? as u64 != unsent {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        }
        Ok(Side {
            stream: stream_of(next()?)?,
            unsent: bytes,
            end,
        })
    };
    for ConnectionState { client, upstream } in state.connections.into_iter().take(limit) {
        let connection = ClientConnection {
            client: side(client)?,
            upstream: match upstream {
                Some((upstream, route)) => Some((side(upstream)?, route)),
                None => None,
            },
        };
        for socket in connection
            .sides()
            .filter_map(|side| socket_of(&*side.stream))
        {
            set_socket_linger(socket, None)?;
        }
        handover.connections.push(connection);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// A state file in format version 1. Every later release must be able to read it; otherwise
    /// upgrading to that release resets all connections.
    const VERSION_1: &str = concat!(
        r#"{"histories":[["10.0.0.9:6443",{"good":252,"late":3,"delayed":3,"unanswered":2,"unreachable":0,"#,
        r#""unanswered_dials":0,"refused_dials":{"Counted":0},"newest":"Unanswered"}]],"#,
        r#""connections":[{"client":{"unsent":5,"end":null},"upstream":null},"#,
        r#"{"client":{"unsent":0,"end":{"WriteFailed":{"is_broken_pipe":true}}},"upstream":[{"unsent":3,"end":null},"#,
        r#"{"endpoint":"10.0.0.9:6443","is_http2":true,"is_passthrough":false,"#,
        r#""available":["10.0.0.9:6443"],"inherited_age":{"secs":90,"nanos":0}}]},"#,
        r#"{"client":{"unsent":0,"end":"Complete"},"upstream":[{"unsent":0,"end":"ReadFailed"},"#,
        r#"{"endpoint":"[fd00::1]:6443","is_http2":false,"is_passthrough":true,"#,
        r#""available":null,"inherited_age":{"secs":0,"nanos":0}}]}]}"#,
        "\nhelloend"
    );

    fn read_state(text: &str, sockets: usize, limit: usize) -> Handover {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = |_| TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let sockets = (0..sockets).map(connect).map(OwnedFd::from);
        let mut handover = Handover::default();
        let descriptors = std::iter::once(file.into()).chain(sockets);
        let _ = read(descriptors, limit, &mut handover);
        handover
    }

    #[tokio::test]
    async fn the_state_of_version_1_is_read() {
        let handover = read_state(VERSION_1, 5, 3);
        let sides = handover
            .connections
            .iter()
            .flat_map(ClientConnection::sides);
        let unsent: Vec<&[u8]> = sides.map(|side| &side.unsent[..]).collect();
        assert_eq!(unsent, [&b"hello"[..], b"", b"end", b"", b""]);
        assert_eq!(handover.histories.len(), 1);
    }

    #[tokio::test]
    async fn connections_survive_any_change_of_the_engines_memory() {
        for (old, new) in [
            (r#""good":252"#, r#""good":"many""#),
            (r#""good":252,"#, ""),
            (r#""newest":"Unanswered""#, r#""newest":"Later""#),
            (r#""histories""#, r#""memory""#),
        ] {
            let changed = VERSION_1.replace(old, new);
            assert_ne!(changed, VERSION_1);
            assert_eq!(read_state(&changed, 5, 3).connections.len(), 3, "{new}");
        }
    }

    /// The release that wrote version 1 resets all connections unless it can decode `histories`. So
    /// if this test fails, write an empty list there, and give the new format another key.
    #[tokio::test]
    async fn a_rollback_can_read_what_this_build_writes() {
        let line = VERSION_1.lines().next().unwrap();
        let state = State {
            histories: serde_json::to_value(read_state(VERSION_1, 5, 3).histories).unwrap(),
            ..serde_json::from_str(line).unwrap()
        };
        lab::samples::assert_keeps(line, &state);
    }

    #[tokio::test]
    async fn only_complete_connections_are_taken_over() {
        let count = |text, sockets, limit| read_state(text, sockets, limit).connections.len();
        assert_eq!(count(VERSION_1, 4, 3), 2, "a socket is missing");
        assert_eq!(count(VERSION_1, 5, 1), 1, "the limit");
        assert_eq!(count(&VERSION_1[..VERSION_1.len() - 1], 5, 3), 1);
        assert_eq!(count(&VERSION_1[..100], 5, 3), 0);
        let later = VERSION_1.replace(r#""unsent""#, r#""new":1,"unsent""#);
        assert_eq!(count(&later, 5, 3), 3, "fields of a later release");
    }
}
