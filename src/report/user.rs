//! The user that runs the agent.
//!
//! Accounts are read from `/etc/passwd` and `/etc/group`. The C library's functions would load the
//! machine's NSS modules, which can crash a statically linked program.

use std::fs;

use anyhow::{Context as _, ensure};

use crate::protection::verdict::Finding;

/// The account that the packages create.
const ACCOUNT: &str = "prismesh";
/// The default UID of prismesh's container image. Many other images use it too.
const IMAGE_USER: u32 = 65_532;

/// The UID and GID of the `prismesh` account.
pub(crate) fn service_account() -> anyhow::Result<(u32, u32)> {
    let mut accounts = entries("/etc/passwd").into_iter();
    let account = accounts.find(|(name, ..)| name == ACCOUNT);
    let ids = account.and_then(|(_, user, group)| Some((user, group.parse().ok()?)));
    ids.with_context(|| format!("/etc/passwd has no user {ACCOUNT}; run `systemd-sysusers`"))
}

/// Fails if other programs probably share this UID. The firewall rules identify the agent by its
/// UID, so such programs would bypass the redirect. They could also send the heartbeats that keep
/// the redirect active, even if the agent is dead.
pub(crate) fn check_is_dedicated(user: u32) -> anyhow::Result<()> {
    const NOBODY: u32 = 65_534;
    let accounts = entries("/etc/passwd");
    let names = accounts.iter().filter(|(_, id, _)| *id == user).count();
    ensure!(
        ![0, IMAGE_USER, NOBODY].contains(&user) && names <= 1,
        "the agent's user {user} is shared with other programs, which could turn the redirect on while the agent \
         is dead; run the agent as a user of its own"
    );
    Ok(())
}

/// Returns a warning if containers are likely to run with the agent's UID. Connections from that
/// UID are never redirected, so those containers would be unprotected. It is only a warning,
/// because the redirect still protects all other clients.
pub(crate) fn check_is_uncommon(user: u32) -> anyhow::Result<()> {
    // Containers rarely use this range: `useradd` assigns lower UIDs, and distroless images and
    // user namespaces use higher ones.
    if (60_001..=65_519).contains(&user) {
        return Ok(());
    }
    Err(Finding::warning(
        format!("containers may have the agent's user {user} too, and are then not redirected"),
        "stop prismesh's units, run `usermod --uid 60746 prismesh`, and start prismesh; in the chart, \
         remove the value `user`",
    )
    .into())
}

/// Parses `/etc/passwd` or `/etc/group` into (name, ID, fourth field). The fourth field is a user's
/// primary GID, or a group's member list.
pub(crate) fn entries(path: &str) -> Vec<(String, u32, String)> {
    let entry = |line: &str| match line.split(':').collect::<Vec<_>>()[..] {
        [name, _, id, fourth, ..] => Some((name.to_owned(), id.parse().ok()?, fourth.to_owned())),
        _ => None,
    };
    // A user's full name can have another encoding than UTF-8.
    let text = fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&text)
        .lines()
        .filter_map(entry)
        .collect()
}
