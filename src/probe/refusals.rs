//! Decides which probes carry the bearer token: only those to an endpoint that has answered an
//! anonymous probe with 401 or 403.
//!
//! The first refused probe is repeated at once with the token, and later probes carry the token
//! from the start. If the endpoint refuses the token too, probes alternate between anonymous and
//! authenticated. That detects when either works again, without doubling the requests.
//!
//! The token also works while etcd is down, because an apiserver validates it from a cache. The
//! exception is the first use each day (UTC), when the apiserver writes the date to the token's
//! Secret. Without etcd, that probe times out. See `patchSecretWithLastUsedDate` in
//! <https://github.com/kubernetes/kubernetes/blob/v1.34.0/pkg/serviceaccount/legacy.go>.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::StatusCode;
use tokio::time::Instant;

use crate::engine::Endpoint;

/// Each endpoint's most recent 401 or 403 response to an anonymous probe.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<Endpoint, Refusal>);

struct Refusal {
    at: Instant,
    status: StatusCode,
    is_token_refused: bool,
}

impl Refusals {
    /// Whether the next probe of this endpoint should carry the token.
    pub(super) fn wants_token(&self, endpoint: Endpoint) -> bool {
        let refusal = self.0.get(&endpoint);
        refusal.is_some_and(|refusal| !refusal.is_token_refused)
    }

    /// Records the answer to an anonymous probe. Returns whether to repeat the probe with the token.
    pub(super) fn record_anonymous(&mut self, endpoint: Endpoint, status: StatusCode) -> bool {
        if !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            self.forget(endpoint);
            return false;
        }
        let refusal = Refusal {
            at: Instant::now(),
            status,
            is_token_refused: false,
        };
        let previous = self.0.insert(endpoint, refusal);
        previous.is_none_or(|previous| !previous.is_token_refused)
    }

    pub(super) fn record_with_token(&mut self, endpoint: Endpoint, status: StatusCode) {
        if let Some(refusal) = self.0.get_mut(&endpoint) {
            // The token is refused if it gets a 401, or the same status as the anonymous probe. If
            // it turns a 401 into a 403, the token is valid, so keep sending it: the apiserver may
            // be starting, and not have loaded its RBAC roles yet.
            refusal.is_token_refused =
                status == StatusCode::UNAUTHORIZED || status == refusal.status;
        }
    }

    pub(super) fn forget(&mut self, endpoint: Endpoint) {
        self.0.remove(&endpoint);
    }

    pub(super) fn expire(&mut self, lifetime: Duration) {
        self.0.retain(|_, refusal| refusal.at.elapsed() < lifetime);
    }
}
