//! A client with a long-lived watch, like those of a kubelet. It starts a new watch when one ends.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use rustls::pki_types::CertificateDer;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::client::{Client, get_request, is_reset, send_as_negotiated};

/// Delay before a new watch is started.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// Limit for connecting: client-go gives up a TLS handshake after 10 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest time without a line that is recorded. Servers send a line every 200 ms.
const MIN_GAP: Duration = Duration::from_millis(300);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The server ended the response.
    Closed,
    /// The connection was reset, or was never established.
    Reset(String),
    /// A line is missing or malformed: bytes were lost.
    Corrupted(String),
}

/// One watch, from its first connection attempt on.
#[derive(Clone, Debug)]
pub struct Stream {
    /// When the connection was started. It identifies the stream.
    pub dialled: Instant,
    /// When the first line arrived.
    pub opened: Option<Instant>,
    /// When the last line arrived.
    pub last: Option<Instant>,
    pub lines: u64,
    /// Name of the apiserver that sends.
    pub server: Option<String>,
    /// The certificate of that apiserver. Real API servers do not send a name.
    pub certificate: Option<CertificateDer<'static>>,
    /// When and how the stream ended; [`None`] while it lasts.
    pub ended: Option<(Instant, End)>,
}

#[derive(Default)]
struct Records {
    streams: Vec<Stream>,
    last_line: Option<Instant>,
    /// Times without a line, whether a stream was open or not.
    gaps: Vec<(Instant, Instant)>,
}

/// A client with one watch at a time, until it is dropped.
pub struct Watcher {
    recorder: Recorder,
    _task: AbortOnDropHandle<()>,
}

impl Watcher {
    /// Starts watching the client's path.
    pub fn start(client: Client) -> Watcher {
        let recorder = Recorder::default();
        Watcher {
            recorder: recorder.clone(),
            _task: AbortOnDropHandle::new(tokio::spawn(watch(client, recorder))),
        }
    }

    /// All streams of this watcher, oldest first.
    pub fn streams(&self) -> Vec<Stream> {
        self.recorder.with(|records| records.streams.clone())
    }

    /// The present stream, once a line has arrived.
    pub fn current(&self) -> Option<Stream> {
        self.streams()
            .pop()
            .filter(|stream| stream.opened.is_some() && stream.ended.is_none())
    }

    /// Whether the watcher's first stream is still open.
    pub fn is_undisturbed(&self) -> bool {
        self.current().is_some() && self.streams().len() == 1
    }

    /// The longest time without a line in `from..to`.
    pub fn longest_gap(&self, from: Instant, to: Instant) -> Duration {
        self.recorder.with(|records| {
            let last = records.last_line.unwrap_or(from);
            let gaps = records.gaps.iter().copied().chain([(last, to)]);
            gaps.map(|(begin, end)| end.min(to).saturating_duration_since(begin.max(from)))
                .max()
                .unwrap_or_default()
        })
    }
}

async fn watch(client: Client, recorder: Recorder) {
    loop {
        let stream = Stream {
            dialled: Instant::now(),
            opened: None,
            last: None,
            lines: 0,
            server: None,
            certificate: None,
            ended: None,
        };
        recorder.with(|records| records.streams.push(stream));
        let end = match follow(&client, &recorder).await {
            Ok(end) => end,
            Err(error) if is_reset(&error) => End::Reset(format!("{error:#}")),
            Err(error) => End::Reset(format!("not opened: {error:#}")),
        };
        recorder.with_stream(|stream| stream.ended = Some((Instant::now(), end)));
        sleep(RECONNECT_DELAY).await;
    }
}

/// Shares the records between a [`Watcher`] and its task.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Records>>);

impl Recorder {
    fn with<T>(&self, access: impl FnOnce(&mut Records) -> T) -> T {
        access(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn with_stream<T>(&self, access: impl FnOnce(&mut Stream) -> T) -> Option<T> {
        self.with(|records| records.streams.last_mut().map(access))
    }

    /// Records a line and returns its number within the stream, from 1.
    fn line(&self, server: Option<String>) -> u64 {
        let now = Instant::now();
        self.with(|records| {
            if let Some(last) = records
                .last_line
                .replace(now)
                .filter(|last| now - *last > MIN_GAP)
            {
                records.gaps.push((last, now));
            }
        });
        let number = self.with_stream(|stream| {
            stream.lines += 1;
            stream.opened.get_or_insert(now);
            stream.last = Some(now);
            stream.server = server;
            stream.lines
        });
        number.unwrap_or_default()
    }
}

async fn follow(client: &Client, recorder: &Recorder) -> Result<End> {
    let stream = timeout(CONNECT_TIMEOUT, client.connect()).await??;
    let (_, tls) = stream.get_ref();
    let chain = tls.peer_certificates().unwrap_or_default();
    recorder.with_stream(|stream| stream.certificate = chain.first().cloned());
    let read = |body| read_lines(body, recorder);
    send_as_negotiated(stream, get_request(&client.path)?, read).await
}

async fn read_lines(mut body: Incoming, recorder: &Recorder) -> Result<End> {
    let mut rest = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = match frame {
            Ok(frame) => frame.into_data().unwrap_or_else(|_| Bytes::new()),
            Err(error) => return Ok(End::Reset(format!("{:#}", anyhow::Error::from(error)))),
        };
        rest.extend_from_slice(&frame);
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=end).collect();
            if let Err(error) = handle_line(&line, recorder) {
                return Ok(End::Corrupted(error));
            }
        }
    }
    Ok(End::Closed)
}

/// Every line must be JSON. The lab's own apiservers number their lines, so that a missing one is
/// found.
fn handle_line(line: &[u8], recorder: &Recorder) -> Result<(), String> {
    let text = String::from_utf8_lossy(line);
    let parsed: serde_json::Value =
        serde_json::from_slice(line).map_err(|error| format!("{error}: {text}"))?;
    let number = parsed.get("line").and_then(serde_json::Value::as_u64);
    let server = parsed
        .get("server")
        .and_then(serde_json::Value::as_str)
        .map(str::to_owned);
    let expected = recorder.line(server);
    if number.is_some_and(|number| number != expected) {
        Err(format!("line {expected} expected: {text}"))
    } else {
        Ok(())
    }
}
