//! Exchanges in which the apiserver ends the connection while its client has not read the answer.

use std::io::ErrorKind;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::apiserver::bulk_byte;
use lab::client::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::trial::ClientKind;

/// Too large for the client's socket buffer, but small enough for the agent's. The apiserver can
/// therefore send it all and end the connection before the client has read it.
const ANSWER_BYTES: usize = 1_000_000;
/// The client reads the answer during this last part of the exchange, and pauses before.
pub(crate) const READING_TIME: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(100);
static ANSWER: LazyLock<Vec<u8>> =
    LazyLock::new(|| (0..).map(bulk_byte).take(ANSWER_BYTES).collect());

/// Succeeds if all bytes arrive, and then the kind of end that the apiserver has sent.
pub(crate) async fn run(
    kind: ClientKind,
    mut connection: Connection,
    duration: Duration,
) -> Result<String> {
    let is_reset = kind == ClientKind::ResetAnswer;
    let path = if is_reset { "reset" } else { "close" };
    let request = format!(
        "POST /answer-and-{path}?bytes={ANSWER_BYTES} HTTP/1.1\r\nhost: kubernetes\r\n\
         connection: upgrade\r\nupgrade: echo\r\n\r\n"
    );
    connection.write_all(request.as_bytes()).await?;
    connection.flush().await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(connection.read_u8().await.context("no answer")?);
    }
    let reading_begins = Instant::now() + duration.saturating_sub(READING_TIME);
    let (mut read, mut buffer) = (0_usize, [0; 4096]);
    let end = loop {
        let share = reading_begins.elapsed().div_duration_f64(READING_TIME);
        // After a reset, stop pausing and read at once. The client's error then has the time of the
        // reset, which decides whether the reset is accepted.
        let is_connected = connection.get_ref().0.get_ref().peer_addr().is_ok();
        if is_connected && share < 1.0 && read as f64 >= ANSWER_BYTES as f64 * share {
            sleep(TICK).await;
            if kind == ClientKind::PingedAnswer {
                // This fails after the apiserver has closed, also without prismesh.
                let _ = connection.write_all(b"ping").await;
            }
            continue;
        }
        match connection.read(&mut buffer).await {
            Ok(0) => break None,
            Ok(count) => {
                ensure!(
                    ANSWER[read..].starts_with(&buffer[..count]),
                    "wrong bytes after {read} B"
                );
                read += count;
            }
            Err(error) => break Some(error.kind()),
        }
    };
    if read != ANSWER_BYTES || end != is_reset.then_some(ErrorKind::ConnectionReset) {
        bail!("{read} of {ANSWER_BYTES} B, then the error {end:?}");
    }
    Ok(format!("{read} B, then a {path}"))
}
