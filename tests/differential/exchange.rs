//! What a client does on its connection. An exchange succeeds if it ends as it would have without a
//! fault.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, UPGRADE};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use lab::apiserver::WATCH_INTERVAL;
use lab::client::{Connection, drive, request_head};
use lab::kubernetes::{CHANGING_WIDGET, WIDGETS};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until};

use super::last_answer;
use super::trial::{ApiserverKind, ClientKind};

/// Receive buffer of a client that reads slowly, in bytes.
pub(crate) const SMALL_RECEIVE_BUFFER: u32 = 16 * 1024;
const LIST_BYTES: u64 = 6_000_000;
const UPLOAD_BYTES: usize = 20_000_000;
/// Real API servers accept 3 MiB at most.
const KUBERNETES_UPLOAD_BYTES: usize = 2_500_000;
const UPLOAD_FRAME_BYTES: usize = 64 * 1024;
/// Delay between two short requests, and between two lines of an `exec`.
const PAUSE: Duration = Duration::from_millis(300);
/// Delay between two reads of a client that reads slowly.
const SLOW_READ_INTERVAL: Duration = Duration::from_millis(100);

type Sender = http1::SendRequest<BoxBody<Bytes, !>>;

/// Performs the whole exchange. Returns a description of the result.
pub(crate) async fn run(
    kind: ClientKind,
    apiservers: ApiserverKind,
    connection: Connection,
    duration: Duration,
) -> Result<String> {
    if kind.is_last_answer() {
        return last_answer::run(kind, connection, duration).await;
    }
    if kind == ClientKind::Http2Pings {
        return http2_pings(connection, duration).await;
    }
    let mut builder = http1::Builder::new();
    if kind == ClientKind::SlowList {
        builder.max_buf_size(SMALL_RECEIVE_BUFFER as usize);
    }
    let (mut sender, connection) = builder.handshake(TokioIo::new(connection)).await?;
    let exchange = async {
        match apiservers {
            ApiserverKind::Lab => with_lab(kind, &mut sender, duration).await,
            ApiserverKind::Kubernetes => with_kubernetes(kind, &mut sender, duration).await,
        }
    };
    drive(connection.with_upgrades(), exchange).await
}

async fn with_lab(kind: ClientKind, sender: &mut Sender, duration: Duration) -> Result<String> {
    let ms = duration.as_millis();
    match kind {
        ClientKind::QuietWatch => {
            read_lines(get(sender, &format!("/quiet?ms={ms}")).await?, 2).await
        }
        ClientKind::EventWatch => {
            let expected = 1 + ms / WATCH_INTERVAL.as_millis();
            read_lines(get(sender, &format!("/events?ms={ms}")).await?, expected).await
        }
        ClientKind::LongRequest => read_whole(get(sender, &format!("/slow?ms={ms}")).await?).await,
        ClientKind::Upload => {
            let response = post(sender, "/upload", UPLOAD_BYTES, duration).await?;
            let received = response.into_body().collect().await?.to_bytes();
            let received = String::from_utf8_lossy(&received);
            ensure!(
                received == UPLOAD_BYTES.to_string(),
                "{received} of {UPLOAD_BYTES} B arrived"
            );
            Ok(format!("{UPLOAD_BYTES} B"))
        }
        ClientKind::SlowList => {
            read_slowly(
                get(sender, &format!("/bulk?bytes={LIST_BYTES}")).await?,
                duration,
            )
            .await
        }
        ClientKind::Exec => exec(sender, duration).await,
        ClientKind::ShortRequests => short_requests(sender, "/short", duration).await,
        _ => bail!("not an exchange of HTTP/1.1"),
    }
}

/// A response with an error status counts as a success, if it is complete: real API servers send
/// some while etcd is suspended.
async fn with_kubernetes(
    kind: ClientKind,
    sender: &mut Sender,
    duration: Duration,
) -> Result<String> {
    let watch = |name| {
        format!(
            "{WIDGETS}?watch=true&timeoutSeconds={}&fieldSelector=metadata.name={name}",
            duration.as_secs()
        )
    };
    let dry_run = format!("{WIDGETS}?dryRun=All");
    match kind {
        ClientKind::QuietWatch => read_whole(get(sender, &watch("nothing")).await?).await,
        ClientKind::EventWatch => read_whole(get(sender, &watch(CHANGING_WIDGET)).await?).await,
        ClientKind::LongRequest => {
            read_whole(post(sender, &dry_run, KUBERNETES_UPLOAD_BYTES, duration).await?).await
        }
        ClientKind::Upload => {
            read_whole(post(sender, &dry_run, KUBERNETES_UPLOAD_BYTES, duration / 2).await?).await
        }
        ClientKind::SlowList => read_slowly(get(sender, WIDGETS).await?, duration).await,
        ClientKind::ShortRequests => {
            short_requests(sender, &format!("{WIDGETS}/{CHANGING_WIDGET}"), duration).await
        }
        _ => bail!("needs the lab's apiservers"),
    }
}

async fn get(sender: &mut Sender, path: &str) -> Result<Response<Incoming>> {
    send(
        sender,
        request_head(Method::GET, path).body(Full::default().boxed())?,
    )
    .await
}

/// Sends a large body of zeros at an even pace.
async fn post(
    sender: &mut Sender,
    path: &str,
    bytes: usize,
    duration: Duration,
) -> Result<Response<Incoming>> {
    static ZEROS: [u8; UPLOAD_FRAME_BYTES] = [0; UPLOAD_FRAME_BYTES];
    let begin = Instant::now();
    let frames =
        stream::iter((0..bytes).step_by(UPLOAD_FRAME_BYTES)).then(move |sent| async move {
            sleep_until(begin + duration.mul_f64(sent as f64 / bytes as f64)).await;
            Ok(Frame::data(Bytes::from_static(
                &ZEROS[..UPLOAD_FRAME_BYTES.min(bytes - sent)],
            )))
        });
    let request = request_head(Method::POST, path)
        .header("content-type", "application/json")
        .header("content-length", bytes);
    send(sender, request.body(BoxBody::new(StreamBody::new(frames)))?).await
}

