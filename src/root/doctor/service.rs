//! Checks of the agent's process, its ports and its systemd unit.

use std::fs;
use std::path::{Path, PathBuf};

use super::Facts;
use super::diagnosis::{Category, Finding, Level, error, none_of, skipped, warning};
use crate::config::{Config, ProbeCredentials};
use crate::report::admin::AdminClient;
use crate::root::clients::entries;
use crate::support::text::list;
use crate::world::real::socket_table::{Holder, Protocol, holders_of};

/// Enough for about 2,000 connections.
const MIN_DESCRIPTORS: f64 = 4096.0;
/// In the order of their precedence.
const UNIT_DIRECTORIES: [&str; 4] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// The directories that a setting of a unit hides.
const HIDDEN: [(&str, &str); 5] = [
    ("ProtectHome", "/home"),
    ("ProtectHome", "/root"),
    ("ProtectHome", "/run/user"),
    ("PrivateTmp", "/tmp"),
    ("PrivateTmp", "/var/tmp"),
];

pub(super) async fn check(facts: &mut Facts, agent: &AdminClient) -> Category {
    let mut checks = Vec::new();
    if !facts.is_before_start {
        checks.extend([
            ("agent", "the agent answers", ask(facts, agent).await),
            (
                "notes",
                "the agent reports no problem",
                facts
                    .status()
                    .and_then(|one| none_of(Level::Warning, one.notes.clone())),
            ),
            (
                "descriptors",
                "the agent may open enough files",
                descriptors(agent).await,
            ),
        ]);
    }
    checks.push(("ports", "no other program uses the ports", ports(facts)));
    checks.push(("unit", "systemd starts and watches the agent", unit(facts)));
    Category::new("service", checks)
}

async fn ask(facts: &mut Facts, agent: &AdminClient) -> Finding {
    let status = facts
        .status
        .insert(agent.status().await.map_err(error)?.parsed);
    facts.peers = status
        .peers
        .iter()
        .filter(|peer| peer.alive)
        .cloned()
        .collect();
    if let Some(config) = facts
        .config
        .as_ref()
        .filter(|config| (&config.cluster, &config.node) != (&status.cluster, &status.node))
    {
        let running = format!(
            "the agent runs as node {} of cluster {}",
            status.node, status.cluster
        );
        return Err(warning(format!(
            "{running}, but the configuration says {} of {}; restart it",
            config.node, config.cluster
        )));
    }
    Ok(format!("{} at {}", status.role.as_str(), status.admin))
}

async fn descriptors(agent: &AdminClient) -> Finding {
    let metrics = agent
        .metrics()
        .await
        .map_err(|_| skipped("needs a running agent"))?;
    let value = |name: &str| {
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok())
    };
    let (open, max) = value("process_open_fds ")
        .zip(value("process_max_fds "))
        .ok_or_else(|| skipped("the agent has no /proc"))?;
    let usage = format!("{open} of {max} in use");
    if max < MIN_DESCRIPTORS || open > 0.8 * max {
        Err(warning(format!(
            "too few are left: {usage}; raise LimitNOFILE"
        )))
    } else {
        Ok(usage)
    }
}

fn ports(facts: &Facts) -> Finding {
    let config = facts.config()?;
    let tcp = config
        .listen
        .iter()
        .chain([&config.admin])
        .map(|listen| (Protocol::Tcp, listen.addr));
    let udp = config
        .gossip
        .iter()
        .map(|gossip| (Protocol::Udp, gossip.listen.addr));
    let (mut problems, mut is_complete) = (Vec::new(), true);
    for (protocol, addr) in tcp.chain(udp) {
        let Some(holders) = holders_of(protocol, addr) else {
            continue;
        };
        is_complete &= !holders.is_empty();
        let is_agents = facts.status.as_ref().is_some_and(|status| {
            protocol == Protocol::Udp && status.gossip.is_some()
                || status.admin == addr
                || status.listen.contains(&addr)
        });
        // systemd holds the sockets of a socket unit.
        let is_foreign = |holder: &Holder| {
            !facts.agent_users.contains(&holder.user)
                || !(is_agents || holder.is_prismesh() || holder.pid == 1)
        };
        let foreign = list(holders.into_iter().filter(is_foreign));
        problems.extend((!foreign.is_empty()).then(|| format!("{addr} is used by {foreign}")));
    }
    none_of(Level::Error, problems)?;
    if is_complete {
        Ok(String::new())
    } else {
        Err(skipped("needs root to see which programs use them"))
    }
}

