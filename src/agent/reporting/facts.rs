//! Gathers the facts that [`judge`] needs, and publishes its verdict through gossip and `/readyz`.

use std::time::Duration;

use tokio::time::timeout_at;
use tracing::info;

use super::root_problems::has_root_service;
use crate::agent::driver::EngineStatus;
use crate::agent::shared::{Conditions, SharedState, WaitingFor};
use crate::config::Config;
use crate::engine::Moment;
use crate::engine::policy::LASTING_FAULT_TIME;
use crate::gossip::Gossip;
use crate::protection::headroom::Headroom;
use crate::protection::verdict::{Facts, Finding, Level, Paths, Verdict, judge};
use crate::support::panics;

const NO_KEYS_REMEDY: &str = "the keys arrive once prismesh runs on a control-plane node. If that node \
                              does not have its apiserver's address, as behind NAT, set `apiservers` there";
/// How often a protected node computes its verdict without being asked. Rarely, because it wakes an
/// idle agent.
const PROTECTED_INTERVAL: Duration = Duration::from_secs(5);
/// The same for any other node. Often, because `enable` and rollouts wait for its recovery.
const TROUBLED_INTERVAL: Duration = Duration::from_secs(1);

impl SharedState {
    pub(crate) async fn follow_verdict(&self) -> ! {
        let mut level = Level::Unprotected;
        loop {
            let config = self.config.load_full();
            let before = std::mem::replace(&mut level, Level::Unprotected);
            if let Ok(engine) = self.engine_status().await {
                let is_refused = engine
                    .endpoints
                    .iter()
                    .any(|endpoint| endpoint.readiness_unknown);
                if is_refused != *self.is_probe_refused.borrow() {
                    self.is_probe_refused.send_replace(is_refused);
                }
                let verdict = self.verdict(&engine);
                self.update_readiness(&verdict);
                level = verdict.level;
                // Log a change of the verdict only if the redirect or the protection of pods is
                // configured. Without those, the line would only repeat other log lines.
                if level != before && config.needs_root_service() {
                    info!("this node is {}", verdict.headline());
                }
            }
            if let Some(gossip) = self.gossip.get() {
                gossip.set_verdict(level);
                let lacks_pods = has_root_service(&config) && config.steer_pods.is_none();
                let lacks_control_plane = self.conditions.lock().root.lacks_control_plane();
                gossip.set_gaps(lacks_pods, lacks_control_plane);
            }

            let pause = match level {
                Level::Protected => PROTECTED_INTERVAL,
                Level::Degraded | Level::Unprotected => TROUBLED_INTERVAL,
            };
            let _ = timeout_at(
                self.world.clock.next_tick(pause),
                self.verdict_wanted.notified(),
            )
            .await;
        }
    }

    fn update_readiness(&self, verdict: &Verdict) {
        let protects = verdict.level != Level::Unprotected
            && verdict.checked_s_ago.is_some()
            && self.routing.borrow().has_answering_apiserver();
        let mut conditions = self.conditions.lock();
        if protects {
            conditions.not_yet_protected = None;
        } else if let Some(text) = &mut conditions.not_yet_protected {
            *text = verdict.to_string();
        }
    }

