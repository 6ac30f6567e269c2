//! Verifies the apiservers to which the agent wants pods to be steered, as a pod would.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::config::MAX_FILE_BYTES;
use crate::engine::policy::{POD_VISIT_INTERVAL, STEERING_EXPIRY};
use crate::engine::verdict::Finding;
use crate::probe::Trust;
use crate::report::output::print_error;
use crate::root::redirect::pods::{POD_SEARCH_INTERVAL, TARGET_LIFETIME};
use crate::world::Store as _;
use crate::world::real::{self, RealNet, SystemClock};

/// An error if the apiserver has not answered. Otherwise, why pods would reject its certificate.
type Rejection = Result<Option<String>>;

#[derive(Default)]
pub(super) struct Targets {
    last: BTreeMap<SocketAddr, Verification>,
    running: JoinSet<(SocketAddr, Rejection)>,
    /// What was wrong with the last certificate of a target. This outlasts the fault.
    rejections: BTreeMap<SocketAddr, String>,
}

#[derive(Default)]
struct Verification {
    is_valid: bool,
    pending_since: Option<Instant>,
    ended: Option<Instant>,
}

impl Targets {
    /// A result stays in use while the next verification runs, but not until the next fault.
    pub(super) fn forget_all_but(&mut self, listed: &BTreeSet<SocketAddr>) {
        self.rejections.retain(|target, _| listed.contains(target));
        self.last.retain(|target, last| {
            let age = last.ended.map(|then| then.elapsed());
            let is_recent = age < Some(TARGET_LIFETIME + STEERING_EXPIRY);
            listed.contains(target) && (is_recent || last.pending_since.is_some())
        });
    }

    pub(super) fn is_valid(&self, target: SocketAddr) -> bool {
        self.last.get(&target).is_some_and(|last| last.is_valid)
    }

    /// Whether a verification has just begun, whose result is worth a short wait.
    pub(super) fn has_just_begun(&self) -> bool {
        let mut pending = self.last.values().filter_map(|last| last.pending_since);
        pending.any(|since| since.elapsed() < POD_SEARCH_INTERVAL)
    }

    pub(super) fn verify_if_due(&mut self, target: SocketAddr, ca: &Path, cluster_ip: SocketAddr) {
        let last = self.last.entry(target).or_default();
        let pause = if last.is_valid {
            TARGET_LIFETIME
        } else {
            POD_VISIT_INTERVAL
        };
        if last.pending_since.is_some() || last.ended.is_some_and(|then| then.elapsed() < pause) {
            return;
        }
        last.pending_since = Some(Instant::now());
        let ca = ca.to_owned();
        (self.running).spawn(async move { (target, verify(&ca, target, cluster_ip).await) });
    }

    /// Waits until a verification ends, and records its result. Cancel-safe.
    pub(super) async fn next_result(&mut self) {
        let Some(Ok((target, result))) = self.running.join_next().await else {
            return pending().await;
        };
        let Some(last) = self.last.get_mut(&target) else {
            return;
        };
        let is_news = last.is_valid || last.ended.is_none();
        *last = Verification {
            is_valid: matches!(result, Ok(None)),
            pending_since: None,
            ended: Some(Instant::now()),
        };
        match result {
            Ok(None) => drop(self.rejections.remove(&target)),
            Ok(Some(problem)) => drop(self.rejections.insert(target, problem)),
            Err(error) if is_news => print_error(&format!("steers no pod to {target}: {error:#}")),
            Err(_) => {}
        }
    }

    pub(super) fn assess(&self) -> Result<(), Finding> {
        let Some((target, problem)) = self.rejections.first_key_value() else {
            return Ok(());
        };
        Err(Finding::warning(
            format!(
                "pods could not be steered to {target}, because they would reject it: {problem}"
            ),
            "give that apiserver a valid certificate for the ClusterIP, and restart the root service",
        ))
    }
}

async fn verify(ca_file: &Path, target: SocketAddr, cluster_ip: SocketAddr) -> Rejection {
    let ca = real::Files.read(ca_file, MAX_FILE_BYTES).await?;
    let name = cluster_ip.ip().to_string();
    let trust = Trust::of_client(Arc::new(SystemClock), ca_file, &ca, None, &name)?;
    let inspection = trust.inspect(&RealNet, target, None).await?;
    Ok(inspection.rejection.or(inspection.validity_problem))
}
