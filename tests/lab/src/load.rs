//! Clients that send requests at a fixed rate.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::client::Client;
use crate::request_log::RequestLog;

#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Time between the starts of two requests.
    pub interval: Duration,
    /// How long a request may take.
    pub timeout: Duration,
    /// Whether a GET is repeated as client-go does it: see `RequestError::retry_delay`.
    pub retries: bool,
}

/// Sends requests at a fixed rate until it is stopped or dropped, and records each in a
/// [`RequestLog`].
pub struct LoadGenerator {
    task: AbortOnDropHandle<()>,
    stopped: CancellationToken,
}

impl LoadGenerator {
    /// The first request starts at a random time within the first interval.
    pub fn start(client: Client, options: LoadOptions, log: RequestLog) -> LoadGenerator {
        let stopped = CancellationToken::new();
        LoadGenerator {
            task: AbortOnDropHandle::new(tokio::spawn(generate_load(
                client,
                options,
                log,
                stopped.clone(),
            ))),
            stopped,
        }
    }

    /// Stops these generators at once, and waits until their pending requests have ended.
    pub async fn finish(generators: Vec<LoadGenerator>) {
        generators
            .iter()
            .for_each(|generator| generator.stopped.cancel());
        for generator in generators {
            generator
                .task
                .await
                .expect("a load generator does not panic");
        }
    }
}

async fn generate_load(
    client: Client,
    options: LoadOptions,
    log: RequestLog,
    stopped: CancellationToken,
) {
    let mut ticks = interval_at(
        Instant::now() + options.interval.mul_f64(rand::random()),
        options.interval,
    );
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut requests = JoinSet::new();
    while stopped.run_until_cancelled(ticks.tick()).await.is_some() {
        requests.spawn(get_with_retries(
            client.clone(),
            options,
            log.clone(),
            log.begin(),
        ));
        while requests.try_join_next().is_some() {}
    }
    requests.join_all().await;
}

async fn get_with_retries(client: Client, options: LoadOptions, log: RequestLog, id: usize) {
    let (mut result, mut retried) = (client.get(options.timeout).await, false);
    if options.retries {
        while let Some(delay) = result
            .as_ref()
            .err()
            .and_then(|error| error.retry_delay(retried))
        {
            sleep(delay).await;
            retried = true;
            result = client.get(options.timeout).await;
        }
    }
    log.end(id, result, retried);
}