    pub(super) fn verdict(&self, engine: &EngineStatus) -> Verdict {
        let config = self.config.load();
        let of_parts = self.findings_of_parts(engine);
        let isolation = self.gossip.get().and_then(Gossip::problem);

        let mut conditions = self.conditions.lock();
        let mut findings = conditions.findings();
        if config.ca.is_none() {
            findings.push(Finding::degraded(
                "no CA is configured: apiservers cannot be verified",
                "let `ca` name a readable file with the cluster's CA",
            ));
        }
        findings.extend(of_parts);
        // The keys come from the root service. If it reports a problem, name only that cause.
        let no_keys = match conditions.waiting.get(&WaitingFor::Keyring) {
            Some(reason)
                if conditions
                    .root
                    .findings
                    .iter()
                    .all(|finding| finding.level == Level::Protected) =>
            {
                // The agent has waited for the keys since its start.
                let is_lasting = self.world.clock.now() >= Moment::START + LASTING_FAULT_TIME;
                let level = match is_lasting {
                    true => Level::Degraded,
                    false => Level::Protected,
                };
                Some(Finding::new(level, reason, NO_KEYS_REMEDY))
            }
            _ => None,
        };
        let held = conditions
            .redirects
            .iter()
            .filter(|redirect| redirect.path().is_none());
        let pods = conditions.root.pods.as_ref();
        let mut verdict = judge(Facts {
            findings,
            endpoints: &engine.endpoints,
            excluded: &engine.excluded,
            paths: paths(&config, &conditions),
            check: conditions.root.check_for(&config),
            held_addresses: held.map(|redirect| redirect.address).collect(),
            pods_using_load_balancer: pods.map_or(&[], |pods| &pods.using_load_balancer),
            without_gossip: no_keys.or(isolation),
            is_gossip_off: config.gossip.is_none(),
            holds_evictions: !config.evict,
            paused_for: self.paused_for(),
        });

        if verdict.level == Level::Unprotected {
            let now = self.world.clock.now();
            let since = *conditions.unprotected_since.get_or_insert(now);
            verdict.unprotected_s = Some(now.since(since).as_secs_f64());
        } else {
            conditions.unprotected_since = None;
        }
        verdict
    }

    /// Warns if the apiservers have long had too little CPU for a failover.
    pub(super) fn shortage(&self, engine: &EngineStatus) -> Option<Finding> {
        let headroom = Headroom::of(&engine.endpoints, engine.cluster_size);
        let reason = self
            .conditions
            .lock()
            .shortage
            .update(self.world.clock.now(), headroom)?;
        Some(Finding::warning(
            reason,
            "add CPU, or controllers can then lose their leases",
        ))
    }

    fn findings_of_parts(&self, engine: &EngineStatus) -> Vec<Finding> {
        let mut all = Vec::from_iter(self.shortage(engine));
        for reason in self.missing_addresses() {
            all.push(Finding::degraded(
                reason,
                "add the address, or correct the setting",
            ));
        }
        for reason in self.store.notes() {
            all.push(Finding::degraded(
                reason,
                "check the disk and the directory's owner",
            ));
        }
        all.extend(engine.state_file_problem.clone());
        if let Some(count @ 1..) = panics::survived() {
            all.push(Finding::warning(
                format!("panics in gossip since the start: {count}"),
                "report this bug with `prismesh bundle`",
            ));
        }
        for reason in &engine.notes {
            all.push(Finding::warning(
                reason,
                "check the configured addresses of all nodes",
            ));
        }
        // A DNS failure is only a warning, because the agent keeps the last resolved addresses. The
        // root service checks separately whether clients can still connect.
        for (name, reason) in &*self.unresolved.borrow() {
            all.push(Finding::warning(
                format!("{name} cannot be resolved: {reason}"),
                "check /etc/hosts and each server in /etc/resolv.conf",
            ));
        }
        all
    }
}

/// Whether the redirects and the protection of pods work, as far as the agent can tell.
fn paths(config: &Config, conditions: &Conditions) -> Paths {
    let mut paths = Paths::default();
    for redirect in &conditions.redirects {
        paths.host.extend(redirect.path());
    }
    if config.steer_pods.is_some() {
        paths.pods.push(if conditions.root_links > 0 {
            Ok(())
        } else {
            Err(Finding::unprotected(
                "pods are not protected: the agent does not reach the root service",
                "if this lasts, read the root service's log and restart it",
            ))
        });
    }
    if let Some(host) = &config.redirect
        && conditions.redirects.is_empty()
    {
        paths.host.push(Err(Finding::unprotected(
            format!("{host} is not redirected: the agent has no address for it"),
            "if this lasts, repair DNS, or add the name to /etc/hosts",
        )));
    }
    paths
}
