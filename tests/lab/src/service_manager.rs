//! The part of systemd that an agent needs for a restart: notifications, and the file descriptor
//! store.

use std::io::IoSliceMut;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use anyhow::{Result, ensure};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::Signal;
use tokio::io::Interest;
use tokio::net::UnixDatagram;
use tokio::time::timeout;

use crate::agent::AgentBuilder;
use crate::process::Process;
use crate::time::START_TIMEOUT;

/// Manages one agent at a time.
pub struct ServiceManager {
    /// The settings of agents that notify this manager.
    pub agent: AgentBuilder,
    /// Without a store, descriptors are closed as soon as they arrive.
    pub has_store: bool,
    socket: UnixDatagram,
    _dir: tempfile::TempDir,
}

impl ServiceManager {
    pub fn new(agent: AgentBuilder) -> Result<ServiceManager> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("notify");
        Ok(ServiceManager {
            agent: agent.after_shell(&format!("export NOTIFY_SOCKET={}", path.display())),
            has_store: true,
            socket: UnixDatagram::bind(path)?,
            _dir: dir,
        })
    }

    /// The next notification, and its descriptor.
    pub async fn receive(&self) -> Result<(String, Option<OwnedFd>)> {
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

    /// Sends the signal of a restart, and returns what is stored when the agent has ended.
    pub async fn end(&self, agent: &mut Process) -> Result<Option<OwnedFd>> {
        agent.signal(Signal::USR1)?;
        let mut stored = None;
        loop {
            match self.receive().await? {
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
        while !self.receive().await?.0.starts_with("FDSTOREREMOVE=1") {}
        Ok(())
    }
}
