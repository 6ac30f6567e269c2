//! Stands in for the agent at its Unix socket.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixStream;

use rustix::thread::set_thread_res_uid;
use socket2::{Domain, SockAddr, Socket, Type};

use super::*;

pub(crate) struct FakeAgent(tokio::net::UnixListener);

impl FakeAgent {
    pub(crate) fn listen(env: &TestEnv, user: u32) -> Result<FakeAgent> {
        let path = env.path("agent-state/socket");
        let _ = fs::remove_file(&path);
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        socket.bind(&SockAddr::unix(path)?)?;
        // The root service checks which user owns the socket. The kernel reports the user of the
        // thread that called `listen`, so call it on a thread that runs as `user`.
        let listen = move || -> Result<Socket> {
            let user = rustix::process::Uid::from_raw(user);
            set_thread_res_uid(user, user, user)?;
            socket.listen(1)?;
            Ok(socket)
        };
        let socket = std::thread::spawn(listen)
            .join()
            .ok()
            .context("a panic")??;
        Ok(FakeAgent(tokio::net::UnixListener::from_std(
            socket.into(),
        )?))
    }

    /// The next connection of the root service.
    pub(crate) async fn accept(&self) -> Result<UnixStream> {
        let link = timeout(START_TIMEOUT, self.0.accept())
            .await??
            .0
            .into_std()?;
        link.set_nonblocking(false)?;
        link.set_read_timeout(Some(START_TIMEOUT))?;
        Ok(link)
    }

    pub(crate) async fn wait_for_report(&self, text: &str) -> Result<()> {
        let mut lines = BufReader::new(self.accept().await?).lines();
        while !lines.next().context("closed")??.contains(text) {}
        Ok(())
    }
}
