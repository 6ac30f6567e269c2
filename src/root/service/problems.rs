//! What the service cannot do at the moment. Each problem is logged once, and is part of the node's
//! verdict for as long as it lasts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result};
use tokio::sync::Notify;

use crate::admin::status::PodStatus;
use crate::agent::root_problems::{Counts, PathCheck, RootReport};
use crate::agent::service_manager::is_logging_to_journal;
use crate::engine::verdict::{Finding, Level};
use crate::report::output::{print_error, print_with_priority};
use crate::root::state::{File, Writer};
use crate::root::user::Account;
use crate::support::text::printable;

/// An error may quote a long answer of a server.
const MAX_REASON_BYTES: usize = 1_000;

/// A part of the service's work. Each part has at most one problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Files,
    Rules,
    User,
    Membership,
    Api,
    Rights,
    Secret,
    Repair,
    Endpoint,
    Hosts,
    ControlPlane,
    Connections,
    Pods,
    Publishing,
}

#[derive(Default)]
pub(super) struct Problems {
    findings: RefCell<BTreeMap<Topic, Finding>>,
    check: RefCell<Option<PathCheck>>,
    counts: Cell<Counts>,
    pods: Cell<Option<PodStatus>>,
    pass_ended: Notify,
}

impl Problems {
    /// Records the result of the latest attempt. An error that is no [`Finding`] makes the node
    /// degraded.
    pub(super) fn update<T>(&self, topic: Topic, result: &Result<T>) {
        let mut findings = self.findings.borrow_mut();
        let Err(error) = result else {
            if let Some(finding) = findings.remove(&topic) {
                print_error(&format!("resolved: {}", finding.reason));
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
            // The journal reads the priorities "warning" and "error" from this prefix: see sd-daemon(3).
            let priority = match level {
                _ if !is_logging_to_journal() => "",
                Level::Protected => "<4>",
                Level::Degraded | Level::Unprotected => "<3>",
            };
            print_with_priority(priority, &finding.to_string());
            findings.insert(topic, finding);
        }
    }

    pub(super) fn set_counts(&self, counts: Counts) {
        self.counts.set(counts);
    }

    pub(super) fn set_pods(&self, pods: Option<PodStatus>) {
        self.pods.set(pods);
    }

    /// Whether a client of the load balancer reached an apiserver through the agent at the last check.
    pub(super) fn path_works(&self) -> bool {
        let check = self.check.borrow();
        (check.as_ref()).is_some_and(|check| check.paths.host.iter().any(Result::is_ok))
    }

    /// Writes the report that the agent reads. To be called after each pass.
    pub(super) async fn publish(&self, agent: Account) {
        self.update(Topic::Publishing, &self.write(agent).await);
        self.pass_ended.notify_one();
    }

    /// Waits for the end of a pass. Only one task may wait.
    pub(super) async fn next_pass(&self) {
        self.pass_ended.notified().await;
    }

    pub(super) async fn publish_check(&self, agent: Account, check: Option<PathCheck>) {
        self.check.replace(check);
        self.update(Topic::Publishing, &self.write(agent).await);
    }

    /// Does not wait for the disk, which etcd may share: the report changes with each check, and
    /// is worthless after a reboot.
    async fn write(&self, agent: Account) -> Result<()> {
        let _lock = Writer::lock(agent.group).await?;
        let json = serde_json::to_vec(&RootReport {
            findings: self.findings.borrow().values().cloned().collect(),
            check: self.check.borrow().clone(),
            counts: self.counts.get(),
            pods: self.pods.get(),
        })?;
        if matches!(File::Problems.read(), Ok(Some(old)) if old == json) {
            return Ok(());
        }
        let path = File::Problems.path();
        let draft = format!("{path}.new");
        fs::write(&draft, json)
            .and_then(|()| fs::set_permissions(&draft, Permissions::from_mode(0o644)))
            .and_then(|()| fs::rename(&draft, &path))
            .with_context(|| format!("cannot write {path}"))
    }
}
