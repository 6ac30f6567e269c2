//! The last step of `enable`: waits until the agent says whether the node is protected.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use crate::admin::Status;
use crate::protection::redirect::REDIRECT_HOLD_DOWN;
use crate::protection::verdict::{Level, PATH_CHECK_INTERVAL, Verdict};
use crate::root::node::state::agent_status;

/// How long `enable` waits for the node's verdict. An agent normally activates the redirect in
/// about 2 s, but after a crash it waits for up to `REDIRECT_HOLD_DOWN` to avoid flapping.
const PROOF_TIMEOUT: Duration = REDIRECT_HOLD_DOWN.saturating_add(PATH_CHECK_INTERVAL);
/// The time in which a new root service finishes its first test of the redirect.
const FIRST_CHECK_TIME: Duration = Duration::from_secs(1);
/// How often `enable` asks the agent. An operator is waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls the agent for the node's verdict, and ignores verdicts from before the root service's next
/// test of the redirect.
///
/// Returns as soon as the verdict lists no problems, or once the node has stayed `protected` or
/// `degraded` for `PATH_CHECK_INTERVAL`. On timeout, returns the latest verdict.
///
/// # Errors
/// The agent does not answer at the timeout.
pub(super) async fn wait() -> Result<Verdict> {
    let deadline = Instant::now() + PROOF_TIMEOUT;
    // Let the root service finish its first test of the redirect. That test runs
    // before the service has read the API, so it must not count. The loop below accepts only tests
    // made after `began`.
    sleep(FIRST_CHECK_TIME).await;
    let began = Instant::now();
    let mut protects_since = None;
    while Instant::now() < deadline {
        let waited = began.elapsed().as_secs_f64();
        if let Ok(status) = agent_status().await
            && status.verdict.level != Level::Unprotected
        {
            let lasted = protects_since.get_or_insert_with(Instant::now).elapsed();
            let is_fresh = status.verdict.checked_s_ago.is_some_and(|age| age < waited);
            if is_fresh && (is_complete(&status) || lasted > PATH_CHECK_INTERVAL) {
                return Ok(status.verdict);
            }
        } else {
            protects_since = None;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(agent_status().await?.verdict)
}

/// Whether `enable` can stop waiting: the verdict lists no problems, and gossip, if enabled, has
/// found a peer. A control-plane node needs no peer, because it may be the cluster's first node.
fn is_complete(status: &Status) -> bool {
    status.verdict.findings.is_empty()
        && (status.is_control_plane()
            || status.gossip.is_none()
            || status.peers.iter().any(|peer| peer.alive))
}
