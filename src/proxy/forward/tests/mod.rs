//! Forwarding between real sockets.

mod ends;
mod properties;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::direction::{CHUNK, State};
use super::*;
use crate::world::real::RealNet;
use crate::world::{Clock, Net};

/// A client and an upstream on real sockets, with a forwarded connection between them.
struct Forwarding {
    client: TcpStream,
    upstream: TcpStream,
    stats: Arc<ConnectionStats>,
    result: JoinHandle<ForwardResult>,
}

fn pool(limit: u64) -> &'static PipePool {
    let pool = Box::leak(Box::new(PipePool::new()));
    pool.set_limit(limit);
    pool
}

/// Two pools: an empty one that forces copying, and one that lets both directions use `splice`.
fn both_paths() -> [&'static PipePool; 2] {
    [pool(0), pool(2)]
}

async fn start_forwarding(pipes: &'static PipePool) -> Forwarding {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let front = RealNet.listen(any).await.expect("listens");
    let back = TcpListener::bind(any).await.expect("listens");
    let client = TcpStream::connect(front.local_addr().expect("bound"))
        .await
        .expect("connects");
    let (inside, _) = front.accept().await.expect("accepts");
    let outside = RealNet
        .connect(back.local_addr().expect("bound"))
        .await
        .expect("connects");
    let (upstream, _) = back.accept().await.expect("accepts");
    let stats = Arc::new(ConnectionStats::new(Clock::start()));
    let result = tokio::spawn(forward_with(pipes, inside, outside, stats.clone()));
    Forwarding {
        client,
        upstream,
        stats,
        result,
    }
}

fn pattern(length: usize) -> Vec<u8> {
    let mut bytes = (0..251).collect::<Vec<u8>>().repeat(length / 251 + 1);
    bytes.truncate(length);
    bytes
}

async fn is_reset(stream: &mut TcpStream) -> bool {
    let mut rest = Vec::new();
    stream
        .read_to_end(&mut rest)
        .await
        .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

/// Enough bytes to fill all socket buffers and a pipe, so that the sender blocks if nothing reads.
const FLOOD_BYTES: usize = 50_000_000;

#[tokio::test]
async fn all_bytes_arrive_in_order_in_both_directions_and_are_counted() {
    for pipes in both_paths() {
        let Forwarding {
            client,
            upstream,
            stats,
            result,
        } = start_forwarding(pipes).await;
        let talk = |stream: TcpStream| async move {
            let (mut read, mut write) = stream.into_split();
            let writing = tokio::spawn(async move {
                write
                    .write_all(&pattern(FLOOD_BYTES))
                    .await
                    .expect("written");
                write.shutdown().await.expect("half-closed");
            });
            let mut got = Vec::new();
            read.read_to_end(&mut got).await.expect("read");
            writing.await.expect("written");
            got == pattern(FLOOD_BYTES)
        };
        let (one, other) = tokio::join!(tokio::spawn(talk(client)), tokio::spawn(talk(upstream)));
        assert!(one.expect("done") && other.expect("done"));
        assert_eq!(result.await.expect("done"), ForwardResult::Closed);
        assert_eq!(
            (stats.to_client(), stats.to_upstream()),
            (FLOOD_BYTES as u64, FLOOD_BYTES as u64)
        );
    }
}

#[tokio::test]
async fn a_half_close_is_forwarded_and_leaves_the_other_direction_open() {
    for upstream_first in [false, true] {
        let Forwarding {
            client,
            upstream,
            result,
            ..
        } = start_forwarding(pool(0)).await;
        let (mut first, mut second) = if upstream_first {
            (upstream, client)
        } else {
            (client, upstream)
        };
        first.write_all(b"question").await.expect("written");
        first.shutdown().await.expect("half-closed");
        let mut got = Vec::new();
        second.read_to_end(&mut got).await.expect("read");
        assert_eq!(got, b"question");
        tokio::time::sleep(Duration::from_millis(20)).await;
        second.write_all(b"a late answer").await.expect("written");
        drop(second);
        got.clear();
        first.read_to_end(&mut got).await.expect("read");
        assert_eq!(got, b"a late answer");
        assert_eq!(result.await.expect("done"), ForwardResult::Closed);
    }
}

#[tokio::test]
async fn a_reset_is_forwarded_as_a_reset_in_both_directions() {
    let Forwarding {
        client,
        mut upstream,
        result,
        ..
    } = start_forwarding(pool(0)).await;
    client.set_zero_linger().expect("set");
    drop(client);
    assert!(is_reset(&mut upstream).await);
    assert_eq!(result.await.expect("done"), ForwardResult::ClientFailed);

    let Forwarding {
        mut client,
        upstream,
        result,
        ..
    } = start_forwarding(pool(0)).await;
    upstream.set_zero_linger().expect("set");
    drop(upstream);
    assert!(is_reset(&mut client).await);
    assert_eq!(result.await.expect("done"), ForwardResult::UpstreamFailed);
}

#[tokio::test]
async fn a_reset_during_a_large_transfer_is_forwarded() {
    for pipes in both_paths() {
        let Forwarding {
            client,
            mut upstream,
            result,
            ..
        } = start_forwarding(pipes).await;
        client.set_zero_linger().expect("set");
        let flood =
            tokio::spawn(
                async move { tokio::io::copy(&mut tokio::io::repeat(0), &mut upstream).await },
            );
        tokio::time::sleep(Duration::from_millis(20)).await;
        drop(client);
        assert!(flood.await.expect("done").is_err());
        assert_eq!(result.await.expect("done"), ForwardResult::ClientFailed);
    }
}

#[tokio::test]
async fn an_answer_before_a_close_arrives_even_if_the_request_was_not_read() {
    for pipes in both_paths() {
        let Forwarding {
            mut client,
            mut upstream,
            ..
        } = start_forwarding(pipes).await;
        let (mut read, mut write) = client.split();
        let sending = async { while write.write_all(&[1; 4096]).await.is_ok() {} };
        let answering = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            upstream.write_all(b"too much").await.expect("written");
            drop(upstream);
        };
        let mut got = [0; 8];
        let reading = async { read.read_exact(&mut got).await.expect("the answer") };
        tokio::join!(sending, answering, reading);
        assert_eq!(&got, b"too much");
    }
}

