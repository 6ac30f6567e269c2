//! Property tests of forwarding with random read and write sizes, stalls and ways to disconnect.
//! They cover copying, `splice`, and two directions competing for one pipe.

use std::sync::LazyLock;

use proptest::collection::vec;
use proptest::prelude::*;
use socket2::SockRef;

use super::ends::{Departure, leave, pause_for};
use super::*;
use crate::world::real::ack_state;

/// The scripted behaviour of one peer: the client or the upstream.
#[derive(Clone, Debug)]
struct Remote {
    /// The size of each write, and whether a stall precedes it.
    writes: Vec<(usize, bool)>,
    /// The size of each read, and whether a stall precedes it. After these reads, the peer reads to
    /// the end of the stream.
    reads: Vec<(usize, bool)>,
    /// Whether this peer stops reading for `LONG_PAUSE` after `reads`. Applies only to test cases
    /// in which the other peer disconnects early.
    pauses: bool,
    has_small_window: bool,
}

const MAX_STEPS: usize = 40;
const MAX_STEP_BYTES: usize = 1_500_000;

/// Shorter than `GONE_CLIENT_TIMEOUT`, so that the proxy does not give up on a pausing upstream.
const LONG_PAUSE: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// The client and the server each close their side after their last write.
    Concurrent,
    /// One peer starts to write only after it has read the other peer's end of stream.
    AnswerAfterHalfClose,
    /// The first of the two peers reads nothing, and resets the connection after its last write.
    RemoteResets,
    /// The first peer reads nothing, and the proxy resets the connection.
    ProxyResets,
    /// The first peer reads nothing, and disconnects once TCP has acknowledged all that it wrote.
    RemoteLeaves(Departure),
}

fn remotes() -> impl Strategy<Value = Remote> {
    let steps = || {
        vec(
            (
                prop_oneof![1..100_usize, 100..20_000_usize, 20_000..MAX_STEP_BYTES],
                prop::bool::weighted(0.2),
            ),
            0..MAX_STEPS,
        )
    };
    (steps(), steps(), any::<[bool; 2]>()).prop_map(
        |(writes, reads, [pauses, has_small_window])| Remote {
            writes,
            reads,
            pauses,
            has_small_window,
        },
    )
}

impl Remote {
    fn bytes(&self) -> &'static [u8] {
        static LONGEST: LazyLock<Vec<u8>> = LazyLock::new(|| pattern(MAX_STEPS * MAX_STEP_BYTES));
        &LONGEST[..self.writes.iter().map(|(size, _)| size).sum()]
    }

    async fn write(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut left = self.bytes();
        for (size, stalls) in &self.writes {
            stall_if(*stalls).await;
            stream
                .write_all(left.split_off(..*size).expect("enough bytes"))
                .await?;
        }
        Ok(())
    }

    async fn read(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        got: &mut Vec<u8>,
        may_pause: bool,
    ) -> io::Result<()> {
        for (size, stalls) in &self.reads {
            stall_if(*stalls).await;
            (&mut *stream).take(*size as u64).read_to_end(got).await?;
        }
        if may_pause && self.pauses {
            pause_for(LONG_PAUSE).await;
        }
        stream.read_to_end(got).await.map(drop)
    }

    /// Writes everything, closes its side, and reads to the end of the stream.
    async fn exchange(&self, mut stream: TcpStream, reads_first: bool) -> io::Result<Vec<u8>> {
        let ((mut reader, mut writer), mut got) = (stream.split(), Vec::new());
        if reads_first {
            self.read(&mut reader, &mut got, false).await?;
        }
        let writing = async { self.write(&mut writer).await.and(writer.shutdown().await) };
        tokio::try_join!(writing, self.read(&mut reader, &mut got, false))?;
        Ok(got)
    }
}

