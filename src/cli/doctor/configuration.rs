//! Checks of the configuration and of the files that it names, as the user of the service sees
//! them.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Access, AtFlags, CWD, accessat, statvfs};
use zeroize::Zeroizing;

use super::Facts;
use super::diagnosis::{Category, Finding, Level, error, none_of, skipped, warning};
use crate::agent::ca_copy_path;
use crate::cli::kubeconfig::APISERVER_MANIFEST;
use crate::cli::service_user::ServiceUser;
use crate::config::{Config, MAX_FILE_BYTES, Setting, Sources, access};
use crate::gossip::Keyring;
use crate::log::list;
use crate::probe::{PreviousCa, Trust};
use crate::world::{Datagram as _, Store as _, real};

pub(super) async fn check(facts: &mut Facts, sources: &Sources) -> Category {
    let user = ServiceUser::assume(sources).await.ok().flatten();
    let user = user
        .as_ref()
        .map_or("this user".to_owned(), |user| format!("user {}", user.name));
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
            keyring_file(facts, &user).await,
        ),
        (
            "keyring-kind",
            "the keyring fits the node's role",
            keyring_kind(facts),
        ),
        (
            "ca-file",
            "the service can read the CA",
            ca_file(facts).await,
        ),
        (
            "state-directory",
            "the service can write its state",
            state_directory(facts, &user).await,
        ),
    ];
    Category::new("configuration", checks)
}

async fn load(facts: &mut Facts, sources: &Sources) -> Finding {
    let (settings, warnings) = sources.merge(&real::Files).await.map_err(error)?;
    if sources.file.is_none() && settings.get(Setting::Cluster).is_none() {
        let file = Sources::DEFAULT_FILE;
        return Err(error(format!(
            "{file} is missing or unreadable; `prismesh manifest config` prints an example"
        )));
    }
    let config = facts
        .config
        .insert(Config::parse(&settings, sources).map_err(error)?);
    none_of(Level::Warning, warnings)?;
    if config.apiservers.is_empty()
        && config.gossip.is_some()
        && Path::new(APISERVER_MANIFEST).exists()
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
    let foreign = |(setting, mut addr): (&str, SocketAddr)| {
        addr.set_port(9);
        // Binding would prove nothing on machines with `ip_nonlocal_bind`, which is usual with
        // keepalived.
        let source = real::RealDatagram.source_address_for(addr);
        let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
        let mut own =
            interfaces.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));
        let is_own = source.is_ok_and(|source| source == addr.ip() || source.is_loopback())
            || own.any(|ip| ip == addr.ip());
        (!is_own).then(|| format!("{setting}: this machine does not have {}", addr.ip()))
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
            "this is a reader keyring. On a worker, remove `apiservers`; otherwise install the full keyring",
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
    let config = facts.config()?.clone();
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
    let found = match real::Files.access(path).await {
        Err(reason) if facts.is_before_start && reason.kind() == std::io::ErrorKind::NotFound => {
            return Err(skipped(format!("the first start creates {name}")));
        }
        found => found.map_err(|reason| error(format!("{name}: {reason}")))?,
    };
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
