//! One accept loop per listener. A loop survives all accept errors, such as running out of file
//! descriptors, and ends only when the proxy stops.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::clients::ConnectionPermit;
use super::handover::ClientConnection;
use super::stats::RejectReason;
use super::{ProxyState, session};
use crate::world::{Listener, Stream};

/// Backoff after a failed accept (no file descriptors, no memory): short enough to recover at once,
/// long enough not to burn a core.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Maximum number of connections taken from the backlog when the listener closes. The kernel queues
/// no more than that.
const MAX_BACKLOG: usize = 4096;

/// Sent to an accept loop, which replies to show that the loop is not stuck.
pub(super) type HealthPing = oneshot::Sender<()>;

/// Accepts clients until `closing` is cancelled. Then drops the listener without calling
/// `shutdown(2)`, because another process, such as systemd, may share the socket.
pub(super) async fn run(
    shared: Arc<ProxyState>,
    listener: Box<dyn Listener>,
    mut pings: mpsc::Receiver<HealthPing>,
    closing: CancellationToken,
) {
    let mut accept_loop = AcceptLoop { shared, listener };
    accept_loop.run(&mut pings, &closing).await;
}

struct AcceptLoop {
    shared: Arc<ProxyState>,
    listener: Box<dyn Listener>,
}

impl AcceptLoop {
    async fn run(&mut self, pings: &mut mpsc::Receiver<HealthPing>, closing: &CancellationToken) {
        loop {
            let accepted = tokio::select! {
                biased;
                Some(ping) = pings.recv() => {
                    let _ = ping.send(());
                    continue;
                }
                () = closing.cancelled() => break,
                accepted = self.listener.accept() => accepted,
            };
            if !self.handle_accepted(accepted.map(|(client, _)| client)) {
                tokio::time::sleep(RETRY_DELAY).await;
            } else if self.shared.clients.is_full() {
                // At the connection limit, each new client displaces one whose ClientHello has not
                // been read yet. Yield, so that waiting ClientHellos are read first, and their
                // clients are not displaced.
                tokio::task::yield_now().await;
            }
        }
        self.drain_backlog().await;
    }

    /// Accepts the connections that the kernel has completed already: closing the listener would
    /// reset them.
    ///
    /// Uses `try_accept`, because a pending [`Listener::accept`] does not prove that the backlog is
    /// empty: tokio may be making the task yield, or may not have seen the readiness event yet.
    async fn drain_backlog(&mut self) {
        for _ in 0..MAX_BACKLOG {
            let Some(accepted) = self.listener.try_accept().transpose() else {
                break;
            };
            if !self.handle_accepted(accepted.map(|(client, _)| client)) {
                break;
            }
            // Let the tasks of the accepted connections run.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns false if the caller should back off before the next accept.
    fn handle_accepted(&mut self, accepted: io::Result<Box<dyn Stream>>) -> bool {
        match accepted {
            Ok(client) => {
                admit(&self.shared, client);
                true
            }
            Err(error) => {
                self.shared.stats.count(|counts| counts.accept_errors += 1);
                // These two errors only mean that a client disconnected while in the backlog, so
                // they need neither a warning nor a backoff.
                let is_local = !matches!(
                    error.kind(),
                    io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
                );
                if is_local {
                    tracing::warn!(%error, "cannot accept connections; retrying until it works");
                }
                !is_local
            }
        }
    }
}

fn admit(shared: &Arc<ProxyState>, mut client: Box<dyn Stream>) {
    match shared.clients.admit() {
        Some(permit) => {
            let connection = ClientConnection::of_client(client, Vec::new());
            tokio::spawn(serve(shared.clone(), connection.into(), permit));
        }
        None => {
            shared.stats.count_rejection(RejectReason::MaxConnections);
            client.reset_on_drop();
        }
    }
}

pub(super) async fn serve(
    shared: Arc<ProxyState>,
    connection: Box<ClientConnection>,
    permit: ConnectionPermit,
) {
    session::serve(&shared, connection, &permit).await;
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Fixture, pair};
    use super::*;

    /// Size limit for a connection's task, which stays in memory even while the connection is idle.
    const MAX_TASK_BYTES: usize = 768;

    #[tokio::test]
    async fn the_task_of_a_connection_is_small() {
        let shared = Fixture::new(&[]).proxy.shared;
        let permit = shared.clients.admit().expect("there is capacity");
        let task = serve(
            shared,
            ClientConnection::of_client(Box::new(pair().0), Vec::new()).into(),
            permit,
        );
        let size = size_of_val(&task);
        assert!(size <= MAX_TASK_BYTES, "it has {size} bytes");
    }
}
