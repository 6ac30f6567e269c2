//! What the service manager and the kernel offer a service: notifications, watchdog, inherited
//! sockets, the file descriptor store, and the limit of file descriptors.
//!
//! Without a service manager these functions do nothing.

use std::env;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::time::Duration;

use listenfd::ListenFd;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::io::AsyncReadExt;

use crate::support::mutex::Mutex;
use crate::world::real::TICKS;

/// Maximum number of inherited sockets. An agent uses at most six: proxy, admin and gossip in both
/// address families.
const MAX_INHERITED_SOCKETS: usize = 64;

/// Maximum number of file descriptors in one datagram (`SCM_MAX_FD` of Linux).
pub(crate) const MAX_DESCRIPTORS: usize = 253;

/// Notifications that add and remove a socket in systemd's file descriptor store. That socket
/// carries open connections across a restart.
const STORE: &str = "FDSTORE=1\nFDNAME=handover\n";
const REMOVE_STORED: &str = "FDSTOREREMOVE=1\nFDNAME=handover\n";
/// How long the service manager may take to store a socket.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a notification that could not be sent is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum time between notifications to systemd's watchdog, which kills the agent
/// `WatchdogSec` after the last one. A short interval lets the agent survive longer stalls: with
/// `WatchdogSec=5`, at least 4.5 s, even if the stall begins just before a notification is due.
const MAX_WATCHDOG_INTERVAL: Duration = Duration::from_millis(500);

/// Notifications to retry, for example because systemd's queue was full: the latest service state
/// (ready or stopping) and the latest status text.
static UNSENT: Mutex<[Option<String>; 2]> = Mutex::new([None, None]);
const STATE: usize = 0;
const STATUS: usize = 1;

/// The socket for systemd notifications. It is reused, because creating one costs more CPU than
/// sending a watchdog notification.
static SOCKET: std::sync::OnceLock<UnixDatagram> = std::sync::OnceLock::new();

/// Reports that the service is ready: its listeners are bound. Services that depend on prismesh may
/// start. Readiness does not wait for an apiserver.
pub(crate) fn ready() {
    notify(STATE, &[NotifyState::Ready]);
}

/// Reports that the service is about to stop.
pub(crate) fn stopping() {
    notify(STATE, &[NotifyState::Stopping]);
}

/// Sets the text that `systemctl status` shows.
pub(crate) fn status(text: &str) {
    // systemd ignores a notification of more than 4,096 bytes.
    let text = &text[..text.floor_char_boundary(4_000)];
    notify(STATUS, &[NotifyState::Status(&text.replace('\n', " "))]);
}

/// Repeats notifications that could not be sent. Never completes.
pub(crate) async fn retry_notifications() {
    loop {
        tokio::time::sleep_until(TICKS.next_tick(RETRY_INTERVAL)).await;
        let mut unsent = UNSENT.lock();
        for message in unsent.iter_mut() {
            message.take_if(|message| send(message).is_ok());
        }
    }
}

/// Notifies the watchdog regularly, if there is one. Never completes.
pub(crate) async fn feed_watchdog() {
    let Some(interval) = watchdog_interval() else {
        return std::future::pending().await;
    };
    loop {
        notify_watchdog();
        tokio::time::sleep_until(TICKS.next_tick(interval)).await;
    }
}

fn notify_watchdog() {
    // Do not retry a failed send, because the next watchdog notification follows soon.
    let _ = send(&message(&[NotifyState::Watchdog]));
}

/// How often to notify systemd's watchdog; [`None`] if it is disabled.
pub(crate) fn watchdog_interval() -> Option<Duration> {
    sd_notify::watchdog_enabled()
        .map(|allowed| MAX_WATCHDOG_INTERVAL.min(allowed / 2))
        .filter(|interval| !interval.is_zero())
}

