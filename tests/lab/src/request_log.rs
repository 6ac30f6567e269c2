//! Records of the requests that clients sent, evaluated after a fault.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::client::{ApiResponse, RequestError};

/// One request, including its retries.
#[derive(Clone, Debug)]
pub struct Request {
    /// When the request's first connection was started.
    pub began: Instant,
    /// When the request ended, and its result; [`None`] while it is pending.
    pub ended: Option<(Instant, Result<ApiResponse, RequestError>)>,
    /// The request was sent more than once.
    pub retried: bool,
}

impl Request {
    /// Time from the start to the end, or until now if it is pending.
    pub fn took(&self) -> Duration {
        self.ended.as_ref().map_or_else(Instant::now, |(at, _)| *at) - self.began
    }

    pub fn error(&self) -> Option<&RequestError> {
        self.ended
            .as_ref()
            .and_then(|(_, result)| result.as_ref().err())
    }

    /// Whether a successful response has arrived.
    pub fn succeeded(&self) -> bool {
        self.ended
            .as_ref()
            .is_some_and(|(_, result)| result.is_ok())
    }

    /// Name of the apiserver that sent the response.
    pub fn server(&self) -> Option<&str> {
        self.ended.as_ref()?.1.as_ref().ok()?.server.as_deref()
    }
}

/// All requests of a group of clients. Clones share the records.
#[derive(Clone, Debug, Default)]
pub struct RequestLog(Arc<Mutex<Vec<Request>>>);

impl RequestLog {
    fn lock(&self) -> MutexGuard<'_, Vec<Request>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the start of a request and returns its id.
    pub fn begin(&self) -> usize {
        let mut requests = self.lock();
        requests.push(Request {
            began: Instant::now(),
            ended: None,
            retried: false,
        });
        requests.len() - 1
    }

    pub fn end(&self, id: usize, result: Result<ApiResponse, RequestError>, retried: bool) {
        if let Some(request) = self.lock().get_mut(id) {
            request.ended = Some((Instant::now(), result));
            request.retried = retried;
        }
    }

    /// All requests, oldest first.
    pub fn all(&self) -> Vec<Request> {
        self.lock().clone()
    }

    /// The requests that began in `from..to`, oldest first.
    pub fn between(&self, from: Instant, to: Instant) -> Vec<Request> {
        self.lock()
            .iter()
            .filter(|request| request.began >= from && request.began < to)
            .cloned()
            .collect()
    }

    /// The requests that began at `from` or later, oldest first.
    pub fn since(&self, from: Instant) -> Vec<Request> {
        self.between(from, Instant::now() + Duration::from_secs(1))
    }

    /// How many requests that ended in `from..to` succeeded, and how many failed.
    pub fn ended_between(&self, from: Instant, to: Instant) -> (usize, usize) {
        let requests = self.lock();
        let ended = requests
            .iter()
            .filter_map(|request| request.ended.as_ref())
            .filter(|(at, _)| *at >= from && *at < to);
        ended.fold((0, 0), |(ok, failed), (_, result)| {
            if result.is_ok() {
                (ok + 1, failed)
            } else {
                (ok, failed + 1)
            }
        })
    }

    /// Number of requests that have been pending for longer than this.
    pub fn pending_longer_than(&self, time: Duration) -> usize {
        self.lock()
            .iter()
            .filter(|request| request.ended.is_none() && request.began.elapsed() > time)
            .count()
    }
}

/// A quantile of the durations of the successful requests; zero if there are none.
pub fn duration_quantile(requests: &[Request], share: f64) -> Duration {
    let mut took: Vec<Duration> = requests
        .iter()
        .filter(|request| request.succeeded())
        .map(Request::took)
        .collect();
    took.sort_unstable();
    crate::stats::quantile(&took, share).unwrap_or_default()
}
