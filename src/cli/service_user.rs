//! Lets root read files as the user of the service, so that a check finds what the service would
//! find.
//!
//! Accounts are read from `/etc/passwd` and `/etc/group`. The C library's functions would load the
//! machine's NSS modules, which can crash a statically linked program.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid, setgroups};

use super::output::Failure;
use crate::config::{Setting, Sources};
use crate::world::{Store as _, real};

/// The account that the packages create.
const ACCOUNT: &str = "prismesh";

/// The whole process acts as this user until the value is dropped.
pub(super) struct ServiceUser {
    pub(super) name: String,
    previous_group: Gid,
}

impl ServiceUser {
    /// Becomes the owner of the state directory. Before the first start that directory does not
    /// exist; with the packages' configuration file, the packages' account is then assumed.
    /// [`None`] if this process is not root, or if the service runs as root.
    pub(super) async fn assume(sources: &Sources) -> Result<Option<ServiceUser>, Failure> {
        if !geteuid().is_root() {
            return Ok(None);
        }
        let (settings, _) = sources.merge(&real::Files).await?;
        let accounts = entries("/etc/passwd");
        let is_packaged = sources.file.as_deref() == Some(Path::new(Sources::DEFAULT_FILE));
        let owner = match settings.text(Setting::StateDir) {
            Some(path) => real::Files
                .access(Path::new(&path))
                .await
                .ok()
                .map(|state| state.owner),
            None => None,
        };
        let user = owner.or_else(|| {
            accounts
                .iter()
                .find(|(name, ..)| is_packaged && name == ACCOUNT)
                .map(|(_, id, _)| *id)
        });
        let Some(user) = user.filter(|user| *user != 0) else {
            return Ok(None);
        };
        let account = accounts.into_iter().find(|(_, id, _)| *id == user);
        // In containers, a user without an account usually has a group of the same number.
        let (name, group) = account.map_or((user.to_string(), user), |(name, _, group)| {
            (name, group.parse().unwrap_or(user))
        });
        let groups = entries("/etc/group")
            .into_iter()
            .filter(|(.., members)| members.split(',').any(|member| member == name));
        let groups: Vec<Gid> = groups.map(|(_, id, _)| id.into()).collect();
        let assumed = ServiceUser {
            name,
            previous_group: getegid(),
        };
        let changed = setgroups(&groups)
            .and_then(|()| setegid(group.into()))
            .and_then(|()| seteuid(user.into()));
        changed.with_context(|| {
            format!(
                "cannot act as user {}, which runs the service",
                assumed.name
            )
        })?;
        Ok(Some(assumed))
    }
}

impl Drop for ServiceUser {
    fn drop(&mut self) {
        // Cannot fail: the saved user is root.
        let _ = seteuid(Uid::from_raw(0)).and_then(|()| setegid(self.previous_group));
    }
}

/// The name, the id and the fourth field of each line: a user's group, or a group's members.
fn entries(path: &str) -> Vec<(String, u32, String)> {
    let entry = |line: &str| match line.split(':').collect::<Vec<_>>()[..] {
        [name, _, id, fourth, ..] => Some((name.to_owned(), id.parse().ok()?, fourth.to_owned())),
        _ => None,
    };
    fs::read_to_string(path)
        .unwrap_or_default()
        .lines()
        .filter_map(entry)
        .collect()
}
