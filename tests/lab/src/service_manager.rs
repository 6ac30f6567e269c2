//! The part of systemd that an agent needs for a restart: notifications, and the file descriptor
//! store.

use std::fs::{Permissions, set_permissions};
use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::Signal;
use tokio::io::Interest;
use tokio::net::UnixDatagram;

use crate::agent::{Agent, AgentBuilder};
use crate::process::Process;
use crate::time::{START_TIMEOUT, timeout};

/// Manages one agent at a time.
pub struct ServiceManager {
    /// The settings of agents that notify this manager.
    pub agent: AgentBuilder,
    /// Whether the manager keeps the file descriptors that an agent sends, like systemd's file
    /// descriptor store. If not, it closes them as they arrive.
    pub has_store: bool,
    socket: UnixDatagram,
    /// Where the socket is.
    pub path: PathBuf,
    _dir: tempfile::TempDir,
}

impl ServiceManager {
    pub fn new(agent: AgentBuilder) -> Result<ServiceManager> {
        ServiceManager::exporting(agent, "")
    }

    pub fn with_watchdog(agent: AgentBuilder, limit: Duration) -> Result<ServiceManager> {
        let watchdog = format!("WATCHDOG_PID=$$ WATCHDOG_USEC={}", limit.as_micros());
        ServiceManager::exporting(agent, &watchdog)
    }

    fn exporting(agent: AgentBuilder, variables: &str) -> Result<ServiceManager> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path)?;
        // The agent may have a user of its own.
        set_permissions(dir.path(), Permissions::from_mode(0o755))?;
        set_permissions(&path, Permissions::from_mode(0o666))?;
        Ok(ServiceManager {
            agent: agent.after_shell(&format!(
                "export {variables} NOTIFY_SOCKET={}",
                path.display()
            )),
            has_store: true,
            socket,
            path,
            _dir: dir,
        })
    }

    /// The next notification, without its last line break.
    pub async fn receive(&self) -> Result<String> {
        Ok(self.receive_with_descriptor().await?.0.trim_end().into())
    }

    async fn receive_with_descriptor(&self) -> Result<(String, Option<OwnedFd>)> {
        let receive = || {
            let (mut text, mut space) = ([0; 1024], [MaybeUninit::uninit(); 64]);
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let bytes = &mut [IoSliceMut::new(&mut text)];
            let length = recvmsg(&self.socket, bytes, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
            let descriptor = control.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut rights) => rights.next(),
                _ => None,
            });
            Ok((String::from_utf8_lossy(&text[..length]).into(), descriptor))
        };
        let received = self.socket.async_io(Interest::READABLE, receive);
        Ok(timeout(START_TIMEOUT, received).await??)
    }

    /// Empties the socket's queue, which holds only ten notifications.
    pub(crate) fn discard_notifications(&self) {
        while self.socket.try_recv(&mut [0]).is_ok() {}
    }

    /// Ends an agent, and starts the next agent with its connections and with this listener.
    pub async fn restart(&self, agent: &mut Process, listener: &TcpListener) -> Result<Agent> {
        let stored = self.end(agent).await?.context("nothing is stored")?;
        let next = self
            .agent
            .spawn_with_sockets(&[("proxy", listener), ("handover", &stored)])?;
        self.wait_until_taken_over().await?;
        Ok(next)
    }

    /// Sends SIGUSR1, as for a restart, and waits until the agent has exited. Returns the
    /// descriptor that the agent has left in the file descriptor store for its successor.
    pub async fn end(&self, agent: &mut Process) -> Result<Option<OwnedFd>> {
        agent.signal(Signal::USR1)?;
        self.wait_for_handover(agent).await
    }

    /// Waits until the agent has handed over and exited. Returns the socket that it has left in the
    /// file descriptor store, which carries its connections.
    pub async fn wait_for_handover(&self, agent: &mut Process) -> Result<Option<OwnedFd>> {
        let mut stored = None;
        loop {
            match self.receive_with_descriptor().await? {
                (text, _) if text == "BARRIER=1\n" => break,
                (_, descriptor) => stored = descriptor.filter(|_| self.has_store).or(stored),
            }
        }
        let status = agent.wait_for_exit(START_TIMEOUT).await?;
        ensure!(status.success(), "{status}:\n{}", agent.stderr());
        Ok(stored)
    }

    /// Waits until the next agent has emptied the store.
    pub async fn wait_until_taken_over(&self) -> Result<()> {
        while !self.receive().await?.starts_with("FDSTOREREMOVE=1") {}
        Ok(())
    }
}
