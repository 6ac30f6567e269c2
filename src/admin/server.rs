//! Shared state and response helpers for the admin port's HTTP handlers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode};
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use tokio::time::timeout;

use super::backend::{Backend, HEALTH_TIMEOUT, Unavailable};
use super::connections::Rejections;
use super::host;
use crate::support::budget::Budget;

const WRONG_HOST: &str = "the request's Host does not name this agent: use an address of this machine, localhost or the node's name\n";

pub(super) type HttpResponse = Response<Full<Bytes>>;

/// The state that all connections to the admin port share.
pub(super) struct Server {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) address: SocketAddr,
    pub(super) rejections: Arc<Rejections>,
    pub(super) budget: Budget,
    pub(super) queue: Mutex<()>,
    /// Each answer in JSON holds a permit until it has been sent.
    pub(super) unsent_statuses: Arc<Semaphore>,
}

impl Server {
    pub(super) async fn healthy(&self) -> Result<(), Unavailable> {
        let answer = timeout(HEALTH_TIMEOUT, self.backend.healthy()).await;
        answer.unwrap_or(Err(Unavailable::HealthTimedOut))
    }

    /// Throttles an expensive request until the admin port's CPU time budget allows more work.
    /// Hold the guard during the work, so that the next request sees what this one has cost.
    pub(super) async fn wait_for_turn(&self) -> MutexGuard<'_, ()> {
        let turn = self.queue.lock().await;
        self.budget.pause().await;
        turn
    }

    /// Returns a 421 response unless `Host` refers to this agent, to prevent DNS rebinding.
    pub(super) fn check_host(&self, request: &Request<Incoming>) -> Option<HttpResponse> {
        if host::names_this_agent(request, self.address, &*self.backend) {
            return None;
        }
        self.rejections.wrong_host.fetch_add(1, Ordering::Relaxed);
        Some(text(StatusCode::MISDIRECTED_REQUEST, WRONG_HOST))
    }
}

pub(super) fn method_not_allowed(allowed: &'static str) -> HttpResponse {
    let mut answer = text(StatusCode::METHOD_NOT_ALLOWED, format!("only {allowed}\n"));
    answer
        .headers_mut()
        .insert(ALLOW, HeaderValue::from_static(allowed));
    answer
}

pub(super) fn text(status: StatusCode, body: impl Into<Bytes>) -> HttpResponse {
    respond(status, "text/plain; charset=utf-8", body)
}

pub(super) fn respond(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = status;
    answer
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    answer
}
