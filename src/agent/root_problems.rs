//! The report of the root service. The service has no port of its own, so it writes the report to a
//! file beside the agent's configuration.
//!
//! The file outlives the service and a reboot. It therefore says when, and for which configuration,
//! the clients' path was checked.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::admin::status::PodStatus;
use crate::config::{AGENT_FILE, Config, MAX_FILE_BYTES, is_roots_file};
use crate::engine::verdict::{Check, Finding, Paths};
use crate::support::metrics::{Kind, Metrics};
use crate::world::Store;
use crate::world::real::Uptime;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RootReport {
    pub(crate) findings: Vec<Finding>,
    pub(crate) check: Option<PathCheck>,
    #[serde(default)]
    pub(crate) counts: Counts,
    /// [`None`] without the setting `steer-pods`.
    #[serde(default)]
    pub(crate) pods: Option<PodStatus>,
}

/// What has happened to the redirect since the service started.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Counts {
    pub(crate) bypass_resets: u64,
    pub(crate) lost_resets: u64,
    pub(crate) rule_repairs: u64,
    pub(crate) conntrack_repairs: u64,
}

impl Counts {
    pub(super) fn export(&self, metrics: &mut Metrics) {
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
    pub(super) fn export(&self, metrics: &mut Metrics) {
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

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PathCheck {
    at: Uptime,
    subject: String,
    pub(crate) paths: Paths,
}

impl PathCheck {
    /// A check that has just ended; [`None`] without `/proc`.
    pub(crate) fn new(config: &Config, paths: Paths) -> Option<PathCheck> {
        Some(PathCheck {
            at: Uptime::now()?,
            subject: subject(config),
            paths,
        })
    }
}

impl RootReport {
    /// A file that is missing, or was cut short by a power loss, gives a report without a check.
    pub(super) async fn read(config: &Config, store: &dyn Store) -> RootReport {
        let Some(path) = path(config) else {
            return RootReport::default();
        };
        let json = store.read(&path, MAX_FILE_BYTES).await;
        serde_json::from_slice(&json.unwrap_or_default()).unwrap_or_default()
    }

    /// What the report proves now, for an agent with this configuration.
    pub(super) fn check_for(&self, config: &Config) -> Check {
        if path(config).is_none() {
            Check::NotNeeded
        } else if let Some(check) = &self.check
            && check.subject == subject(config)
            && let Some(age) = check.at.elapsed()
        {
            Check::Made {
                age,
                paths: check.paths.clone(),
            }
        } else {
            Check::Missing
        }
    }
}

fn path(config: &Config) -> Option<PathBuf> {
    beside_config(config, "problems")
}

/// A file in the root service's directory; [`None`] if the agent runs without that service.
pub(super) fn beside_config(config: &Config, name: &str) -> Option<PathBuf> {
    let beside = match config.file.as_deref() {
        Some(file) if is_roots_file(file) => file,
        // Only the root service loads rules, wherever the agent's settings come from.
        _ if config.needs_root_service() => Path::new(AGENT_FILE),
        _ => return None,
    };
    Some(beside.with_file_name(name))
}

/// The settings that say which clients are to be protected.
fn subject(config: &Config) -> String {
    let mut words = vec![config.cluster.clone()];
    words.extend(config.redirect.as_ref().map(ToString::to_string));
    words.extend(config.steer_pods.map(|pods| format!("pods={pods}")));
    words.join(" ")
}
