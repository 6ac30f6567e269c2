//! Keeps the load balancer's name in `/etc/hosts` while DNS does not resolve it.
//!
//! Deleting a cloud load balancer also deletes its DNS name. Clients then fail before they send a
//! packet that could be redirected. With the last known addresses, they reach the agent again.
//!
//! [`dns`] observes the name, [`outage`] decides whether the entry is needed, [`entry`] computes
//! the text, and [`mod@file`] writes it. The last addresses are kept on disk, because the entry does not
//! survive every reboot: the service removes it at a shutdown, and cloud-init rewrites the file.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use self::fallback::Fallback;
use self::file::HostsFile;
use crate::config::Host;
use crate::root::node::state::Reloads;
use crate::root::node::user::Account;
use crate::root::problems::{Problems, Topic};

mod dns;
mod entry;
mod fallback;
mod file;
mod outage;

/// How soon a change of `/etc/hosts` is noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn run(agent: Account, problems: &Problems, mut reloads: Reloads) -> ! {
    let file = HostsFile::new();
    let mut name = next_name(&mut reloads, None).await;
    loop {
        // If the load balancer's configured name changes, cancel any running DNS lookup, so that
        // its result cannot put the old name back into `/etc/hosts`.
        name = tokio::select! {
            next = next_name(&mut reloads, Some(&name)) => next,
            never = follow(name.as_deref(), &file, agent, problems) => never,
        };
    }
}

/// Removes prismesh's entry from `/etc/hosts`. The load balancer's last known addresses stay on
/// disk: the node may only be rebooting, and need them to write the entry again.
pub(crate) fn remove() -> Result<()> {
    HostsFile::new().set_entry("")
}

/// Waits for the load balancer's DNS name in the configuration to differ from `current`, and
/// returns the new name: `None` if the `/etc/hosts` fallback is off or no name is redirected. Pass
/// `None` as `current` to wait only for the first configuration.
async fn next_name(reloads: &mut Reloads, current: Option<&Option<String>>) -> Option<String> {
    loop {
        if let Some(config) = &*reloads.borrow_and_update() {
            let name = match config.redirect.as_ref().map(|endpoint| &endpoint.host) {
                Some(Host::Name(name)) if config.hosts_fallback => Some(name.clone()),
                _ => None,
            };
            if current != Some(&name) {
                return name;
            }
        }
        reloads.changed().await.expect("the reconciles never end");
    }
}

async fn follow(name: Option<&str>, file: &HostsFile, agent: Account, problems: &Problems) -> ! {
    let mut fallback = loop {
        match name.map(Fallback::load).transpose() {
            Ok(fallback) => break fallback,
            failed => problems.update(Topic::Hosts, &failed),
        }
        sleep(POLL_INTERVAL).await;
    };
    loop {
        let version = file::version();
        let result = match &mut fallback {
            Some(fallback) => fallback.update(file, agent).await,
            None => fallback::clear(file, agent).await,
        };
        problems.update(Topic::Hosts, &result);

        loop {
            sleep(POLL_INTERVAL).await;
            let is_due = fallback.as_ref().map_or(result.is_err(), Fallback::is_due);
            if is_due || file::version() != version {
                break;
            }
        }
    }
}