async fn stall_if(stalls: bool) {
    if stalls {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn play(
    pipes: &'static PipePool,
    [first, second]: &[Remote; 2],
    client_is_first: bool,
    ending: Ending,
) {
    let Forwarding {
        client,
        upstream,
        stats,
        result,
    } = start_forwarding(pipes).await;
    let (one, other) = if client_is_first {
        (client, upstream)
    } else {
        (upstream, client)
    };
    for (remote, stream) in [(first, &one), (second, &other)] {
        stream.set_nodelay(true).expect("set");
        if remote.has_small_window {
            SockRef::from(stream)
                .set_recv_buffer_size(128 * 1024)
                .expect("set");
        }
    }
    if let Ending::Concurrent | Ending::AnswerAfterHalfClose = ending {
        let reads_first = matches!(ending, Ending::AnswerAfterHalfClose);
        let got = tokio::try_join!(
            first.exchange(one, false),
            second.exchange(other, reads_first)
        )
        .expect("no reset");
        assert!(
            got.0 == second.bytes() && got.1 == first.bytes(),
            "the bytes differ"
        );
        assert_eq!(result.await.expect("done"), ForwardResult::Closed);
        assert_eq!(
            stats.to_client() + stats.to_upstream(),
            (got.0.len() + got.1.len()) as u64
        );
        return;
    }
    end_early([(first, one), (second, other)], &stats, ending).await;
    let result = result.await.expect("done");
    assert!(result != ForwardResult::Closed || ending == Ending::RemoteLeaves(Departure::Closes));
}

/// Runs a test case in which the first peer writes but never reads, and its connection then ends.
/// Checks what the second peer receives.
async fn end_early(
    [(first, mut one), (second, mut other)]: [(&Remote, TcpStream); 2],
    stats: &ConnectionStats,
    ending: Ending,
) {
    let acknowledged = |stream: &TcpStream| ack_state(stream).expect("a socket").acknowledged_bytes;
    // The first peer writes its bytes, and then its connection ends. The future returns the minimum
    // number of bytes that the second peer must receive.
    let leaving = async {
        let before = acknowledged(&one);
        first.write(&mut one).await.expect("written");
        match ending {
            Ending::RemoteLeaves(departure) => {
                leave(one, departure).await;
                return first.bytes().len() as u64;
            }
            Ending::ProxyResets => {
                stats.request_reset(None);
                assert!(is_reset(&mut one).await);
                return 0;
            }
            _ => one.set_zero_linger().expect("set"),
        }
        let owed = acknowledged(&one) - before;
        drop(one);
        owed
    };
    let ((mut reader, mut writer), mut got) = (other.split(), Vec::new());
    let (owed, read, written) = tokio::join!(
        leaving,
        second.read(&mut reader, &mut got, true),
        second.write(&mut writer)
    );
    // Check both results: the kernel reports a reset only once, to either the read or the write.
    let was_reset = [read, written].iter().any(|call| {
        call.as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
    });
    assert_eq!(was_reset, ending != Ending::RemoteLeaves(Departure::Closes));
    assert!(got.len() as u64 >= owed, "{} of {owed} bytes", got.len());
    assert!(first.bytes().starts_with(&got), "the bytes differ");
}

proptest! {
    #![proptest_config(crate::proptest_config())]

    #[test]
    fn bytes_half_closes_and_resets_arrive_as_they_were_sent(
        limit in 0..=2_u64,
        remotes in [remotes(), remotes()],
        client_is_first: bool,
        ending in prop::sample::select(vec![
            Ending::Concurrent,
            Ending::AnswerAfterHalfClose,
            Ending::RemoteResets,
            Ending::ProxyResets,
            Ending::RemoteLeaves(Departure::Closes),
            Ending::RemoteLeaves(Departure::Resets),
        ]),
    ) {
        let (pipes, runtime) = (pool(limit), tokio::runtime::Builder::new_current_thread().enable_all().build()?);
        runtime.block_on(async { tokio::time::timeout(Duration::from_secs(60) + LONG_PAUSE, play(pipes, &remotes, client_is_first, ending)).await })?;
        prop_assert_eq!(pipes.stats().in_use, 0);
        pipes.set_limit(0);
    }
}
