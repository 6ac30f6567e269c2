//! *Rebalances* working HTTP/2 connections: resets them, so that their clients connect to a
//! preferred upstream. Only new connections are routed, and a kubelet keeps its connection for
//! weeks. Without rebalancing, it would stay wherever the last fault has sent it.
//!
//! A connection is rebalanced only for a [cause](RebalanceCause). How soon depends on its upstream:
//!
//! | upstream | rebalancing begins | a busy connection |
//! |---|---|---|
//! | a *detour*: the load balancer, a ready last resort, or an excluded address | after [`DETOUR_DELAY`] | is reset after [`TIMEOUT`] |
//! | a last resort that has been unready for five minutes | after the [`STABILIZATION_WINDOW`] | stays |
//! | any other apiserver | after the [`STABILIZATION_WINDOW`], for connections that are older than the setting `rebalance-after` | stays |
//!
//! The proxy cannot see requests inside TLS, so it cannot tell a controller from a script. The age
//! stands in for that. By default, an apiserver ends a watch after 30 to 60 minutes (kube-apiserver's
//! `--min-request-timeout`), so a client that keeps its connection for an hour can resume.
//!
//! The proxy guesses that a connection is idle if the upstream sent last and both sides have
//! paused. A request that has waited for [`CLIENT_PAUSE`] can look like that, and then fails.
//! Connections without HTTP/2, such as `kubectl exec`, are never rebalanced.
//!
//! The engine asks the proxy for one reset at a time, so there is nothing to cancel if the
//! apiservers fail midway.

use std::collections::BTreeMap;
use std::time::Duration;

use super::assessment::Assessment;
use super::endpoint::Endpoint;
use super::event::{
    Configuration, Effect, RebalanceCause, RebalanceOrder, ResetOrder, ResetResult,
};
use super::jitter::Jitter;
use super::policy::LASTING_FAULT_TIME;
use super::time::Moment;

/// How long a better apiserver must be available before connections leave a detour. The delay also
/// lets an apiserver that is shutting down close its connections itself.
const DETOUR_DELAY: Duration = Duration::from_secs(60);
/// How long the preferred upstreams must have been the same, and faultless, before connections
/// return to them. This keeps connections off an apiserver that restarts repeatedly.
const STABILIZATION_WINDOW: Duration = Duration::from_mins(5);
/// A shorter change of the preferred upstreams, which one late ping causes, does not restart the
/// stabilization window.
const MAX_INTERRUPTION: Duration = Duration::from_secs(4);
/// The resets of one endpoint's connections are spread over this period.
const SPREAD: Duration = Duration::from_secs(240);
/// The minimum time between two reset requests to the proxy for one endpoint.
const ORDER_INTERVAL: Duration = Duration::from_millis(50);
/// A connection counts as idle, and may be reset, if its client has received a response and has
/// sent nothing for this long.
///
/// Keep this below 2 s, or a leader that renews its lease every 2 s would never be idle. Keep it at
/// 1 s or more, because client-go lists all objects again if a watch ends within its first second
/// without an event (`handleAnyWatch` in client-go's tools/cache/reflector.go).
const CLIENT_PAUSE: Duration = Duration::from_secs(1);
/// How long the proxy waits for an idle moment of a connection on a detour. After that, it resets
/// the connection even in the middle of a request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after the proxy has found nothing to rebalance, before the engine looks again.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How often the engine looks for an idle moment of a connection that may stay.
const BUSY_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

impl RebalanceOrder {
    /// Why a connection to `upstream` should be rebalanced; [`None`] if it should stay.
    ///
    /// `available` holds the upstreams that were [available](super::Upstream::is_available) when
    /// the connection was opened, if that is known.
    pub(crate) fn cause(
        &self,
        upstream: Endpoint,
        available: Option<&[Endpoint]>,
    ) -> Option<RebalanceCause> {
        if !self.preferred.contains(&upstream) {
            return Some(self.detour.unwrap_or(RebalanceCause::NotPreferred));
        }
        // This evens out the shares after a restart.
        let available = available?;
        let mut others = self.preferred.iter().filter(|other| **other != upstream);
        let missed = others.find(|other| !available.contains(other))?;
        Some(RebalanceCause::WasUnavailable(*missed))
    }
}

#[derive(Debug)]
pub(super) struct Rebalancer {
    window: StabilizationWindow,
    /// Since when each detour has been one.
    detours: BTreeMap<Endpoint, Moment>,
    running: BTreeMap<Endpoint, Progress>,
    jitter: Jitter,
}

/// An endpoint whose connections may be rebalanced.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) connections: u32,
    /// Set if the endpoint is a detour, which all connections must leave.
    pub(super) detour: Option<RebalanceCause>,
    /// Younger connections stay.
    pub(super) min_age: Duration,
}

/// Why all connections must leave this endpoint once an apiserver is ready; [`None`] if they need not.
fn detour(endpoint: &Assessment, is_left_out: bool) -> Option<RebalanceCause> {
    if is_left_out {
        Some(RebalanceCause::Excluded)
    } else if endpoint.is_load_balancer() {
        Some(RebalanceCause::LoadBalancer)
    } else if endpoint.entry.is_last_resort() && endpoint.is_ready() {
        // A last resort that is not ready may be shutting down, and will then close its
        // connections itself.
        Some(RebalanceCause::LastResort)
    } else {
        None
    }
}

