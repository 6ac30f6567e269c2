//! Root, the agent's account, and how root acts as another user.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid, setgroups};

use crate::report::user::{entries, service_account};
use crate::world::{Store as _, real};

#[derive(Clone, Copy, Default)]
pub(super) struct Account {
    pub(super) user: u32,
    pub(super) group: u32,
}

impl Account {
    /// The account that the package or `enable` has created.
    pub(super) fn of_agent() -> Result<Account> {
        let (user, group) = service_account()?;
        Ok(Account { user, group })
    }
}

pub(super) fn check_is_root() -> Result<()> {
    ensure!(geteuid().is_root(), "run this command as root");
    Ok(())
}

/// Fails if another user can change this file, or a directory or link on the way to it.
pub(super) async fn check_only_root_can_write(file: &Path) -> Result<()> {
    const WRITABLE_BY_OTHERS: u32 = 0o022;
    const STICKY: u32 = 0o1000;
    let cannot_examine = || format!("cannot examine {}", file.display());
    let target = file.canonicalize().with_context(cannot_examine)?;
    for (depth, path) in file
        .ancestors()
        .enumerate()
        .chain(target.ancestors().enumerate())
    {
        let found = path.metadata().with_context(cannot_examine)?;
        // In a directory such as /tmp, users cannot replace a directory of root's.
        let is_safe =
            found.mode() & WRITABLE_BY_OTHERS == 0 || (depth > 1 && found.mode() & STICKY != 0);
        let path = path.display();
        ensure!(
            found.uid() == 0 && is_safe,
            "a user other than root can change {path}; run `chown root {path}; chmod go-w {path}`"
        );
    }
    let access = real::Files
        .access(file)
        .await
        .with_context(cannot_examine)?;
    ensure!(
        access.link_owners.iter().all(|owner| *owner == 0),
        "a user other than root can change a link on the way to {}",
        file.display()
    );
    Ok(())
}

/// The whole process acts as this user until the value is dropped.
pub(crate) struct AssumedUser {
    pub(crate) name: String,
    previous_group: Gid,
}

impl AssumedUser {
    /// [`None`] if this process is not root, or if `user` is root.
    pub(crate) fn assume(user: u32) -> Result<Option<AssumedUser>> {
        if !geteuid().is_root() || user == 0 {
            return Ok(None);
        }
        let account = entries("/etc/passwd")
            .into_iter()
            .find(|(_, id, _)| *id == user);
        // In containers, a user without an account usually has a group of the same number.
        let (name, group) = account.map_or((user.to_string(), user), |(name, _, group)| {
            (name, group.parse().unwrap_or(user))
        });
        let groups = entries("/etc/group")
            .into_iter()
            .filter(|(.., members)| members.split(',').any(|member| member == name));
        let groups: Vec<Gid> = groups.map(|(_, id, _)| id.into()).collect();
        let assumed = AssumedUser {
            name,
            previous_group: getegid(),
        };
        let changed = setgroups(&groups)
            .and_then(|()| setegid(group.into()))
            .and_then(|()| seteuid(user.into()));
        changed.with_context(|| format!("cannot act as user {}", assumed.name))?;
        Ok(Some(assumed))
    }
}

impl Drop for AssumedUser {
    fn drop(&mut self) {
        // Cannot fail: the saved user is root.
        let _ = seteuid(Uid::from_raw(0)).and_then(|()| setegid(self.previous_group));
    }
}