fn notify(kind: usize, states: &[NotifyState<'_>]) {
    let message = message(states);
    let failed = send(&message).err();
    if let Some(error) = &failed {
        tracing::warn!(%error, "cannot reach the service manager; prismesh tries again");
    }
    let mut unsent = UNSENT.lock();
    unsent[kind] = failed.map(|_| message);
}

fn message(states: &[NotifyState<'_>]) -> String {
    states.iter().map(|state| format!("{state}\n")).collect()
}

/// Offers a socket to the file descriptor store, and waits until the service manager has either kept
/// or closed the socket. The next process receives it as [`Inherited::stored`].
pub(crate) async fn store(socket: UnixDatagram) -> io::Result<()> {
    if env::var_os("NOTIFY_SOCKET").is_none() {
        return Err(io::Error::other("systemd does not run this agent"));
    }
    let (mut closed, barrier) = tokio::net::UnixStream::pair()?;
    let storing = async move {
        // Empty systemd's file descriptor store first. It has room for only one socket, and an
        // earlier request to remove the old socket may have been lost.
        send_patiently(REMOVE_STORED, &[]).await?;
        send_patiently(STORE, &[socket.as_fd()]).await?;
        // Wait until systemd has handled the messages above. It then closes its copy of `barrier`,
        // which ends the read from `closed`.
        send_patiently("BARRIER=1\n", &[barrier.as_fd()]).await?;
        drop((socket, barrier));
        closed.read(&mut [0]).await.map(drop)
    };
    tokio::time::timeout(STORE_TIMEOUT, storing).await?
}

/// Sends a notification, retrying while the service manager's queue is full.
async fn send_patiently(message: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    loop {
        match send_with(message, descriptors) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            sent => return sent,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Sends a notification without blocking. `sd_notify::notify` would block if systemd stalled.
fn send(message: &str) -> io::Result<()> {
    send_with(message, &[])
}

fn send_with(message: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let Some(path) = env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let socket = match SOCKET.get() {
        Some(socket) => socket,
        None => UnixDatagram::unbound().map(|new| SOCKET.get_or_init(|| new))?,
    };
    socket.set_nonblocking(true)?;
    match path.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => socket.connect_addr(&unix::SocketAddr::from_abstract_name(name)?)?,
        None => socket.connect(&path)?,
    }
    send_descriptors(socket, message.as_bytes(), descriptors)
}

/// Sends one datagram with up to [`MAX_DESCRIPTORS`] file descriptors.
pub(crate) fn send_descriptors(
    socket: &UnixDatagram,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    sendmsg(
        socket,
        &[IoSlice::new(bytes)],
        &mut control,
        SendFlags::empty(),
    )?;
    Ok(())
}

/// The Unix socket that carries the previous process's client connections, as queued file
/// descriptors. systemd keeps it in the file descriptor store during a restart.
///
/// Dropping this value closes the connections that are still queued, and removes the socket from
/// the store. Otherwise, if the agent kept failing to start, systemd would hold those connections
/// open and their clients would hang.
#[derive(Debug)]
pub struct StoredSocket(pub(crate) UnixDatagram);

impl Drop for StoredSocket {
    fn drop(&mut self) {
        while self.0.recv(&mut []).is_ok() {}
        let _ = send(REMOVE_STORED);
    }
}

/// Sockets that the service manager has bound, each with its name from `LISTEN_FDNAMES` if it has
/// one.
///
/// The sockets outlive this process, so that no connection is refused during a restart. Never call
/// `shutdown()` on them: that would also disable the service manager's copy.
#[derive(Debug, Default)]
pub struct Inherited {
    pub tcp: Vec<(Option<String>, TcpListener)>,
    pub udp: Vec<(Option<String>, UdpSocket)>,
    pub stored: Option<StoredSocket>,
    /// A warning for each unusable descriptor, kept until logging is set up.
    pub warnings: Vec<String>,
}

/// Takes the sockets that were passed to this process (`LISTEN_PID`). All are non-blocking and
/// closed on exec.
///
/// Call this once, at the start of `main`, before other threads exist: the function removes
/// variables from the environment.
pub(crate) fn inherited() -> Inherited {
    let mut inherited = Inherited::default();
    let count = env::var("LISTEN_FDS")
        .ok()
        .and_then(|count| count.parse::<usize>().ok())
        .unwrap_or(0);
    // Require `LISTEN_PID`: without it, `LISTEN_FDS` may have leaked from a parent process.
    if count == 0
        || count > MAX_INHERITED_SOCKETS
        || env::var("LISTEN_PID").map_or(true, |pid| pid.is_empty())
    {
        return inherited;
    }
    let names: Vec<String> = env::var("LISTEN_FDNAMES")
        .unwrap_or_default()
        .split(':')
        .map(str::to_owned)
        .collect();
    let mut passed = ListenFd::from_env();
    for index in 0..passed.len() {
        let name = names
            .get(index)
            .filter(|name| !name.is_empty() && *name != "unknown")
            .cloned();
        if let Err(error) = inherited.take(&mut passed, index, name) {
            inherited.warnings.push(format!(
                "cannot use the inherited descriptor {index}: {error}"
            ));
        }
    }
    inherited
}

impl Inherited {
    fn take(
        &mut self,
        passed: &mut ListenFd,
        index: usize,
        name: Option<String>,
    ) -> io::Result<()> {
        if let Ok(Some(socket)) = passed.take_udp_socket(index) {
            socket.set_nonblocking(true)?;
            self.udp.push((name, socket));
            return Ok(());
        }
        if let Ok(Some(socket)) = passed.take_unix_datagram(index) {
            socket.set_nonblocking(true)?;
            // Grow the kernel's descriptor table now, by briefly opening a high descriptor. Once
            // the process has several threads, each doubling of the table blocks for about 15 ms
            // (`expand_fdtable` in Linux's fs/file.c waits for RCU), which would delay resuming the
            // inherited connections.
            let _ = rustix::io::fcntl_dupfd_cloexec(&socket, 4095);
            self.stored = Some(StoredSocket(socket));
            return Ok(());
        }
        let Some(listener) = passed.take_tcp_listener(index)? else {
            return Ok(());
        };
        if !rustix::net::sockopt::socket_acceptconn(&listener)? {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the stream socket does not listen",
            ));
        }
        listener.set_nonblocking(true)?;
        self.tcp.push((name, listener));
        Ok(())
    }

    /// Removes and returns the inherited listeners that systemd has named `name`. A listener whose
    /// name is none of `proxy`, `admin` and `gossip` is taken if it is bound to one of `addrs`.
    pub(crate) fn take_tcp(&mut self, name: &str, addrs: &[SocketAddr]) -> Vec<TcpListener> {
        take(&mut self.tcp, name, addrs, TcpListener::local_addr)
    }

    /// As [`Inherited::take_tcp`], for datagram sockets.
    pub(crate) fn take_udp(&mut self, name: &str, addrs: &[SocketAddr]) -> Vec<UdpSocket> {
        take(&mut self.udp, name, addrs, UdpSocket::local_addr)
    }

    /// Closes the remaining sockets and returns a description of each.
    pub(crate) fn take_rest(&mut self) -> Vec<String> {
        let describe = |kind: &str, name: Option<String>, addr: io::Result<SocketAddr>| {
            let addr = addr.map_or_else(|error| error.to_string(), |addr| addr.to_string());
            format!(
                "{kind} {addr}{}",
                name.map_or_else(String::new, |name| format!(" ({name})"))
            )
        };
        let tcp = self
            .tcp
            .drain(..)
            .map(|(name, socket)| describe("listening socket", name, socket.local_addr()));
        let udp = self
            .udp
            .drain(..)
            .map(|(name, socket)| describe("datagram socket", name, socket.local_addr()));
        tcp.chain(udp).collect()
    }
}

/// The recognised `FileDescriptorName=` values. Any other socket is matched by its address.
const NAMES: [&str; 3] = ["proxy", "admin", "gossip"];

fn take<S>(
    sockets: &mut Vec<(Option<String>, S)>,
    name: &str,
    addrs: &[SocketAddr],
    local_addr: impl Fn(&S) -> io::Result<SocketAddr>,
) -> Vec<S> {
    sockets
        .extract_if(.., |(own, socket)| match own.as_deref() {
            Some(own) if NAMES.contains(&own) => own == name,
            _ => local_addr(socket).is_ok_and(|local| addrs.contains(&local)),
        })
        .map(|(_, socket)| socket)
        .collect()
}

/// Raises the soft limit of open file descriptors to the hard limit. Returns the limit that holds
/// now; [`u64::MAX`] if there is none.
pub fn raise_descriptor_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "cannot raise the limit of open file descriptors");
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_descriptor_limit_is_raised_to_the_hard_limit() {
        let raised = raise_descriptor_limit();
        assert_eq!(
            Some(raised),
            getrlimit(Resource::Nofile).maximum.or(Some(u64::MAX))
        );
    }

    fn listener() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").unwrap()
    }

    #[test]
    fn inherited_sockets_are_matched_by_name_else_by_address() {
        let (by_address, unrelated) = (listener(), listener());
        let (address, other) = (
            by_address.local_addr().unwrap(),
            unrelated.local_addr().unwrap(),
        );
        let mut inherited = Inherited::default();
        inherited.tcp.push((Some("admin".to_owned()), listener()));
        inherited.tcp.push((Some("proxy".to_owned()), listener()));
        inherited
            .tcp
            .push((Some("prismesh.socket".to_owned()), by_address));
        inherited.tcp.push((None, unrelated));
        let proxies = inherited.take_tcp("proxy", &[address]);
        assert_eq!(proxies.len(), 2);
        assert_eq!(inherited.take_tcp("admin", &[address]).len(), 1);
        assert_eq!(
            inherited.tcp[0].1.local_addr().unwrap(),
            other,
            "its address was not asked for"
        );
    }

    /// Runs the test `as_a_child` in a process of its own, as a service manager would start it:
    /// with these sockets from descriptor 3 on, and with this environment. Returns what the process
    /// printed.
    fn run_child(listener: &TcpListener, datagrams: &UdpSocket, environment: &str) -> String {
        let script =
            format!("exec 3<&0 4<&2 2>/dev/null; export {environment}; exec \"$0\" \"$@\"");
        let output = Command::new("sh")
            .args(["-c", &script, env::current_exe().unwrap().to_str().unwrap()])
            .args([
                "--exact",
                "agent::process::service_manager::tests::as_a_child",
                "--nocapture",
                "--include-ignored",
            ])
            .stdin(OwnedFd::from(listener.try_clone().unwrap()))
            .stderr(OwnedFd::from(datagrams.try_clone().unwrap()))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    #[ignore = "the tests below run it in a process of its own"]
    fn as_a_child() {
        // A run of all ignored tests must not notify the machine's own service manager.
        if !env::args().any(|argument| argument == "--exact") {
            return;
        }
        let inherited = inherited();
        for (name, socket) in &inherited.tcp {
            println!("tcp {name:?} {}", socket.local_addr().unwrap());
        }
        for (name, socket) in &inherited.udp {
            println!("udp {name:?} {}", socket.local_addr().unwrap());
        }
        println!("watchdog {:?}", watchdog_interval());
        ready();
        notify_watchdog();
        stopping();
    }

    fn sockets() -> (TcpListener, UdpSocket) {
        (listener(), UdpSocket::bind("127.0.0.1:0").unwrap())
    }

    #[test]
    fn sockets_from_the_service_manager_keep_their_names() {
        let (listener, datagrams) = sockets();
        let output = run_child(
            &listener,
            &datagrams,
            "LISTEN_PID=$$ LISTEN_FDS=2 LISTEN_FDNAMES=proxy:gossip",
        );
        assert!(
            output.contains(&format!(
                "tcp Some(\"proxy\") {}\n",
                listener.local_addr().unwrap()
            )),
            "{output}"
        );
        assert!(
            output.contains(&format!(
                "udp Some(\"gossip\") {}\n",
                datagrams.local_addr().unwrap()
            )),
            "{output}"
        );
        let output = run_child(&listener, &datagrams, "LISTEN_PID=$$ LISTEN_FDS=2");
        assert!(
            output.contains("tcp None ") && output.contains("udp None "),
            "{output}"
        );
    }

    #[test]
    fn sockets_for_another_process_are_not_taken() {
        let (listener, datagrams) = sockets();
        for environment in [
            "LISTEN_PID=1 LISTEN_FDS=2",
            "LISTEN_FDS=2",
            "LISTEN_PID=$$ LISTEN_FDS=many",
            "LISTEN_PID=$$ LISTEN_FDS=9999999999",
        ] {
            let output = run_child(&listener, &datagrams, environment);
            assert!(
                !output.contains("tcp ") && !output.contains("udp "),
                "{environment}: {output}"
            );
        }
    }

    #[test]
    fn descriptors_that_are_no_listening_sockets_are_ignored() {
        let (listener, datagrams) = sockets();
        let output = run_child(
            &listener,
            &datagrams,
            "LISTEN_PID=$$ LISTEN_FDS=4 LISTEN_FDNAMES=proxy:gossip:admin:",
        );
        assert_eq!(
            output.matches("tcp ").count() + output.matches("udp ").count(),
            2,
            "{output}"
        );
    }

    #[test]
    fn the_service_manager_is_notified_of_each_state() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        let (listener, datagrams) = sockets();
        let environment = format!(
            "NOTIFY_SOCKET={} WATCHDOG_USEC=3000000 WATCHDOG_PID=$$",
            path.display()
        );
        assert!(run_child(&listener, &datagrams, &environment).contains("watchdog Some(500ms)\n"));
        let states = [(); 3].map(|()| received(&manager));
        assert_eq!(states, ["READY=1\n", "WATCHDOG=1\n", "STOPPING=1\n"]);
    }

    fn received(manager: &UnixDatagram) -> String {
        let mut buffer = [0; 256];
        let length = manager.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..length].to_owned()).unwrap()
    }

    #[test]
    fn without_a_service_manager_there_is_no_watchdog() {
        let (listener, datagrams) = sockets();
        assert!(run_child(&listener, &datagrams, "LISTEN_FDS=").contains("watchdog None\n"));
    }
}