/// Returns the endpoints whose connections may be rebalanced, and whether all `preferred` upstreams
/// are faultless.
pub(super) fn origins(
    all: &[Assessment],
    preferred: &[Endpoint],
    is_left_out: impl Fn(Endpoint) -> bool,
    configuration: &Configuration,
) -> (BTreeMap<Endpoint, Origin>, bool) {
    let detour = |endpoint: &Assessment| detour(endpoint, is_left_out(endpoint.endpoint));
    let targets = || {
        all.iter()
            .filter(|target| preferred.contains(&target.endpoint))
    };
    let has_target = !preferred.is_empty()
        && targets().all(|target| target.is_ready() && detour(target).is_none());

    let mut origins = BTreeMap::new();
    for endpoint in all {
        let detour = detour(endpoint);
        // Clients leave the load balancer only if the operator has enabled the redirect.
        if detour == Some(RebalanceCause::LoadBalancer) && !configuration.has_redirect {
            continue;
        }
        // A shutdown also makes an apiserver an unready last resort, but is over sooner.
        let is_abandoned =
            endpoint.entry.is_last_resort() && endpoint.unready_time >= LASTING_FAULT_TIME;
        let min_age = match (detour, configuration.rebalance_after) {
            (Some(_), _) if has_target => Duration::ZERO,
            (None, _) if is_abandoned && configuration.evicts => Duration::ZERO,
            (None, Some(age)) if configuration.evicts => age,
            _ => continue,
        };
        let origin = Origin {
            connections: endpoint.connections,
            detour,
            min_age,
        };
        origins.insert(endpoint.endpoint, origin);
    }
    (
        origins,
        has_target && targets().all(Assessment::is_faultless),
    )
}

/// A period in which the preferred upstreams have been the same, and faultless, apart from short
/// interruptions.
#[derive(Debug, Default)]
struct StabilizationWindow {
    preferred: Vec<Endpoint>,
    began: Moment,
    last_seen: Moment,
}

impl StabilizationWindow {
    /// Returns whether this moment belongs to the window, and is not an interruption.
    fn update(&mut self, now: Moment, preferred: &[Endpoint], is_faultless: bool) -> bool {
        if now >= self.last_seen + MAX_INTERRUPTION {
            self.preferred = preferred.to_vec();
            self.began = now;
        }
        let is_stable = is_faultless && self.preferred == preferred;
        if is_stable {
            self.last_seen = now;
        }
        is_stable
    }
}

/// The progress of rebalancing one endpoint's connections.
#[derive(Debug)]
struct Progress {
    /// The proxy has reported that no connection remains to be rebalanced.
    is_complete: bool,
    /// When the next connection is due to be reset, if it is idle.
    turn: Moment,
    /// The time between two resets.
    gap: Duration,
    next_order: Moment,
}

impl Rebalancer {
    pub(super) fn new(seed: u64) -> Rebalancer {
        Rebalancer {
            window: StabilizationWindow::default(),
            detours: BTreeMap::new(),
            running: BTreeMap::new(),
            jitter: Jitter::new(seed),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Moment> {
        self.running
            .values()
            .map(|running| running.next_order)
            .min()
    }

    /// Asks the proxy for the resets that are due. `is_faultless` means that the `preferred`
    /// upstreams are all ready, listed apiservers that have shown no fault lately.
    pub(super) fn update(
        &mut self,
        now: Moment,
        preferred: &[Endpoint],
        is_faultless: bool,
        mut origins: BTreeMap<Endpoint, Origin>,
        effects: &mut Vec<Effect>,
    ) {
        let is_stable = self.window.update(now, preferred, is_faultless);
        self.detours.retain(|endpoint, _| {
            origins
                .get(endpoint)
                .is_some_and(|origin| origin.detour.is_some())
        });
        origins.retain(|endpoint, origin| {
            let start = match origin.detour {
                Some(_) => *self.detours.entry(*endpoint).or_insert(now) + DETOUR_DELAY,
                None => self.window.began + STABILIZATION_WINDOW,
            };
            now >= start && origin.connections > 0
        });
        // Shortly after the proxy has reported that no connection remains, the loop below starts
        // over, because another one may reach the age at any time.
        self.running.retain(|endpoint, running| {
            origins.contains_key(endpoint) && !(running.is_complete && now >= running.next_order)
        });
        for (endpoint, origin) in origins {
            // Resets are evenly spaced, starting at a random offset.
            let running = self.running.entry(endpoint).or_insert_with(|| {
                let gap = (SPREAD / origin.connections).max(ORDER_INTERVAL);
                let turn = now + gap.mul_f64(self.jitter.next());
                Progress {
                    is_complete: false,
                    turn,
                    gap,
                    next_order: turn,
                }
            });
            if now < running.next_order {
                continue;
            }
            let mut pause = CLIENT_PAUSE;
            if origin.detour.is_some() {
                running.next_order = now + ORDER_INTERVAL;
                // A busy client may never be idle for `CLIENT_PAUSE`, so shrink the pause to zero.
                let patience = (running.turn + TIMEOUT).since(now);
                pause = pause.mul_f64(patience.div_duration_f64(TIMEOUT));
            } else {
                // A busy connection may stay for weeks, so ask rarely.
                running.next_order = now + BUSY_RECHECK_INTERVAL;
                // Turns that pass meanwhile are not made up for in a burst.
                running.turn = now;
            }
            if origin.detour.is_some() || is_stable {
                let order = RebalanceOrder {
                    pause,
                    min_age: origin.min_age,
                    preferred: preferred.to_vec(),
                    detour: origin.detour,
                };
                effects.push(Effect::Reset(endpoint, ResetOrder::Rebalance(order)));
            }
        }
    }

    pub(super) fn handle_result(&mut self, now: Moment, result: ResetResult) {
        let Some(running) = self.running.get_mut(&result.endpoint) else {
            return;
        };
        running.is_complete = result.spared == 0;
        if running.is_complete {
            running.next_order = now + RESTART_DELAY;
        } else if result.reset > 0 {
            running.turn += running.gap;
            running.next_order = running.turn.max(now + ORDER_INTERVAL);
        }
    }
}
