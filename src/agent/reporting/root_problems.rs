//! The report that the root service sends to the agent: the problems it has found, and the result
//! of its last test that redirected clients reach the agent.
//!
//! The agent keeps the last report while the service is frozen or stopped. The report therefore
//! says when, and for which configuration, the test ran, so that the agent can detect a stale
//! result.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::admin::status::PodStatus;
use crate::config::Config;
use crate::protection::verdict::{Finding, LastPathCheck, Paths};
use crate::support::metrics::{Kind, Metrics};
use crate::world::real::{build_id, uptime};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RootReport {
    pub(crate) findings: Vec<Finding>,
    pub(crate) check: Option<PathCheck>,
    pub(crate) counts: Counts,
    /// Counts of this node's pods by state; [`None`] without the setting `steer-pods`.
    pub(crate) pods: Option<PodStatus>,
    /// The machine's [`uptime`] at which the first of the steered pods' rules expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) steering_ends: Option<Duration>,
    /// The root service's version.
    pub(crate) version: String,
    /// Its [`build_id`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) build: Option<String>,
}

/// Counts of the connection resets and redirect repairs made since the root service started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Counts {
    pub(crate) bypass_resets: u64,
    pub(crate) lost_resets: u64,
    pub(crate) rule_repairs: u64,
    pub(crate) conntrack_repairs: u64,
}

impl Counts {
    pub(crate) fn export(&self, metrics: &mut Metrics) {
        metrics.add(
            Kind::Counter,
            "prismesh_redirect_resets_total",
            "Connections that the root service reset, because they bypassed the agent or had lost it",
            ["reason"],
            [(["bypass".into()], self.bypass_resets), (["lost".into()], self.lost_resets)],
        );
        metrics.add(
            Kind::Counter,
            "prismesh_redirect_repairs_total",
            "Times that the redirect's rules, or its entries in conntrack, had to be restored",
            ["object"],
            [
                (["rules".into()], self.rule_repairs),
                (["conntrack".into()], self.conntrack_repairs),
            ],
        );
    }
}

impl PodStatus {
    pub(crate) fn export(&self, metrics: &mut Metrics) {
        metrics.add(
            Kind::Gauge,
            "prismesh_pods",
            "Pods with a network of their own, by whether the root service steers them now, or cannot cover them",
            ["state"],
            [
                (["untouched".into()], self.untouched),
                (["steered".into()], self.steered),
                (["uncovered".into()], self.uncovered),
            ],
        );
        let help =
            "Connections of pods that the root service reset, because their apiserver had failed";
        metrics.counter("prismesh_pod_resets_total", help, self.resets);
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PathCheck {
    /// When the check was made, as the machine's [`uptime`].
    at: Duration,
    subject: String,
    pub(crate) paths: Paths,
}

impl PathCheck {
    /// Records `paths`, the results of the root service's test that clients reach the agent. The
    /// timestamp is the machine's uptime; returns [`None`] if that cannot be read from `/proc`.
    pub(crate) fn new(config: &Config, paths: Paths) -> Option<PathCheck> {
        Some(PathCheck {
            at: uptime()?,
            subject: subject(config),
            paths,
        })
    }
}

impl RootReport {
    /// The connections that were reset as bypassing, as lost, and in pods.
    pub(crate) fn resets(&self) -> [u64; 3] {
        let in_pods = self.pods.as_ref().map_or(0, |pods| pods.resets);
        [self.counts.bypass_resets, self.counts.lost_resets, in_pods]
    }

    /// Whether control-plane components were seen not to use the agent.
    pub(crate) fn lacks_control_plane(&self) -> bool {
        self.check
            .as_ref()
            .is_some_and(|check| matches!(check.paths.control_plane, Some(Err(_))))
    }

    /// A root service of another build may not understand the agent's orders.
    pub(crate) fn check_build(&self) -> Option<Finding> {
        let (own, other) = (env!("CARGO_PKG_VERSION"), &self.version);
        let builds = build_id().zip(self.build.as_deref());
        let reason = if *self == RootReport::default() {
            return None;
        } else if other != own {
            format!("the agent is version {own}, but the root service is {other}")
        } else if builds.is_some_and(|(own, other)| own != other) {
            format!("the agent and the root service are different builds of version {own}")
        } else {
            return None;
        };
        let advice = "run `systemctl restart prismesh-root prismesh`";
        Some(Finding::degraded(reason, advice))
    }

    /// The counts of pods. Rules that a stalled root service may not have renewed do not count.
    pub(crate) fn current_pods(&self) -> Option<PodStatus> {
        let mut pods = self.pods.clone()?;
        if self.steering_ends.is_some_and(|end| uptime() > Some(end)) {
            pods.uncovered += pods.steered;
            pods.steered = 0;
        }
        Some(pods)
    }

    /// The result and age of the root service's last check that clients reach the agent. A check
    /// made for a different configuration counts as missing.
    pub(crate) fn check_for(&self, config: &Config) -> LastPathCheck {
        if !has_root_service(config) {
            LastPathCheck::NotNeeded
        } else if let Some(check) = &self.check
            && check.subject == subject(config)
            && let Some(age) = uptime().and_then(|now| now.checked_sub(check.at))
        {
            LastPathCheck::Made {
                age,
                paths: check.paths.clone(),
            }
        } else {
            LastPathCheck::Missing
        }
    }
}

pub(crate) fn has_root_service(config: &Config) -> bool {
    config.needs_root_service() || config.is_managed()
}

/// Joins the settings `cluster`, `redirect` and `steer-pods` into one string. The root service
/// stores the string with each check that clients reach the agent, so that the agent can ignore a
/// check made with other settings.
fn subject(config: &Config) -> String {
    let mut words = vec![config.cluster.clone()];
    words.extend(config.redirect.as_ref().map(ToString::to_string));
    words.extend(config.steer_pods.map(|pods| format!("pods={pods}")));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_service_of_another_version_is_named() {
        let finding = |version: &str| {
            let report = RootReport {
                version: version.to_owned(),
                ..RootReport::default()
            };
            report.check_build().map(|finding| finding.reason)
        };
        assert!(finding("9.9").unwrap().ends_with("the root service is 9.9"));
        assert_eq!(finding(env!("CARGO_PKG_VERSION")), None);
        assert_eq!(RootReport::default().check_build(), None);
    }

    #[test]
    fn a_root_service_of_another_build_is_named() {
        for (build, differs) in [(Some("0123"), true), (build_id(), false), (None, false)] {
            let report = RootReport {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                build: build.map(str::to_owned),
                ..RootReport::default()
            };
            let reason = report.check_build().map(|finding| finding.reason);
            let names_builds = reason.map(|reason| reason.contains("different builds"));
            assert_eq!(names_builds, differs.then_some(true), "{build:?}");
        }
    }
}
