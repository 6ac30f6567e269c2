//! Faults of a running apiserver. The parent process sends each beginning and end of a [`Fault`] as
//! a line of JSON on the apiserver's standard input, which works even while the server's packets
//! are dropped.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderName, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::TlsStream;

use crate::fault::Fault;
use crate::time::{millis, whole_ms};
use crate::{process, procfs};

/// Headers of a response that switches from HTTP to a stream of bytes in both directions, as for
/// `kubectl exec`.
pub(super) const UPGRADE_HEADERS: [(HeaderName, &str); 2] =
    [(CONNECTION, "Upgrade"), (UPGRADE, "echo")];

/// What can change while an apiserver runs. The default is a healthy server.
#[derive(Clone, Default)]
pub(super) struct Behaviour {
    pub(super) readyz_delay_ms: u64,
    pub(super) response_delay_ms: u64,
    pub(super) stop_reading: bool,
    pub(super) port_closed: bool,
    pub(super) etcd_lost: bool,
}

/// The behaviour after all faults that standard input gave. The process exits when standard input
/// closes.
pub(super) fn from_stdin(initial: Behaviour) -> watch::Receiver<Behaviour> {
    let (sender, receiver) = watch::channel(initial);
    process::handle_stdin_lines(move |line| {
        let Ok((fault, begins)) = serde_json::from_str::<(Fault, bool)>(line) else {
            return;
        };
        sender.send_modify(|behaviour| match fault {
            Fault::SlowReadyz(delay) => {
                behaviour.readyz_delay_ms = if begins { whole_ms(delay) } else { 0 }
            }
            Fault::SlowResponses(delay) => {
                behaviour.response_delay_ms = if begins { whole_ms(delay) } else { 0 }
            }
            Fault::EtcdLost => behaviour.etcd_lost = begins,
            Fault::PortClosed => behaviour.port_closed = begins,
            Fault::NotReading => behaviour.stop_reading = begins,
            _ => {}
        });
    });
    receiver
}

/// kube-apiserver's check of etcd. One request a second asks etcd, and waits up to 2 s for it. All
/// other requests get the last finished result.
#[derive(Default)]
pub(super) struct EtcdCheck {
    /// When the last check began, and whether the last finished check has failed.
    last: Arc<Mutex<(Option<Instant>, bool)>>,
}

impl EtcdCheck {
    pub(super) async fn fails(&self, mut behaviour: watch::Receiver<Behaviour>) -> bool {
        {
            let (began, has_failed) = &mut *self.last.lock().await;
            if began.is_some_and(|began| began.elapsed() < Duration::from_secs(1)) {
                return *has_failed;
            }
            *began = Some(Instant::now());
        }
        // The check goes on if its client gives up.
        let last = self.last.clone();
        let check = tokio::spawn(async move {
            let answers = behaviour.wait_for(|behaviour| !behaviour.etcd_lost);
            let has_failed = timeout(Duration::from_secs(2), answers).await.is_err();
            last.lock().await.1 = has_failed;
            has_failed
        });
        check.await.unwrap_or(true)
    }
}

/// Reads a request's body, except while [`Behaviour::stop_reading`] is set, and returns its length.
pub(super) async fn read_body(
    mut body: Incoming,
    mut behaviour: watch::Receiver<Behaviour>,
) -> usize {
    let mut bytes = 0;
    loop {
        let _ = behaviour
            .wait_for(|behaviour| !behaviour.stop_reading)
            .await;
        let Some(Ok(frame)) = body.frame().await else {
            return bytes;
        };
        bytes += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// Returns all bytes of an upgraded stream to its client, except while [`Behaviour::stop_reading`]
/// is set.
pub(super) async fn echo(upgraded: OnUpgrade, mut behaviour: watch::Receiver<Behaviour>) {
    let Ok(stream) = upgraded.await else { return };
    let mut stream = TokioIo::new(stream);
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let _ = behaviour
            .wait_for(|behaviour| !behaviour.stop_reading)
            .await;
        match stream.read(&mut buffer).await {
            Ok(0) | Err(_) => break,
            Ok(length) => {
                if stream.write_all(&buffer[..length]).await.is_err() {
                    return;
                }
            }
        }
    }
    let _ = stream.shutdown().await;
}

/// Sends an answer on an upgraded stream, waits until all of it is acknowledged, and then closes or
/// resets the connection.
pub(super) async fn answer_and_end(upgraded: OnUpgrade, answer: Bytes, resets: bool) -> Result<()> {
    let parts = upgraded.await?.downcast::<TokioIo<TlsStream<TcpStream>>>();
    let mut stream = parts.map_err(|_| anyhow!("not TLS"))?.io.into_inner();
    let socket = stream.get_ref().0;
    let (local, remote) = (socket.local_addr()?, socket.peer_addr()?);
    stream.write_all(&answer).await?;
    stream.flush().await?;
    if resets {
        stream.get_ref().0.set_zero_linger()?;
    } else {
        stream.shutdown().await?;
    }
    while procfs::has_unacknowledged_bytes(local, remote)? {
        sleep(millis(500)).await;
    }
    Ok(())
}