fn unit(facts: &Facts) -> Finding {
    facts.skip_for_daemon_set()?;
    let in_directories = |name: &'static str| {
        UNIT_DIRECTORIES
            .iter()
            .map(move |directory| Path::new(directory).join(name))
    };
    let unit = in_directories("prismesh.service")
        .find(|path| path.exists())
        .ok_or_else(|| skipped("there is no prismesh.service"))?;
    let drop_ins = in_directories("prismesh.service.d").flat_map(entries);
    let mut drop_ins: Vec<PathBuf> = drop_ins
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "conf")
        })
        .collect();
    drop_ins.sort_by_key(|path| path.file_name().map(ToOwned::to_owned));
    let text = [&unit]
        .into_iter()
        .chain(&drop_ins)
        .flat_map(fs::read_to_string)
        .collect::<Vec<_>>()
        .join("\n");
    let directives = || text.lines().filter_map(|line| line.split_once('='));
    // As in systemd, the last assignment wins.
    let value = |name: &str| {
        directives()
            .rfind(|(key, _)| key.trim() == name)
            .map(|(_, value)| value.trim())
    };
    let is_enabled =
        in_directories("multi-user.target.wants/prismesh.service").any(|link| link.exists());
    let problems = [
        (
            value("Type") != Some("notify"),
            "its Type is not notify, so kubelet may start before the agent listens",
        ),
        (
            value("Restart") != Some("always"),
            "it lacks Restart=always",
        ),
        (
            value("RestartKillSignal").is_none_or(|signal| !signal.ends_with("USR1"))
                || value("FileDescriptorStoreMax").is_none_or(|count| count == "0"),
            "it lacks RestartKillSignal=SIGUSR1 or FileDescriptorStoreMax=1, so a restart ends all connections",
        ),
        (
            !is_enabled && !facts.is_before_start,
            "it is not enabled, so it does not start after a reboot",
        ),
    ];
    let problems = problems.iter().filter(|(applies, _)| *applies);
    let problems = problems.map(|(_, problem)| (*problem).to_owned());

    // The checks of files run as the service's user, but outside its sandbox.
    let is_on = |name| matches!(value(name), Some("yes" | "true" | "tmpfs"));
    let is_listed = |path: &Path, name: &str| {
        let lists = directives().filter(|(key, _)| key.trim() == name);
        let mut listed = lists.flat_map(|(_, list)| list.split_whitespace());
        // StateDirectory= is relative to /var/lib.
        listed.any(|parent| {
            path.starts_with(Path::new("/var/lib").join(parent.trim_start_matches(['-', '+'])))
        })
    };
    let is_hidden = |path: &&Path| {
        let hides = |(setting, parent)| is_on(setting) && path.starts_with(parent);
        HIDDEN.into_iter().any(hides)
            && !is_listed(path, "BindReadOnlyPaths")
            && !is_listed(path, "BindPaths")
    };
    let is_read_only = |path: &&Path| {
        value("ProtectSystem") == Some("strict")
            && !["StateDirectory", "ReadWritePaths", "BindPaths"]
                .iter()
                .any(|name| is_listed(path, name))
    };
    let hidden = facts.config.iter().flat_map(files).filter(is_hidden);
    let read_only = facts
        .config
        .iter()
        .map(|config| &*config.state_dir)
        .filter(is_read_only);
    let unusable = hidden.chain(read_only).map(|path| {
        format!(
            "its sandbox keeps the service from using {}",
            path.display()
        )
    });
    none_of(
        Level::Warning,
        problems
            .chain(unusable)
            .map(|problem| format!("{}: {problem}", unit.display())),
    )
}

/// The files that the agent reads.
fn files(config: &Config) -> impl Iterator<Item = &Path> {
    let credentials = match &config.probe_credentials {
        Some(ProbeCredentials::Certificate { cert, key }) => vec![cert, key],
        Some(ProbeCredentials::Token(token)) => vec![token],
        None => Vec::new(),
    };
    let keyring = config.gossip.iter().map(|gossip| &gossip.keyring);
    keyring
        .chain(&config.ca)
        .chain(&config.file)
        .chain(credentials)
        .map(PathBuf::as_path)
}
