//! `prismesh redirect`: the loader of the rules that lead connections to the agent.
//!
//! The loader needs `CAP_NET_ADMIN`, and the agent has no capability. The loader therefore takes
//! nothing from the agent: addresses and ports come from a configuration that only root can write.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use nix::unistd::geteuid;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::agent::runtime::runtime;
use crate::config::redirect::{Clients, Redirect};
use crate::config::{Config, ConfigOptions, Host, HostPort};
use crate::engine::policy::MAX_CONNECTIONS_PER_POD;
use crate::report::output::{Failure, print};
use crate::report::user::{check_is_dedicated, service_user};
use crate::root::resolve::resolve;
use crate::world::address::POD_LISTENERS;
use crate::world::real::netlink;
use crate::world::real::socket_table::peer_user;
use crate::world::{Store as _, real};

mod nftables;
mod rules;

/// An agent that works accepts a connection within milliseconds.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub(crate) enum RedirectCommand {
    /// Install the nftables rules for the settings `redirect` and `redirect-pods`.
    ///
    /// The rules do nothing until the agent sends heartbeats. Needs CAP_NET_ADMIN and Linux 5.4. Can
    /// be repeated. The packages run this command when the agent asks for it.
    Load {
        /// The numeric user of the agent [default: the owner of the state directory]
        #[arg(long, value_name = "UID")]
        user: Option<u32>,

        #[command(flatten)]
        settings: Box<ConfigOptions>,
    },
    /// Remove the rules. Stop the agent first, or its redirected connections break.
    Unload,
}

impl RedirectCommand {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let RedirectCommand::Load { user, settings } = self else {
            return print(match unload()? {
                true => "The rules are removed.\n",
                false => "No rules were loaded.\n",
            });
        };
        let sources = settings.sources();
        runtime()?.block_on(async {
            if let Some(file) = &sources.file {
                check_only_root_can_write(file).await?;
            }
            let config = Config::parse(&sources.merge(&real::Files).await?.0, &sources)?;
            let user = user.or(service_user(&sources).await);
            let user = user.context("the agent's user is unknown; give --user")?;
            print(match load(&config, user).await? {
                true => "The rules have changed.\n",
                false => "The rules are up to date.\n",
            })
        })
    }
}

/// The redirects of a configuration. Fails if the load balancer's name has no address.
pub(crate) async fn redirects(config: &Config) -> Result<Vec<Redirect>> {
    let Some(host) = &config.redirect else {
        return Ok(config.redirects(&[]));
    };
    let addresses = real::routable(resolve(host).await);
    ensure!(!addresses.is_empty(), "{host} cannot be resolved");
    Ok(config.redirects(&addresses))
}

/// Makes the kernel's rules fit the configuration of an agent that runs as `user`. Returns whether
/// that changed anything. If the load balancer's name has no address, loads the other rules and fails.
pub(crate) async fn load(config: &Config, user: u32) -> Result<bool> {
    if config.has_redirect() {
        check_is_dedicated(user)?;
    }
    let resolved = redirects(config).await;
    let mut redirects = config.redirects(&addresses_in_use(config));
    redirects.extend(resolved.iter().flatten());
    redirects.sort();
    redirects.dedup();
    let pod_limit = config.max_connections.map_or(usize::MAX, |max| max / 8);
    let pod_limit = u32::try_from(pod_limit.clamp(1, MAX_CONNECTIONS_PER_POD))?;
    let mut has_changed = false;
    for listener in POD_LISTENERS {
        let table = rules::table(listener.ip(), &redirects, user, pod_limit);
        // Without an answer, the table may still be right, and established connections need it.
        if resolved.is_ok() || !table.is_loaded() {
            has_changed |= table.apply().map_err(|error| explain(&error))?;
        }
        // A route that is no longer needed stays, because established connections may use it.
        let needs_route =
            |one: &Redirect| one.clients == Clients::Pods && one.listener == Some(listener);
        if redirects.iter().any(needs_route) {
            has_changed |= set_route(listener.ip(), true)?;
        }
    }
    resolved.map(|_| has_changed)
}

/// The addresses that the load balancer's name had at earlier runs, and that still get heartbeats.
/// They keep their rules, because one DNS answer may have only some of the addresses.
fn addresses_in_use(config: &Config) -> Vec<SocketAddr> {
    let Some(HostPort {
        host: Host::Name(_),
        port,
    }) = config.redirect
    else {
        return Vec::new();
    };
    let active = |family: &SocketAddr| nftables::Table::new(family.ip()).elements(rules::ACTIVE);
    (POD_LISTENERS.iter().flat_map(active))
        .filter(|ip| config.redirect_pods.is_none_or(|pods| pods.ip() != *ip))
        .map(|ip| SocketAddr::new(ip, port))
        .collect()
}

/// The addresses of the pods that take kube-proxy's path. Only root can read them.
pub(crate) fn bypassing_pods() -> Vec<IpAddr> {
    let elements = |family: &SocketAddr| nftables::Table::new(family.ip()).elements(rules::BYPASS);
    POD_LISTENERS.iter().flat_map(elements).collect()
}

/// Removes the rules and the routes. Returns whether there were any.
pub(crate) fn unload() -> Result<bool> {
    let mut has_changed = false;
    for ip in POD_LISTENERS.map(|listener| listener.ip()) {
        has_changed |= nftables::Table::new(ip)
            .apply()
            .map_err(|error| explain(&error))?;
        has_changed |= set_route(ip, false)?;
    }
    Ok(has_changed)
}

/// Connects to a redirected address as a client does, and returns the connection once the agent,
/// which runs as `user`, has accepted it. The caller must run as another user.
pub(crate) async fn connect_through(redirect: &Redirect, user: u32) -> Result<TcpStream> {
    let address = redirect.address;
    let listener = redirect.listener.context("the agent has no listener")?;
    let connect = async {
        let stream = TcpStream::connect(address).await?;
        let own: SocketAddr = stream.local_addr()?;
        while peer_user(own, listener) != Some(user) {
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(stream)
    };
    let connected = timeout(ACCEPT_TIMEOUT, connect).await.ok();
    connected
        .with_context(|| format!("a connection to {address} does not arrive at the agent"))?
        .with_context(|| format!("cannot connect to {address}"))
}

fn set_route(ip: IpAddr, is_wanted: bool) -> Result<bool> {
    netlink::set_local_route(ip, is_wanted)
        .with_context(|| format!("cannot change the local route to {ip}"))
}

fn explain(error: &std::io::Error) -> anyhow::Error {
    let advice = match error.kind() {
        std::io::ErrorKind::PermissionDenied => "run this command as root",
        _ => {
            "the redirect needs Linux 5.4 with nftables and its modules for nat, ct, fib, reject and \
             connlimit. Without them, use `prismesh kubeconfig point`"
        }
    };
    anyhow::anyhow!("cannot change the nftables rules: {error}; {advice}")
}

async fn check_only_root_can_write(file: &Path) -> Result<()> {
    const WRITABLE_BY_OTHERS: u32 = 0o022;
    let file = std::path::absolute(file)?;
    for path in file.ancestors().take(2) {
        // The configuration's own error explains a missing file.
        let Ok(access) = real::Files.access(path).await else {
            continue;
        };
        let mut owners = access.link_owners.iter().chain([&access.owner]);
        if access.mode & WRITABLE_BY_OTHERS != 0
            || owners.any(|owner| ![0, geteuid().as_raw()].contains(owner))
        {
            let path = path.display();
            bail!(
                "another user can change {path}, and so the rules; run: chown root {path}; chmod go-w {path}"
            );
        }
    }
    Ok(())
}
