//! The agent's Unix account, and checks for root privileges and root-only files.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::geteuid;

use crate::report::user::service_account;
use crate::support::text::shell_word;
use crate::world::{Store as _, real};

#[derive(Clone, Copy, Default)]
pub(crate) struct Account {
    pub(crate) user: u32,
    pub(crate) group: u32,
}

impl Account {
    /// The account that the package or `enable` has created.
    pub(crate) fn of_agent() -> Result<Account> {
        Account::if_created()?.context("/etc/passwd has no user prismesh; run `systemd-sysusers`")
    }

    /// [`None`] before the first `enable` on a machine without the package.
    pub(crate) fn if_created() -> Result<Option<Account>> {
        Ok(service_account()?.map(|(user, group)| Account { user, group }))
    }
}

pub(crate) fn check_is_root() -> Result<()> {
    ensure!(geteuid().is_root(), "run this command as root");
    Ok(())
}

/// Fails if another user can change this file, or a directory or link on the way to it.
pub(crate) async fn check_only_root_can_write(file: &Path) -> Result<()> {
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
        // A sticky ancestor such as /tmp is safe: users cannot replace root's subdirectory in it.
        let is_safe =
            found.mode() & WRITABLE_BY_OTHERS == 0 || (depth > 1 && found.mode() & STICKY != 0);
        let word = shell_word(path);
        ensure!(
            found.uid() == 0 && is_safe,
            "a user other than root can change {}; run `chown root {word}; chmod go-w {word}`",
            path.display()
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
