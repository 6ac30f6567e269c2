//! The nftables rules that redirect clients' connections to the agent.
//!
//! The root service loads them, because that needs `CAP_NET_ADMIN` and the agent has no
//! capabilities. The agent cannot influence the rules: their addresses and ports come from a
//! configuration that only root can write.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

pub(crate) use self::cut::{Cut, Scope};
use self::nftables::{Snapshot, Table};
pub(crate) use self::sweeper::Sweeper;
use crate::config::redirect::Redirect;
use crate::config::{Config, Host, HostPort, Listen, Settings};
use crate::names::Resolved;
use crate::protection::redirect::HEARTBEAT_EXPIRY;
use crate::report::user::check_is_dedicated;
use crate::world::real;
use crate::world::real::sock_diag::Socket;
use crate::world::real::socket_table::{Holder, holders, listening_users, peer_user};
use crate::world::shortage::{SHORTAGE_REMEDY, is_shortage};

pub(super) mod conntrack;
mod cut;
pub(super) mod nftables;
pub(super) mod reset;
pub(super) mod rules;
mod sweeper;

/// Each address family has its own table.
const FAMILIES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    IpAddr::V6(Ipv6Addr::UNSPECIFIED),
];
/// Limits the sockets listed when scanning a pod, or when cleaning up the node's conntrack entries.
/// A longer scan would delay the failover of pods.
pub(super) const MAX_SOCKETS: usize = 1024;

/// How `Loader::load` changed the rules. If the results for IPv4 and IPv6 differ, it returns the
/// greater one: `None` < `Loaded` < `Repaired`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RulesChange {
    None,
    Loaded,
    /// Another program had changed or removed the rules.
    Repaired,
}

/// Loads the nftables rules, and restores them if another program changes them.
#[derive(Default)]
pub(crate) struct Loader {
    /// For each address family, the last loaded table and its snapshot as read back from the
    /// kernel.
    tables: BTreeMap<IpAddr, (Table, Option<Snapshot>)>,
    host_redirects: BTreeMap<SocketAddr, SocketAddr>,
}

impl Loader {
    /// Maps each redirected load balancer address to the agent's listener that receives its
    /// connections.
    pub(crate) fn host_redirects(&self) -> &BTreeMap<SocketAddr, SocketAddr> {
        &self.host_redirects
    }

    /// Updates the nftables rules to match `config`. `user` is the agent's UID. `names` holds the
    /// DNS results for the load balancer, if there are any.
    pub(crate) fn load(
        &mut self,
        config: &Config,
        names: &Resolved,
        user: u32,
    ) -> Result<RulesChange> {
        if config.redirect.is_none() {
            *self = Loader::default();
            return Ok(if unload()? {
                RulesChange::Loaded
            } else {
                RulesChange::None
            });
        }
        check_is_dedicated(user)?;
        let mut addresses = real::routable(match &config.redirect {
            Some(HostPort {
                host: Host::Ip(ip),
                port,
            }) => vec![SocketAddr::new(*ip, *port)],
            Some(name) => names.get(name).cloned().unwrap_or_default(),
            None => Vec::new(),
        });
        let is_unresolved = addresses.is_empty();
        addresses.extend(addresses_in_use(config)?);
        let redirects = config.redirects(&addresses);

        let mut change = RulesChange::None;
        for family in FAMILIES {
            let table = rules::table(family, &redirects, user);
            // If the load balancer's name does not resolve, keep the loaded table: it may still be
            // correct, and established connections need it.
            if !is_unresolved || !table.is_loaded().map_err(|error| explain(&error))? {
                change = change.max(self.apply(family, table).map_err(|error| explain(&error))?);
            }
        }
        self.host_redirects = redirects
            .iter()
            .filter_map(|redirect| Some((redirect.address, redirect.listener?)))
            .collect();
        Ok(change)
    }

    /// Loads `table` into the kernel, unless the kernel already has exactly these rules.
    fn apply(&mut self, family: IpAddr, table: Table) -> std::io::Result<RulesChange> {
        let mut change = match self.tables.get(&family) {
            Some((last, snapshot)) if snapshot.is_none() || last.snapshot()? != *snapshot => {
                RulesChange::Repaired
            }
            Some((last, _)) if *last == table => RulesChange::None,
            _ => RulesChange::Loaded,
        };
        if change == RulesChange::Repaired {
            // Ignore an error, so that the rules are restored in any case. If the cause is a
            // missing kernel module, the periodic connection scan (`Sweeper`) reports that.
            let _ = self.forget_unanswered_dials();
        }
        if change != RulesChange::None {
            if !table.apply()? {
                change = RulesChange::None;
            }
            let snapshot = table.snapshot()?;
            self.tables.insert(family, (table, snapshot));
        }
        Ok(change)
    }

    /// Deletes the conntrack entries of connections whose SYN was redirected but never answered.
    /// Call this before restoring rules that another program has deleted or changed.
    ///
    /// While the rules were missing, a retransmitted SYN may have reached the load balancer. With
    /// the rules back, the stale entry would send that connection's packets to the agent, and break
    /// it.
    fn forget_unanswered_dials(&self) -> std::io::Result<()> {
        let addresses: Vec<_> = self.host_redirects.keys().copied().collect();
        for socket in Socket::at_most(MAX_SOCKETS, &[], &addresses)? {
            let tuple = [socket.local, socket.remote];
            if conntrack::is_unanswered(tuple)? {
                conntrack::forget(tuple)?;
            }
        }
        Ok(())
    }
}

