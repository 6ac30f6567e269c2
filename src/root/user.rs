//! How root acts as another user, so that a check finds what that user would find.

use anyhow::Context as _;
use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid, setgroups};

use crate::report::user::entries;

/// The whole process acts as this user until the value is dropped.
pub(crate) struct AssumedUser {
    pub(crate) name: String,
    previous_group: Gid,
}

impl AssumedUser {
    /// [`None`] if this process is not root, or if `user` is root.
    pub(crate) fn assume(user: u32) -> anyhow::Result<Option<AssumedUser>> {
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