async fn send(
    sender: &mut Sender,
    request: Request<BoxBody<Bytes, !>>,
) -> Result<Response<Incoming>> {
    sender.ready().await.context("before the request")?;
    sender.send_request(request).await.context("no answer")
}

/// Reads a watch to its end. Its lines are numbered from 1.
async fn read_lines(response: Response<Incoming>, expected: u128) -> Result<String> {
    let mut body = response.into_body();
    let (mut text, mut lines) = (Vec::new(), 0_u128);
    while let Some(frame) = body.frame().await {
        text.extend_from_slice(
            &frame
                .with_context(|| format!("after {lines} lines"))?
                .into_data()
                .unwrap_or_default(),
        );
        while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
            let line = String::from_utf8_lossy(&text.drain(..=end).collect::<Vec<u8>>())
                .trim()
                .to_owned();
            lines += 1;
            ensure!(line == lines.to_string(), "line {lines} is {line:?}");
        }
    }
    ensure!(lines == expected, "{lines} of {expected} lines");
    Ok(format!("{lines} lines"))
}

async fn read_whole(response: Response<Incoming>) -> Result<String> {
    let status = response.status();
    let body = response
        .into_body()
        .collect()
        .await
        .context("the response is incomplete")?
        .to_bytes();
    Ok(format!("{status}, {} B", body.len()))
}

/// Reads a response at an even pace, so that one of [`LIST_BYTES`] takes `duration`.
async fn read_slowly(response: Response<Incoming>, duration: Duration) -> Result<String> {
    let (status, length) = (
        response.status(),
        response.headers().get("content-length").cloned(),
    );
    let mut body = response.into_body();
    let (begin, mut read) = (Instant::now(), 0_u64);
    loop {
        let share = begin.elapsed().as_secs_f64() / duration.as_secs_f64();
        while share >= 1.0 || (read as f64) <= LIST_BYTES as f64 * share {
            let Some(frame) = body.frame().await else {
                return Ok(format!("{status}, {read} B of {length:?}"));
            };
            read += frame
                .with_context(|| format!("after {read} B"))?
                .data_ref()
                .map_or(0, Bytes::len) as u64;
        }
        sleep(SLOW_READ_INTERVAL).await;
    }
}

/// Sends lines of different lengths to a server that returns each of them.
async fn exec(sender: &mut Sender, duration: Duration) -> Result<String> {
    let request = request_head(Method::POST, "/exec")
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "echo");
    let response = send(sender, request.body(Full::default().boxed())?).await?;
    ensure!(
        response.status() == StatusCode::SWITCHING_PROTOCOLS,
        "answered {}",
        response.status()
    );
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await?);
    let begin = Instant::now();
    let mut lines = 0_u64;
    while begin.elapsed() < duration {
        let length = 1 + usize::try_from(lines * 397 % 3_000)?;
        let text = format!("{lines:>length$}\n");
        stream
            .write_all(text.as_bytes())
            .await
            .with_context(|| format!("line {lines}"))?;
        stream.flush().await?;
        let mut echo = vec![0; text.len()];
        stream
            .read_exact(&mut echo)
            .await
            .with_context(|| format!("line {lines}"))?;
        ensure!(
            echo == text.as_bytes(),
            "line {lines} was returned with other content"
        );
        lines += 1;
        sleep(PAUSE).await;
    }
    stream.shutdown().await.context("at the end")?;
    ensure!(
        stream.read(&mut [0; 1]).await.context("at the end")? == 0,
        "more was returned than was sent"
    );
    Ok(format!("{lines} lines"))
}

/// Sends one PING after the other, and waits for each ack (RFC 9113, section 6.7). A request would
/// depend on etcd. An apiserver that shuts down ends the exchange in order, with GOAWAY.
async fn http2_pings(mut connection: Connection, duration: Duration) -> Result<String> {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0prismesh";
    const PING_ACK: [u8; 2] = [6, 1];
    const GOAWAY: [u8; 2] = [7, 0];
    connection.write_all(PREFACE_AND_SETTINGS).await?;
    let (begin, mut acks) = (Instant::now(), 0_u64);
    while begin.elapsed() < duration {
        let ping = async {
            connection.write_all(PING).await?;
            connection.flush().await?;
            // A frame's header has its length in three bytes, then its type and its flags.
            let mut header = [0; 9];
            while header[3..5] != PING_ACK && header[3..5] != GOAWAY {
                connection.read_exact(&mut header).await?;
                let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
                connection.read_exact(&mut vec![0; length as usize]).await?;
            }
            anyhow::Ok(header[3..5] == GOAWAY)
        };
        if ping.await.with_context(|| format!("ping {acks}"))? {
            return Ok(format!("GOAWAY after {acks} pings"));
        }
        acks += 1;
        sleep(PAUSE).await;
    }
    Ok(format!("{acks} pings"))
}

async fn short_requests(sender: &mut Sender, path: &str, duration: Duration) -> Result<String> {
    let (begin, mut responses) = (Instant::now(), 0_u64);
    while begin.elapsed() < duration {
        let exchange = async { anyhow::Ok(get(sender, path).await?.into_body().collect().await?) };
        exchange
            .await
            .with_context(|| format!("request {responses}"))?;
        responses += 1;
        sleep(PAUSE).await;
    }
    ensure!(responses > 0, "no request was sent");
    Ok(format!("{responses} responses"))
}