/// Whether an agent may still be serving redirected connections. A bound listener counts even if
/// the redirect is inactive, because established connections outlive the redirect.
pub(crate) fn is_in_use(config: &Config) -> Result<bool> {
    Ok(count_bound(&config.listen)? > 0 || !active_addresses()?.is_empty())
}

/// Whether the nftables rules can be pointed at the new `listeners` without sending clients to a
/// closed port. That is so if all of them are bound, or if no address is being redirected now.
pub(crate) fn can_move_to(listeners: &[Listen]) -> Result<bool> {
    Ok(count_bound(listeners)? == listeners.len() || active_addresses()?.is_empty())
}

/// Fails if a user outside `expected` already listens on the agent's address. This keeps a package
/// installation and the Helm chart from overwriting each other's rules on one node.
pub(crate) fn check_no_other_agent(operator: &Settings, expected: &[u32]) -> Result<()> {
    for listener in Settings::fixed_defaults()
        .overlay(operator)
        .values("listen")
    {
        // Validation reports an invalid address.
        let Ok(address) = listener.parse() else {
            continue;
        };
        for user in listening_users(address).context("cannot list the sockets")? {
            ensure!(
                expected.contains(&user),
                "user {user} listens at {listener} already. If that is prismesh, use either the package or the Helm \
                 chart on this node; otherwise change the setting `listen`"
            );
        }
    }
    Ok(())
}

fn count_bound(listeners: &[Listen]) -> Result<usize> {
    let mut count = 0;
    for listener in listeners {
        count += usize::from(!listening_users(listener.addr)?.is_empty());
    }
    Ok(count)
}

/// The programs whose connections to these addresses bypass the agent. Works only in CLI commands:
/// finding a socket's process needs `CAP_SYS_PTRACE`, which the root service lacks.
pub(crate) fn bypassing_programs(addresses: &[SocketAddr]) -> Result<BTreeSet<Holder>> {
    let mut sockets = BTreeMap::new();
    for socket in Socket::all(&[], addresses)? {
        let other_end = conntrack::other_end([socket.local, socket.remote])?;
        let translated = other_end.filter(|[server, _]| *server != socket.remote);
        let is_local = translated.map_or(Ok(false), |[server, _]| real::is_own_address(server))?;
        if socket.is_open() && !is_local {
            sockets.insert(socket.inode.into(), socket.user);
        }
    }
    let mut programs = holders(&sockets)?;
    programs.retain(|program| !program.is_prismesh());
    Ok(programs)
}

/// Describes prismesh's nftables tables as they are in the kernel, for a bug report.
pub(crate) fn describe() -> Result<String> {
    let mut text = String::new();
    for family in FAMILIES {
        text += &Table::new(family).describe()?;
    }
    Ok(text)
}

/// The addresses that the kernel redirects now. The caller keeps their rules even if the latest DNS
/// answer omits them, because one answer may list only some of a name's addresses. Empty unless the
/// `redirect` setting is a DNS name.
fn addresses_in_use(config: &Config) -> Result<Vec<SocketAddr>> {
    let Some(HostPort {
        host: Host::Name(_),
        port,
    }) = config.redirect
    else {
        return Ok(Vec::new());
    };
    let active = active_addresses()?.into_iter();
    Ok(active.map(|ip| SocketAddr::new(ip, port)).collect())
}

/// The addresses that the kernel redirects now, sorted.
pub(crate) fn active_addresses() -> Result<Vec<IpAddr>> {
    let mut addresses = elements(rules::ACTIVE)?;
    addresses.sort();
    Ok(addresses)
}

/// The IPv4 and IPv6 addresses in the nftables set with this name.
fn elements(set: &str) -> Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for family in FAMILIES {
        let found = Table::new(family).elements(set);
        addresses.extend(found.map_err(|error| explain(&error))?);
    }
    Ok(addresses)
}

/// Removes the rules. Returns whether there were any.
pub(crate) fn unload() -> Result<bool> {
    let mut has_changed = false;
    for family in FAMILIES {
        for empty in [Table::new(family), cut::empty(family)] {
            has_changed |= empty.apply().map_err(|error| explain(&error))?;
        }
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
        // To find the agent's end of this connection, ask conntrack for the addresses after NAT.
        // The source port can differ from `own`, because NAT changes it if two connections would
        // collide.
        let other_end = conntrack::other_end([own, address]).ok().flatten();
        let [server, source] = other_end.unwrap_or([listener, own]);
        while peer_user(source, server)? != Some(user) {
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(stream)
    };
    // Waiting longer than `HEARTBEAT_EXPIRY` is pointless: an agent that stalls for so long also
    // stops renewing the redirect, so the kernel no longer sends it connections.
    let connected = timeout(HEARTBEAT_EXPIRY, connect).await.ok();
    connected
        .with_context(|| format!("a connection to {address} does not arrive at the agent"))?
        .with_context(|| format!("cannot connect to {address}"))
}

fn explain(error: &std::io::Error) -> anyhow::Error {
    let advice = match error.kind() {
        _ if is_shortage(error) => SHORTAGE_REMEDY,
        std::io::ErrorKind::PermissionDenied => "the root service needs CAP_NET_ADMIN",
        _ => {
            "the redirect needs Linux 5.10 with the modules nf_tables, nft_chain_nat, nft_ct, nft_nat \
             and nft_reject_ipv4 or nft_reject_ipv6. \
             Without them, give --no-redirect and point clients at the agent"
        }
    };
    anyhow::anyhow!("cannot read or change the nftables rules: {error}; {advice}")
}
