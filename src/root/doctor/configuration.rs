//! Checks of the configuration and of the files that it names, as the user of the service sees
//! them.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Access, AtFlags, CWD, accessat, statvfs};
use rustix::io::Errno;
use zeroize::Zeroizing;

use super::Facts;
use super::diagnosis::{Category, Finding, Level, error, none_of, skipped, warning};
use crate::agent::ca_copy_path;
use crate::config::{Config, MAX_FILE_BYTES, OPERATOR_FILE, Sources, access, is_roots_file};
use crate::gossip::Keyring;
use crate::probe::{PreviousCa, Trust};
use crate::report::user::NOT_ENABLED;
use crate::support::text::list;
use crate::world::{Store as _, real};

/// `service_user` is [`None`] if that user is unknown.
pub(super) async fn check(
    facts: &mut Facts,
    sources: &Sources,
    service_user: Option<u32>,
) -> Category {
    let own = real::Files.user();
    let user = format!("user {own}");
    // What another user can or cannot open says nothing about the service.
    let of_service = |finding: Finding| match service_user {
        Some(service) if service != own => Err(skipped(format!("needs root, or user {service}"))),
        _ => finding.map(|detail| format!("{detail}, as {user}")),
    };
    let checks = [
        (
            "configuration",
            "the configuration is valid",
            load(facts, sources).await,
        ),
        ("node-name", "the node has a name", node_name(facts)),
        (
            "addresses",
            "the node's addresses belong to this machine",
            addresses(facts),
        ),
        (
            "keyring-file",
            "the service can read the keyring, and others cannot",
            of_service(keyring_file(facts, &user).await),
        ),
        (
            "keyring-kind",
            "the keyring fits the node's role",
            keyring_kind(facts),
        ),
        (
            "ca-file",
            "the service can read the CA",
            of_service(ca_file(facts).await),
        ),
        (
            "state-directory",
            "the service can write its state",
            of_service(state_directory(facts, &user).await),
        ),
    ];
    Category::new("configuration", checks)
}

async fn load(facts: &mut Facts, sources: &Sources) -> Finding {
    facts.skip_for_daemon_set()?;
    let file = sources.file.as_deref().unwrap_or(OPERATOR_FILE.as_ref());
    // `access` uses the real user, which is root while root acts as the service's user.
    let is_denied = rustix::fs::access(file, Access::READ_OK) == Err(Errno::ACCESS);
    let failed = |problem: String| match is_denied {
        true => skipped(format!("needs root to read {}", file.display())),
        false => error(problem),
    };
    let merged = sources.merge(&real::Files).await;
    let (settings, warnings) = merged.map_err(|problem| failed(problem.to_string()))?;
    if sources.file.is_none() && settings.cluster.is_none() {
        return Err(failed(NOT_ENABLED.into()));
    }
    let config = facts
        .config
        .insert(Config::parse(&settings, sources).map_err(error)?);
    none_of(Level::Warning, warnings)?;
    if config.apiservers.is_empty()
        && config.gossip.is_some()
        && Path::new("/etc/kubernetes/manifests/kube-apiserver.yaml").exists()
    {
        return Err(warning(
            "this node runs an apiserver, but `apiservers` is not set: other nodes do not learn of it",
        ));
    }
    Ok(list(sources.file.iter().map(|file| file.display())))
}

fn node_name(facts: &Facts) -> Finding {
    let config = facts.config()?;
    if config.is_unnamed() {
        Err(error(format!(
            "the hostname is {}; set it, or set `node`",
            config.node
        )))
    } else {
        Ok(config.node.clone())
    }
}

fn addresses(facts: &Facts) -> Finding {
    let config = facts.config()?;
    let foreign = |(setting, addr): (&str, SocketAddr)| {
        (!real::is_own_address(addr))
            .then(|| format!("{setting}: this machine does not have {}", addr.ip()))
    };
    let listeners = config
        .listen
        .iter()
        .map(|listen| ("listen", listen))
        .chain([("admin", &config.admin)]);
    let listeners = listeners.chain(
        config
            .gossip
            .iter()
            .map(|gossip| ("gossip-listen", &gossip.listen)),
    );
    let listeners = listeners
        .filter(|(_, listen)| listen.is_explicit)
        .map(|(setting, listen)| (setting, listen.addr));
    let local = config
        .local_apiserver
        .filter(|addr| config.apiservers.contains(addr))
        .map(|addr| ("apiservers", addr));
    none_of(Level::Error, listeners.chain(local).filter_map(foreign))?;
    // Only a warning: behind a NAT, a node announces addresses that the machine does not have.
    let advertised = config
        .gossip
        .iter()
        .filter_map(|gossip| Some(("gossip-advertise", gossip.advertise?)));
    none_of(
        Level::Warning,
        config
            .apiservers
            .iter()
            .map(|addr| ("apiservers", *addr))
            .chain(advertised)
            .filter_map(foreign),
    )
}

