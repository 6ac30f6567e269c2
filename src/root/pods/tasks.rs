//! Runs one task per pod to steer its API connections away from failed apiservers, so that a slow
//! pod delays no other pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use super::network::Obstacle;
use super::plan::SteeringPlan;
use super::planner::Planner;
use super::pod::{POD_SEARCH_INTERVAL, Pod, VisitOutcome};
use super::{names, namespace};
use crate::admin::status::PodStatus;
use crate::protection::verdict::Finding;
use crate::support::text::printable;
use crate::world::real::netlink;
use crate::world::shortage::SHORTAGE_REMEDY;

/// The time in which a new pod's network is normally complete.
const POD_START_TIME: Duration = Duration::from_secs(10);

/// The name of a pod's network namespace; [`None`] for the host network.
type Name = Option<String>;

pub(super) struct Tasks {
    pods: BTreeMap<Name, PodTask>,
    visited: mpsc::Sender<(Name, VisitOutcome)>,
    /// Only the outcomes that differ from the pod's last one.
    outcomes: mpsc::Receiver<(Name, VisitOutcome)>,
    resets: u64,
    /// Read at the first reset since a pod was found.
    names: Option<BTreeMap<String, String>>,
}

struct PodTask {
    found: Instant,
    outcome: VisitOutcome,
    /// When the pod's DNAT rule expires.
    steered_until: watch::Receiver<Instant>,
    _handle: AbortOnDropHandle<()>,
}

impl Tasks {
    pub(super) fn new() -> Tasks {
        let (visited, outcomes) = mpsc::channel(1);
        Tasks {
            pods: BTreeMap::new(),
            visited,
            outcomes,
            resets: 0,
            names: None,
        }
    }

    /// Starts the tasks of new pods, and ends those of deleted pods.
    pub(super) fn find_pods(&mut self, planner: &Planner) -> Result<()> {
        let names = namespace::names()
            .with_context(|| format!("cannot look for pods in {}", namespace::DIRECTORY))?;
        let names: BTreeSet<Name> = names.into_iter().map(Some).chain([None]).collect();
        self.pods.retain(|name, _| names.contains(name));
        for name in names {
            self.pods.entry(name).or_insert_with_key(|name| {
                self.names = None;
                let (plans, expiry) = (planner.plan.subscribe(), planner.expiry.subscribe());
                let (renewed, steered_until) = watch::channel(Instant::now());
                let visits =
                    visit_forever(name.clone(), plans, expiry, self.visited.clone(), renewed);
                PodTask {
                    found: Instant::now(),
                    outcome: VisitOutcome::default(),
                    steered_until,
                    _handle: AbortOnDropHandle::new(tokio::spawn(visits)),
                }
            });
        }
        Ok(())
    }

    /// Waits until a visit to any pod has a new outcome, and records it. Cancel-safe.
    pub(super) async fn next_outcome(&mut self) {
        let (name, outcome) = self.outcomes.recv().await.expect("`visited` is open");
        self.resets += outcome.resets;
        if outcome.resets > 0 {
            let (pod, count) = (describe(&name, outcome.address), outcome.resets);
            let names = self
                .names
                .get_or_insert_with(|| names::read(names::DIRECTORY.as_ref()));
            info!(
                name = name.as_ref().and_then(|network| names.get(network)),
                connections = count,
                "reset connections of {}",
                printable(&pod)
            );
        }
        if let Some(pod) = self.pods.get_mut(&name) {
            pod.outcome = outcome;
        }
    }

    /// Also returns the time until the first of the rules expires that count as in force.
    pub(super) fn status(&self) -> (PodStatus, Option<Duration>) {
        let mut status = PodStatus {
            resets: self.resets,
            ..PodStatus::default()
        };
        let (now, mut validities) = (Instant::now(), Vec::new());
        for (_, pod) in self.pods.iter().filter(|(name, _)| name.is_some()) {
            let validity = *pod.steered_until.borrow() - now;
            if pod.outcome.obstacle == Some(Obstacle::NoInterface) {
                continue;
            } else if pod.outcome.uses_load_balancer {
                status.uncovered += 1;
                status.using_load_balancer.extend(pod.outcome.address);
            } else if pod.outcome.is_steered && !validity.is_zero() {
                status.steered += 1;
                validities.push(validity);
            } else if pod.outcome.is_steered || pod.obstacle().is_some() {
                status.uncovered += 1;
            } else {
                status.untouched += 1;
            }
        }
        status.using_load_balancer.sort();
        (status, validities.into_iter().min())
    }

