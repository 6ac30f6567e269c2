//! The user that runs the agent.
//!
//! Accounts are read from `/etc/passwd`. The C library's functions would load the
//! machine's NSS modules, which can crash a statically linked program.

use std::io::ErrorKind;

use anyhow::{Context as _, ensure};

use crate::protection::verdict::Finding;
use crate::world::real::read_file;

/// The account that the packages create.
const ACCOUNT: &str = "prismesh";
/// The default UID of prismesh's container image. Many other images use it too.
const IMAGE_USER: u32 = 65_532;
/// Room for a million accounts.
const MAX_PASSWD_BYTES: usize = 64 << 20;

/// The UID and GID of the `prismesh` account, if that exists.
pub(crate) fn service_account() -> anyhow::Result<Option<(u32, u32)>> {
    let account = accounts()?.into_iter().find(|(name, ..)| name == ACCOUNT);
    Ok(account.map(|(_, user, group)| (user, group)))
}

/// Fails if other programs probably share this UID. The firewall rules identify the agent by its
/// UID, so such programs would bypass the redirect. They could also send the heartbeats that keep
/// the redirect active, even if the agent is dead.
pub(crate) fn check_is_dedicated(user: u32) -> anyhow::Result<()> {
    const NOBODY: u32 = 65_534;
    let names = accounts()?.iter().filter(|(_, id, _)| *id == user).count();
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

/// The name, UID and GID of each account. A container may have no such file.
fn accounts() -> anyhow::Result<Vec<(String, u32, u32)>> {
    let entry = |line: &str| match line.split(':').collect::<Vec<_>>()[..] {
        [name, _, user, group, ..] => {
            Some((name.to_owned(), user.parse().ok()?, group.parse().ok()?))
        }
        _ => None,
    };
    let file = match read_file("/etc/passwd".as_ref(), MAX_PASSWD_BYTES) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.context("cannot read /etc/passwd")?,
    };
    // A user's full name can have another encoding than UTF-8.
    let text = String::from_utf8_lossy(&file);
    Ok(text.lines().filter_map(entry).collect())
}
