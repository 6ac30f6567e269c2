//! The user that runs the agent.
//!
//! Accounts are read from `/etc/passwd` and `/etc/group`. The C library's functions would load the
//! machine's NSS modules, which can crash a statically linked program.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use nix::unistd::geteuid;

use crate::config::{AGENT_FILE, OPERATOR_FILE, Sources};
use crate::engine::verdict::Finding;
use crate::world::{Store as _, real};

/// The account that the packages create.
const ACCOUNT: &str = "prismesh";
/// The user of the image. Many other images have this user too.
const IMAGE_USER: u32 = 65_532;
/// The default of the chart's value `user`.
const DAEMON_SET_USER: u32 = 60_745;
/// The chart's volume on the node. The root service gives it a group with the number of the agent's user.
const CHART_VOLUME: &str = "/var/lib/prismesh-chart";

/// The advice for [`Setup::Missing`].
pub(crate) const NOT_ENABLED: &str = "this node has no configuration; run `prismesh enable`";

/// The owner of the state directory. Before the first start that directory does not exist; with the
/// packages' configuration file, the packages' account is then assumed.
pub(crate) async fn service_user(sources: &Sources) -> Option<u32> {
    let settings = sources.merge(&real::Files).await;
    let settings = settings.map_or_else(|_| sources.defaults(), |(settings, _)| settings);
    let state = real::Files
        .access(settings.state_dir.as_deref()?.as_ref())
        .await;
    let file = sources.file.as_deref().and_then(Path::to_str);
    let is_packaged = matches!(file, Some(AGENT_FILE | OPERATOR_FILE));
    let account = || Some(service_account().ok().filter(|_| is_packaged)?.0);
    state.ok().map(|state| state.owner).or_else(account)
}

/// The user and the group of the packages' account.
pub(crate) fn service_account() -> anyhow::Result<(u32, u32)> {
    let mut accounts = entries("/etc/passwd").into_iter();
    let account = accounts.find(|(name, ..)| name == ACCOUNT);
    let ids = account.and_then(|(_, user, group)| Some((user, group.parse().ok()?)));
    ids.with_context(|| format!("/etc/passwd has no user {ACCOUNT}; run `systemd-sysusers`"))
}

/// Where the agent of this node gets its settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Setup {
    /// From the sources of this command, which may be wrong or unreadable.
    #[default]
    Own,
    /// From files in a pod of the chart, whose agent runs as this user. No command on the node reads
    /// those files, because any pod can pass for that pod.
    DaemonSet(u32),
    Missing,
}

impl Setup {
    pub(crate) async fn of(sources: &Sources) -> Setup {
        let is_unreadable = sources.file.is_none() && Path::new(OPERATOR_FILE).exists();
        let merged = sources.merge(&real::Files).await;
        if is_unreadable || !merged.is_ok_and(|(all, _)| all.cluster.is_none()) {
            return Setup::Own;
        }
        fs::metadata(CHART_VOLUME).map_or(Setup::Missing, |volume| Setup::DaemonSet(volume.gid()))
    }
}

/// The users whose sockets may be those of the agent: root, the caller, and the service's user.
pub(crate) async fn agent_users(sources: &Sources, setup: Setup) -> [u32; 3] {
    let service = match setup {
        // The state directory of an earlier `enable` may still be there.
        Setup::DaemonSet(user) => user,
        _ => service_user(sources).await.unwrap_or(DAEMON_SET_USER),
    };
    [0, geteuid().as_raw(), service]
}

/// Fails unless `user` can be the agent's alone. The redirect exempts this user's connections, and
/// takes this user's heartbeats as proof of a working agent.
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

/// Fails with a warning if containers may well have this number. The redirect stays, because it still
/// protects all other clients.
pub(crate) fn check_is_uncommon(user: u32) -> anyhow::Result<()> {
    // `useradd` hands out the lower numbers, also in images. The higher numbers are those of
    // distroless images and of user namespaces.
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

/// The name, the id and the fourth field of each line: a user's group, or a group's members.
pub(crate) fn entries(path: &str) -> Vec<(String, u32, String)> {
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