async fn keyring_file(facts: &mut Facts, user: &str) -> Finding {
    let path = facts
        .config()?
        .gossip
        .as_ref()
        .ok_or_else(|| skipped("gossip is off"))?
        .keyring
        .clone();
    if is_roots_file(&path) && matches!(path.try_exists(), Ok(false)) {
        return Err(skipped(
            "the root service has no keys, so gossip does not run",
        ));
    }
    let name = path.display();
    let unreadable = |reason| {
        error(format!(
            "{user} cannot read {name}: {reason}; it needs the service's group and mode 0640"
        ))
    };
    let text = Zeroizing::new(
        real::Files
            .read(&path, MAX_FILE_BYTES)
            .await
            .map_err(unreadable)?,
    );
    facts.keyring = Some(
        Keyring::parse(&text)
            .map_err(|reason| error(format!("{name} is not a keyring: {reason}")))?,
    );
    let found = real::Files.access(&path).await.map_err(unreadable)?;
    access::secret(&path, &found, real::Files.user()).map_err(error)?;
    Ok(format!("mode {:04o}", found.mode))
}

fn keyring_kind(facts: &Facts) -> Finding {
    let keyring = facts
        .keyring
        .as_ref()
        .ok_or_else(|| skipped("needs a keyring"))?;
    match (facts.config()?.is_core(), keyring.is_full()) {
        (true, false) => Err(error(
            "a reader keyring cannot sign. On a worker, remove `apiservers`; otherwise install the full keyring",
        )),
        (false, true) => Err(warning(
            "a worker has the full keyring, which can sign for every control-plane node",
        )),
        (_, is_full) => Ok(format!(
            "{} keyring, {}",
            if is_full { "full" } else { "reader" },
            list(keyring.key_ids())
        )),
    }
}

async fn ca_file(facts: &mut Facts) -> Finding {
    let mut config = facts.config()?.clone();
    // The agent does without the root service's token.
    config
        .probe_token_file
        .take_if(|path| is_roots_file(path) && !path.exists());
    let previous = if ca_copy_path(&config).exists() {
        PreviousCa::EarlierRun(&[])
    } else {
        PreviousCa::Never
    };
    let trust = Trust::load(
        Arc::new(real::Files),
        Arc::new(real::SystemClock),
        &config,
        previous,
    )
    .await;
    none_of(
        Level::Error,
        facts
            .trust
            .insert(trust.map_err(error)?)
            .problem()
            .map(str::to_owned),
    )?;
    let missing = || {
        warning(
            "there is no CA, so apiservers are not verified. This is normal until the node has joined",
        )
    };
    config
        .ca
        .map(|path| path.display().to_string())
        .ok_or_else(missing)
}

async fn state_directory(facts: &Facts, user: &str) -> Finding {
    const TMPFS: rustix::fs::FsWord = 0x0102_1994;
    let path = &facts.config()?.state_dir;
    let name = path.display();
    let found = real::Files
        .access(path)
        .await
        .map_err(|reason| error(format!("{name}: {reason}")))?;
    access::state_directory(path, &found, real::Files.user()).map_err(error)?;
    let writable = accessat(CWD, path.join("."), Access::WRITE_OK, AtFlags::EACCESS);
    writable.map_err(|reason| error(format!("{user} cannot write to {name}: {reason}")))?;
    if statvfs(path).is_ok_and(|disk| disk.f_bavail == 0 && disk.f_blocks > 0) {
        return Err(error(format!("the disk of {name} is full")));
    }
    if rustix::fs::statfs(path).is_ok_and(|disk| disk.f_type == TMPFS) {
        return Err(warning(format!(
            "{name} is in memory, so a reboot loses the known apiservers"
        )));
    }
    Ok(name.to_string())
}
