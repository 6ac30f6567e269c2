//! Clients that send requests at a fixed rate.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::client::Client;
use super::request_log::RequestLog;

/// The requests of a [`LoadGenerator`].
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Time between the starts of two requests.
    pub interval: Duration,
    /// How long a request may take.
    pub timeout: Duration,
    /// Whether a GET is repeated as client-go does it: see `RequestError::retry_delay`.
    pub retries: bool,
}

/// Sends requests at a fixed rate until it is dropped, and records each in a [`RequestLog`].
pub struct LoadGenerator {
    task: tokio::task::JoinHandle<()>,
    stopped: watch::Sender<bool>,
}

impl LoadGenerator {
    /// The first request starts at a random time within the first interval.
    pub fn start(client: Client, options: LoadOptions, log: RequestLog) -> LoadGenerator {
        let (stopped, receiver) = watch::channel(false);
        LoadGenerator { task: tokio::spawn(generate_load(client, options, log, receiver)), stopped }
    }

    /// Starts no more requests. Those that are pending continue.
    pub fn stop(&mut self) {
        self.stopped.send_replace(true);
    }
}

impl Drop for LoadGenerator {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn generate_load(client: Client, options: LoadOptions, log: RequestLog, stopped: watch::Receiver<bool>) {
    let first = Instant::now() + options.interval.mul_f64(rand::random());
    let mut ticks = interval_at(first, options.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut requests = tokio::task::JoinSet::new();
    loop {
        ticks.tick().await;
        if !*stopped.borrow() {
            let id = log.begin();
            requests.spawn(get_with_retries(client.clone(), options, log.clone(), id));
        }
        while requests.try_join_next().is_some() {}
    }
}

async fn get_with_retries(client: Client, options: LoadOptions, log: RequestLog, id: usize) {
    let (mut result, mut retried) = (client.get(options.timeout).await, false);
    if options.retries {
        while let Some(delay) = result.as_ref().err().and_then(|error| error.retry_delay(retried)) {
            sleep(delay).await;
            retried = true;
            result = client.get(options.timeout).await;
        }
    }
    log.end(id, result, retried);
}
