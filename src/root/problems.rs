//! The root service's current problems. Each is logged once, and is part of the node's verdict for
//! as long as it lasts.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::{Notify, watch};
use tracing::{error, info, warn};

use crate::admin::status::PodStatus;
use crate::agent::reporting::root_problems::{Counts, PathCheck, RootReport};
use crate::protection::verdict::{Finding, Level};
use crate::support::text::{list, printable};
use crate::world::real::build_id;

/// Limits the length of a finding's reason, because an error may quote a long server response.
const MAX_REASON_BYTES: usize = 1_000;

/// The area of the root service's work that a problem belongs to. Only the latest problem of each
/// area is kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Files,
    Rules,
    User,
    Membership,
    Api,
    Rbac,
    Secret,
    Repair,
    ProbeToken,
    Endpoint,
    Excluded,
    Kubelet,
    KubeProxy,
    SharedAddress,
    Hosts,
    ControlPlane,
    Connections,
    Pods,
    Misrouted,
}

/// The failed apiservers to which this node's kube-proxy sends pods, although the Service no longer lists them.
#[derive(Clone, Default)]
pub(super) struct Misrouted {
    pub(super) addresses: BTreeSet<SocketAddr>,
    pub(super) unsteered_pod: Option<String>,
}

impl Misrouted {
    const REMEDY: &str =
        "restart kube-proxy, or the CNI's agent that replaces it, as after each restore of etcd";

    fn warning(&self) -> Option<Finding> {
        let reason = format!(
            "on this node, the Service `kubernetes` still leads to {}, which it no longer lists, so pods depend on their steering",
            list(&self.addresses)
        );
        (!self.addresses.is_empty()).then(|| Finding::warning(reason, Misrouted::REMEDY))
    }

    /// Why the path of pods does not work, if it does not.
    pub(super) fn failure(&self) -> Option<Finding> {
        let reason = format!(
            "some pods cannot be steered, such as {}, so the Service `kubernetes` sends them to {}, which has failed",
            self.unsteered_pod.as_ref()?,
            self.addresses.first()?
        );
        Some(Finding::unprotected(reason, Misrouted::REMEDY))
    }
}

#[derive(Default)]
pub(super) struct Problems {
    findings: RefCell<BTreeMap<Topic, Finding>>,
    check: RefCell<Option<PathCheck>>,
    counts: Cell<Counts>,
    pods: RefCell<Option<PodStatus>>,
    steering_ends: Cell<Option<Duration>>,
    misrouted: RefCell<Misrouted>,
    report: watch::Sender<RootReport>,
    reconcile_ended: Notify,
}

impl Problems {
    /// Sets or clears the problem for `topic`. An error that is not a [`Finding`] gets the level
    /// `degraded`.
    pub(super) fn update<T>(&self, topic: Topic, result: &Result<T>) {
        let mut findings = self.findings.borrow_mut();
        let Err(error) = result else {
            if let Some(finding) = findings.remove(&topic) {
                info!("resolved: {}", finding.reason);
            }
            return;
        };
        let Finding {
            level,
            reason,
            remedy,
        } = match error.downcast_ref::<Finding>() {
            Some(finding) => finding.clone(),
            None => Finding::degraded(
                format!("{error:#}"),
                "correct this, and the root service tries again",
            ),
        };
        let reason = printable(&reason[..reason.floor_char_boundary(MAX_REASON_BYTES)]);
        let finding = Finding::new(level, reason, printable(&remedy));
        if findings.get(&topic) != Some(&finding) {
            match level {
                // Connections bypass the agent for some seconds after each start of the redirect.
                Level::Protected if topic == Topic::Connections => info!("{finding}"),
                Level::Protected | Level::Degraded => warn!("{finding}"),
                Level::Unprotected => error!("{finding}"),
            }
            findings.insert(topic, finding);
        }
    }

    pub(super) fn set_misrouted(&self, misrouted: Misrouted) {
        let warning = misrouted
            .warning()
            .map_or(Ok(()), |finding| Err(finding.into()));
        self.update(Topic::Misrouted, &warning);
        self.misrouted.replace(misrouted);
    }

    pub(super) fn misrouted(&self) -> Misrouted {
        self.misrouted.borrow().clone()
    }

    pub(super) fn set_counts(&self, counts: Counts) {
        self.counts.set(counts);
    }

    /// `steering_ends` is the uptime at which the first rule of a steered pod expires.
    pub(super) fn publish_pods(&self, pods: Option<PodStatus>, steering_ends: Option<Duration>) {
        self.pods.replace(pods);
        self.steering_ends.set(steering_ends);
        self.update_report();
    }

    /// Whether, at the last check, a test connection to the load balancer's address reached an
    /// apiserver through the agent.
    pub(super) fn path_works(&self) -> bool {
        let check = self.check.borrow();
        check
            .as_ref()
            .is_some_and(|check| check.paths.host.iter().any(Result::is_ok))
    }

    /// Reports the root service's status and problems to the agent. Call it after each reconcile.
    pub(super) fn publish(&self) {
        self.update_report();
        self.reconcile_ended.notify_one();
    }

    /// Waits until the root service finishes a pass of its reconcile loop. Only one task may call
    /// this, because each pass wakes only one waiter.
    pub(super) async fn next_reconcile(&self) {
        self.reconcile_ended.notified().await;
    }

    pub(super) fn publish_check(&self, check: Option<PathCheck>) {
        self.check.replace(check);
        self.update_report();
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<RootReport> {
        self.report.subscribe()
    }

    fn update_report(&self) {
        let report = RootReport {
            findings: self.findings.borrow().values().cloned().collect(),
            check: self.check.borrow().clone(),
            counts: self.counts.get(),
            pods: self.pods.borrow().clone(),
            steering_ends: self.steering_ends.get(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            build: build_id().map(str::to_owned),
        };
        // Send only changes, so that the agent is not woken after every reconcile.
        if report != *self.report.borrow() {
            self.report.send_replace(report);
        }
    }
}
