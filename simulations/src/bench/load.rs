//! The clients of `cost`: HTTP/1.1 over TLS. A failed request or a wrong length ends the benchmark.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use lab::client::{Client, get_request};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::deployment::Node;

/// Connections that are opened at the same time.
const CONCURRENT_DIALS: usize = 16;

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The balancers are measured in turns. Each turn lasts at least this long.
const TURN: Duration = Duration::from_millis(100);
/// After a turn, the balancer gets this time to close the last connections, so that its CPU time
/// includes that work.
const CLOSING_TIME: Duration = Duration::from_millis(5);

/// An open connection.
pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    _task: AbortOnDropHandle<hyper::Result<()>>,
}

impl Connection {
    /// Connects, and makes one request.
    pub(super) async fn open(client: &Client) -> Result<Connection> {
        let (sender, driver) = http1::handshake(TokioIo::new(client.connect().await?)).await?;
        let mut connection = Connection {
            sender,
            _task: AbortOnDropHandle::new(tokio::spawn(driver)),
        };
        connection.round_trip().await?;
        Ok(connection)
    }

    pub(super) async fn open_many(client: &Client, count: usize) -> Result<Vec<Connection>> {
        let dials = stream::iter(0..count).map(async |number| {
            timeout(OPEN_TIMEOUT, Connection::open(client))
                .await
                .with_context(|| format!("connection {number}"))?
        });
        dials.buffer_unordered(CONCURRENT_DIALS).try_collect().await
    }

    /// A small request with a small answer.
    pub(super) async fn round_trip(&mut self) -> Result<()> {
        self.get("/version").await.map(drop)
    }

    pub(super) async fn download(&mut self, bytes: usize) -> Result<()> {
        let received = self.get(&format!("/bulk?bytes={bytes}")).await?;
        ensure!(
            received == bytes,
            "{received} of {bytes} bytes were downloaded"
        );
        Ok(())
    }

    /// Returns the length of the answer.
    async fn get(&mut self, path: &str) -> Result<usize> {
        self.sender.ready().await?;
        let response = self.sender.send_request(get_request(path)?).await?;
        let status = response.status();
        ensure!(status.is_success(), "status {status}");
        let body = response.into_body().into_data_stream();
        Ok(body
            .try_fold(0, async |length, data| Ok(length + data.len()))
            .await?)
    }
}

/// The measurements of one balancer, summed over all the short turns in which it was under load.
#[derive(Default)]
pub(super) struct Work {
    /// The duration of each operation, shortest first.
    pub(super) latencies: Vec<Duration>,
    seconds: f64,
    /// CPU seconds of the balancer.
    cpu: f64,
}

impl Work {
    /// Lets all clients repeat an operation without a pause, each at least once, for one [`TURN`].
    pub(super) async fn repeat<C>(
        &mut self,
        node: &Node,
        clients: &mut [C],
        operation: impl AsyncFn(&mut C) -> Result<()>,
    ) -> Result<()> {
        let (cpu, began) = (node.cpu()?, Instant::now());
        let run = async |client: &mut C| {
            let mut latencies = Vec::new();
            while latencies.is_empty() || began.elapsed() < TURN {
                let start = Instant::now();
                operation(client).await?;
                latencies.push(start.elapsed());
            }
            anyhow::Ok(latencies)
        };
        self.latencies
            .extend(try_join_all(clients.iter_mut().map(run)).await?.concat());
        self.seconds += began.elapsed().as_secs_f64();
        sleep(CLOSING_TIME).await;
        self.cpu += node.cpu()? - cpu;
        self.latencies.sort();
        Ok(())
    }

    pub(super) fn per_second(&self) -> f64 {
        self.latencies.len() as f64 / self.seconds
    }

    pub(super) fn cpu_each(&self) -> f64 {
        self.cpu / self.latencies.len() as f64
    }
}