    /// Names a pod that has its network, and is not steered.
    pub(super) fn unsteered_pod(&self) -> Option<String> {
        let (name, pod) = self.pods.iter().find(|(name, pod)| {
            name.is_some()
                && !pod.outcome.is_steered
                && pod.outcome.obstacle != Some(Obstacle::NoInterface)
                && pod.found.elapsed() >= POD_START_TIME
        })?;
        Some(printable(&describe(name, pod.outcome.address)))
    }

    /// Reports problems with the failover of pods. Those of single pods are only warnings: an
    /// untrusted pod can cause them, and must not be able to degrade the node's verdict.
    pub(super) fn assess(&self) -> Result<()> {
        for pod in self.pods.values() {
            if let Some(Obstacle::NoThread(error)) = &pod.outcome.obstacle {
                let reason = format!("pods are not protected: {error}");
                bail!(Finding::degraded(reason, SHORTAGE_REMEDY));
            }
        }
        if self.pods.len() == 1 && netlink::has_peer_namespaces()? {
            bail!(Finding::warning(
                format!(
                    "no pod was found in {}, although this node has other networks",
                    namespace::DIRECTORY
                ),
                "if pods with their own network run here, make the container runtime use that directory",
            ));
        }
        for (name, pod) in &self.pods {
            let example = describe(name, pod.outcome.address);
            if let Some(obstacle) = pod.obstacle() {
                let reason = format!("some pods are not protected, such as {example}: {obstacle}");
                bail!(Finding::warning(
                    reason,
                    "run important controllers in other pods"
                ));
            }
            if pod.outcome.has_unknown_apiserver {
                bail!(Finding::warning(
                    format!(
                        "some pods can be steered but not reset, such as {example}: conntrack does not know their apiserver"
                    ),
                    "if this lasts and the CNI is Cilium, turn socketLB.hostNamespaceOnly or bpf.masquerade off",
                ));
            }
        }
        Ok(())
    }
}

impl PodTask {
    /// Why the pod cannot be steered. Not reported for a new pod, whose network may be incomplete.
    fn obstacle(&self) -> Option<&Obstacle> {
        let obstacle = self.outcome.obstacle.as_ref();
        obstacle.filter(|obstacle| {
            **obstacle != Obstacle::NoInterface && self.found.elapsed() >= POD_START_TIME
        })
    }
}

/// Identifies a pod by its IP address, because the root service has no permission to read pods from
/// the API. `kubectl get pods -A -o wide` maps addresses to names.
fn describe(name: &Name, address: Option<IpAddr>) -> String {
    match (name, address) {
        (None, _) => "the pods in the node's network".to_owned(),
        (Some(_), Some(address)) => format!("the pod {address}"),
        (Some(name), None) => format!("the pod in the network namespace {name}"),
    }
}

async fn visit_forever(
    name: Name,
    mut plans: watch::Receiver<Arc<SteeringPlan>>,
    expiry: watch::Receiver<Instant>,
    visited: mpsc::Sender<(Name, VisitOutcome)>,
    steered_until: watch::Sender<Instant>,
) {
    let (mut pod, found) = (Pod::new(name.clone()), Instant::now());
    loop {
        let plan = plans.borrow_and_update().clone();
        // The agent's request to avoid an apiserver expires unless it is repeated. Do not apply an
        // expired request, which can still be here if this process was suspended.
        if !plan.avoided.is_empty() && Instant::now() >= *expiry.borrow() {
            let _ = timeout(POD_SEARCH_INTERVAL, plans.changed()).await;
            continue;
        }
        let before = pod.outcome.clone();
        let mut pause = pod.visit(&plan).await;
        steered_until.send_replace(pod.steered_until);
        // Check a new pod again soon: a service mesh's init container may still add NAT rules.
        if found.elapsed() < POD_START_TIME {
            pause = pause.min(POD_START_TIME);
        }
        if pod.outcome != before || pod.outcome.resets > 0 {
            let _ = visited.send((name.clone(), pod.outcome.clone())).await;
        }
        let _ = timeout(pause, plans.changed()).await;
    }
}
