//! Tests in which one peer disconnects before the other has received all bytes.

use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::proxy::forward::ending::GONE_CLIENT_TIMEOUT;
use crate::world::real::ack_state;

/// Too many bytes for the receiver's socket buffer, but few enough for the proxy's socket buffers.
const OWED_BYTES: usize = 400_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    Closes,
    Resets,
}

/// Closes or resets a connection. Keeps the socket until the proxy's kernel has acknowledged all
/// bytes sent, so that none is lost.
pub(super) async fn leave(mut stream: TcpStream, departure: Departure) {
    match departure {
        Departure::Closes => stream.shutdown().await.expect("half-closed"),
        Departure::Resets => stream.set_zero_linger().expect("set"),
    }
    until_acknowledged(&stream).await;
}

async fn until_acknowledged(stream: &TcpStream) {
    while ack_state(stream).expect("a socket").is_delivering() {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Advances tokio's clock without waiting in real time.
pub(super) async fn pause_for(duration: Duration) {
    tokio::time::pause();
    sleep(duration).await;
    tokio::time::resume();
}

/// Reads slowly to the end, writing "ping" before each read if `pings` is set. Returns the bytes,
/// and whether the connection was closed or reset.
async fn read_slowly(stream: &mut TcpStream, pings: bool) -> (Vec<u8>, Departure) {
    let (mut got, mut end) = (Vec::new(), Departure::Closes);
    loop {
        // Check the write for a reset too: the kernel reports it only once, so the read may miss
        // it.
        if pings
            && let Err(error) = stream.write_all(b"ping").await
            && error.kind() == io::ErrorKind::ConnectionReset
        {
            end = Departure::Resets;
        }
        sleep(Duration::from_millis(1)).await;
        match (&mut *stream).take(50_000).read_to_end(&mut got).await {
            Ok(0) => return (got, end),
            Ok(_) => {}
            Err(_) => return (got, Departure::Resets),
        }
    }
}

#[tokio::test]
async fn acknowledged_bytes_reach_a_slow_reader_before_the_end() {
    let cases = [Departure::Closes, Departure::Resets]
        .into_iter()
        .flat_map(|departure| [(departure, false), (departure, true)]);
    for ((departure, pings), pipes) in
        cases.flat_map(|case| both_paths().map(|pipes| (case, pipes)))
    {
        for is_download in [true, false] {
            let Forwarding {
                client,
                upstream,
                result,
                ..
            } = start_forwarding(pipes).await;
            let (mut sender, mut receiver) = if is_download {
                (upstream, client)
            } else {
                (client, upstream)
            };
            let sent = pattern(3_000_000);
            let sending = async {
                sender.write_all(&sent).await.expect("written");
                leave(sender, departure).await;
            };
            let ((), (got, end)) = tokio::join!(sending, read_slowly(&mut receiver, pings));
            let case = format!("pings: {pings}, download: {is_download}, {pipes:?}");
            assert_eq!((got.len(), end), (sent.len(), departure), "{case}");
            assert!(got == sent, "{case}");
            drop(receiver);
            result.await.expect("done");
        }
    }
}

/// Sets up a connection whose upstream has sent [`OWED_BYTES`] and then disconnected, while the
/// client has read nothing yet. With `half_closes`, the client first closes its sending side.
async fn after_last_answer(
    departure: Departure,
    half_closes: bool,
) -> (TcpStream, Arc<ConnectionStats>, JoinHandle<ForwardResult>) {
    let Forwarding {
        mut client,
        mut upstream,
        stats,
        result,
    } = start_forwarding(pool(1)).await;
    if half_closes {
        client.shutdown().await.expect("half-closed");
    }
    upstream
        .write_all(&pattern(OWED_BYTES))
        .await
        .expect("written");
    leave(upstream, departure).await;
    (client, stats, result)
}

/// The upstream has disconnected, but the client has not read its answer yet. The proxy must keep
/// the client's socket open, because the kernel discards a closed socket's unsent bytes after a few
/// minutes.
#[tokio::test]
async fn a_connection_stays_while_its_client_pauses_after_the_end() {
    for departure in [Departure::Closes, Departure::Resets] {
        for half_closes in [false, true] {
            let (mut client, stats, result) = after_last_answer(departure, half_closes).await;
            pause_for(10 * GONE_CLIENT_TIMEOUT).await;
            assert!(!result.is_finished(), "{departure:?} {half_closes}");
            while !stats.has_upstream_closed() {
                sleep(Duration::from_millis(1)).await;
            }
            assert!(read_slowly(&mut client, false).await == (pattern(OWED_BYTES), departure));
        }
    }
}

#[tokio::test]
async fn a_client_that_reads_only_after_its_last_write_gets_the_answer() {
    let (mut client, ..) = after_last_answer(Departure::Resets, false).await;
    client
        .write_all(&pattern(FLOOD_BYTES))
        .await
        .expect("discarded");
    assert!(read_slowly(&mut client, false).await == (pattern(OWED_BYTES), Departure::Resets));
}

#[tokio::test]
async fn a_requested_reset_waits_for_no_client_that_pauses() {
    let (mut client, stats, result) = after_last_answer(Departure::Resets, false).await;
    stats.request_reset(None);
    assert_eq!(result.await.expect("done"), ForwardResult::Reset);
    assert!(is_reset(&mut client).await);
}

#[tokio::test]
async fn a_stuck_upstream_is_reset_60_s_after_its_client_has_gone() {
    for (pipes, fills_all_buffers) in both_paths()
        .into_iter()
        .flat_map(|pipes| [(pipes, false), (pipes, true)])
    {
        let begin = Instant::now();
        let Forwarding {
            mut client,
            mut upstream,
            result,
            ..
        } = start_forwarding(pipes).await;
        client
            .write_all(&pattern(OWED_BYTES))
            .await
            .expect("written");
        until_acknowledged(&client).await;
        if fills_all_buffers {
            let blocked = Duration::from_millis(100);
            while timeout(blocked, client.write_all(&[0; 65_536]))
                .await
                .is_ok()
            {}
        }
        client.set_zero_linger().expect("set");
        drop(client);
        tokio::time::pause();
        assert_eq!(result.await.expect("done"), ForwardResult::Abandoned);
        tokio::time::resume();
        assert!(begin.elapsed() >= GONE_CLIENT_TIMEOUT);
        assert!(is_reset(&mut upstream).await);
        assert_eq!(pipes.stats().in_use, 0);
    }
}

#[tokio::test]
async fn a_pause_before_the_client_has_gone_does_not_count() {
    let Forwarding {
        mut client,
        mut upstream,
        ..
    } = start_forwarding(pool(0)).await;
    // Fill the buffers, so that the proxy keeps polling `TCP_INFO` during the pause below.
    while timeout(Duration::from_millis(100), client.write(&[0; 65_536]))
        .await
        .is_ok()
    {}
    pause_for(2 * GONE_CLIENT_TIMEOUT).await;
    let acknowledged = ack_state(&client).expect("a socket").acknowledged_bytes;
    client.set_zero_linger().expect("set");
    drop(client);
    pause_for(GONE_CLIENT_TIMEOUT / 2).await;
    // The `+ 1` below is for the SYN, which the kernel counts as an acknowledged byte.
    let received = read_slowly(&mut upstream, false).await.0.len() as u64;
    assert!(received + 1 >= acknowledged, "{received} of {acknowledged}");
}

#[tokio::test]
async fn a_client_that_has_half_closed_waits_for_a_stuck_upstream() {
    let Forwarding {
        mut client,
        mut upstream,
        ..
    } = start_forwarding(pool(0)).await;
    client
        .write_all(&pattern(OWED_BYTES))
        .await
        .expect("written");
    client.shutdown().await.expect("half-closed");
    pause_for(10 * GONE_CLIENT_TIMEOUT).await;
    assert!(read_slowly(&mut upstream, false).await == (pattern(OWED_BYTES), Departure::Closes));
    upstream.write_all(b"late").await.expect("written");
    drop(upstream);
    assert_eq!(read_slowly(&mut client, false).await.0, b"late");
}