/// A fake stream whose I/O consumes tokio's cooperative scheduling budget, as a socket's does. It
/// yields `chunks` blocks of data. Writes are counted in `written`, or fail if that is `None`.
struct BudgetedStream {
    chunks: usize,
    ends: bool,
    written: Option<Arc<AtomicUsize>>,
}

fn poll_budget(cx: &mut Context<'_>) -> Poll<()> {
    std::pin::pin!(tokio::task::coop::consume_budget())
        .as_mut()
        .poll(cx)
}

impl AsyncRead for BudgetedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(poll_budget(cx));
        match self.chunks.checked_sub(1) {
            Some(left) => {
                self.chunks = left;
                buffer.put_slice(&[7; CHUNK]);
            }
            None if !self.ends => return Poll::Pending,
            None => {}
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BudgetedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(poll_budget(cx));
        let Some(written) = &self.written else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        written.fetch_add(bytes.len(), Ordering::SeqCst);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Stream for BudgetedStream {
    fn reset_on_drop(&mut self) {}
}

#[tokio::test]
async fn a_long_answer_arrives_completely_although_the_upstream_reads_no_more() {
    const CHUNKS: usize = 500;
    let written = Arc::new(AtomicUsize::new(0));
    let client = BudgetedStream {
        chunks: 1,
        ends: false,
        written: Some(written.clone()),
    };
    let upstream = BudgetedStream {
        chunks: CHUNKS,
        ends: true,
        written: None,
    };
    let stats = Arc::new(ConnectionStats::new(Clock::start()));
    forward(Box::new(client), Box::new(upstream), stats).await;
    assert_eq!(written.load(Ordering::SeqCst), CHUNKS * CHUNK);
}

#[tokio::test]
async fn a_client_that_does_not_read_delays_only_its_own_bytes() {
    for pipes in both_paths() {
        let Forwarding {
            mut client,
            mut upstream,
            stats,
            ..
        } = start_forwarding(pipes).await;
        let flood = tokio::spawn(async move {
            upstream
                .write_all(&pattern(FLOOD_BYTES))
                .await
                .expect("written");
            let mut got = Vec::new();
            upstream.read_to_end(&mut got).await.expect("read");
            got
        });
        // Wait until the socket buffers are full and forwarding stalls.
        let mut before = u64::MAX;
        while stats.to_client() != before {
            before = stats.to_client();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(before < FLOOD_BYTES as u64);
        client
            .write_all(b"the other direction is free")
            .await
            .expect("written");
        let mut got = Vec::new();
        let mut chunk = [0; 40_000];
        while got.len() < FLOOD_BYTES {
            let count = client.read(&mut chunk).await.expect("read");
            got.extend_from_slice(&chunk[..count]);
        }
        assert!(got == pattern(FLOOD_BYTES));
        client.shutdown().await.expect("half-closed");
        assert_eq!(flood.await.expect("done"), b"the other direction is free");
    }
}

#[tokio::test]
async fn a_client_that_sends_without_reading_causes_a_bounded_buffer() {
    for pipes in both_paths() {
        let Forwarding {
            mut client,
            upstream,
            stats,
            result,
        } = start_forwarding(pipes).await;
        let echo = tokio::spawn(async move {
            let (mut read, mut write) = upstream.into_split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
        });
        // Keep writing until forwarding stops too: a write can block before all buffers are full.
        let forwarded = || stats.to_client() + stats.to_upstream();
        let (mut sent, mut before) = (0, None);
        while before.replace(forwarded()) != Some(forwarded()) {
            while let Ok(written) =
                tokio::time::timeout(Duration::from_millis(300), client.write(&[0; 65_536])).await
            {
                sent += written.expect("forwarded");
                assert!(
                    sent < 4 * FLOOD_BYTES,
                    "more was accepted than the sockets can hold"
                );
            }
        }
        drop(client);
        assert_eq!(
            result.await.expect("done"),
            ForwardResult::ClientFailed,
            "it ends although both directions were blocked"
        );
        echo.await.expect("done");
    }
}

#[tokio::test]
async fn a_requested_reset_resets_both_ends_even_if_neither_reads() {
    for pipes in both_paths() {
        let Forwarding {
            mut client,
            mut upstream,
            stats,
            result,
        } = start_forwarding(pipes).await;
        let _ = tokio::time::timeout(
            Duration::from_millis(50),
            upstream.write_all(&pattern(FLOOD_BYTES)),
        )
        .await;
        stats.request_reset(None);
        assert_eq!(result.await.expect("done"), ForwardResult::Reset);
        assert!(is_reset(&mut client).await);
        assert!(is_reset(&mut upstream).await);
    }
}

#[tokio::test]
async fn an_idle_direction_has_no_buffer_and_a_blocked_one_at_most_a_chunk() {
    let listener = RealNet
        .listen((Ipv4Addr::LOCALHOST, 0).into())
        .await
        .expect("listens");
    let mut sink = RealNet
        .connect(listener.local_addr().expect("bound"))
        .await
        .expect("connects");
    let mut direction = Direction::default();
    let mut advance = async |direction: &mut Direction, chunks| {
        let source = &mut BudgetedStream {
            chunks,
            ends: false,
            written: None,
        };
        let mut ends = Ends {
            source,
            sink: &mut *sink,
            pipes: pool(0),
            read: &|_| {},
            written: &|_| {},
        };
        let once = std::future::poll_fn(|cx| {
            direction.advance(cx, &mut ends, None);
            Poll::Ready(())
        });
        tokio::task::coop::unconstrained(once).await;
    };
    advance(&mut direction, 1).await;
    assert!(
        matches!(direction.state, State::Reading),
        "the sink has accepted all of it"
    );
    advance(&mut direction, usize::MAX).await;
    assert!(matches!(&direction.state, State::Writing(kept) if kept.capacity() <= CHUNK));
}

impl Forwarding {
    /// Sends bytes from the upstream to the client, and checks that exactly these arrive.
    async fn download(&mut self, length: usize) {
        let (sent, mut got) = (pattern(length), vec![0; length]);
        tokio::try_join!(
            self.upstream.write_all(&sent),
            self.client.read_exact(&mut got)
        )
        .expect("forwarded");
        assert!(got == sent);
    }

    /// Sends bytes that the client does not read, until they occupy a pipe.
    async fn occupy(&mut self, pipes: &PipePool) {
        self.download(1_000_000).await;
        let blocked = Duration::from_millis(200);
        while tokio::time::timeout(blocked, self.upstream.write_all(&[0xff; 65_536]))
            .await
            .is_ok()
        {}
        assert_eq!(pipes.stats().in_use, 1);
    }
}

#[tokio::test]
async fn only_large_transfers_are_spliced_and_they_return_their_pipe() {
    let pipes = pool(1);
    let mut connection = start_forwarding(pipes).await;
    let mut spliced = async |messages, length| {
        let before = pipes.stats().spliced_bytes;
        for _ in 0..messages {
            connection.download(length).await;
        }
        // Let the forwarding task run, because it may not have returned its pipe to the pool yet.
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert_eq!(pipes.stats().in_use, 0);
        pipes.stats().spliced_bytes - before
    };
    assert_eq!(spliced(500, 1_000).await, 0);
    assert!(spliced(1, FLOOD_BYTES).await > 49_000_000);
    assert!(spliced(500, 1_000).await <= 17_000);
}

#[tokio::test]
async fn a_client_that_occupies_the_last_pipe_delays_no_other_client() {
    let pipes = pool(1);
    let mut stalled = start_forwarding(pipes).await;
    stalled.occupy(pipes).await;
    start_forwarding(pipes).await.download(FLOOD_BYTES).await;
    assert_eq!(pipes.stats().in_use, 1);
}

#[tokio::test]
async fn bytes_that_are_left_in_a_pipe_reach_no_other_connection() {
    let pipes = pool(1);
    let mut first = start_forwarding(pipes).await;
    first.occupy(pipes).await;
    first.stats.request_reset(None);
    assert_eq!(first.result.await.expect("done"), ForwardResult::Reset);
    let before = pipes.stats().spliced_bytes;
    start_forwarding(pipes).await.download(FLOOD_BYTES).await;
    assert!(pipes.stats().spliced_bytes > before);
}

#[tokio::test]
async fn a_reset_that_a_write_receives_is_not_forwarded_as_a_close() {
    let Forwarding {
        mut client,
        upstream,
        ..
    } = start_forwarding(pool(0)).await;
    client.write_all(b"request").await.expect("written");
    upstream.set_zero_linger().expect("set");
    drop(upstream);
    assert!(is_reset(&mut client).await);
}
