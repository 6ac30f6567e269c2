//! Scans this node's connections to the load balancer, and resets those that bypass the agent or no
//! longer reach it. [`Sweep`] decides which to reset; this module does the I/O.
//!
//! The scan finds only sockets that dialled a redirected address themselves. It misses those that
//! dialled another address, which IPVS or kube-proxy then translates to a redirected one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use tokio::time::Instant;
use tracing::info;

use super::conntrack::{self, Tuple};
use super::nftables::Table;
use super::reset::reset;
use super::{elements, rules};
use crate::agent::reporting::root_problems::Counts;
use crate::engine::Moment;
use crate::protection::sweep::{ClientPath, ClientSocket, Inode, Orders, Phase, Scan, Sweep};
use crate::protection::verdict::{Finding, Level};
use crate::support::text::list;
use crate::world::real::on_own_thread;
use crate::world::real::sock_diag::Socket;

const MAX_NAMED_USERS: usize = 5;
const NO_SOCK_DIAG: &str = "cannot list the sockets with the kernel's module tcp_diag";
const NO_CONNTRACK: &str = "cannot read conntrack with the kernel's module nf_conntrack_netlink";

#[derive(Clone)]
pub(crate) struct Sweeper {
    /// The UID that the agent runs as.
    user: u32,
    started: Instant,
    sweeps: BTreeMap<SocketAddr, Sweep>,
    counts: Counts,
    was_restored: bool,
    /// The worst finding of the last scan.
    finding: Option<Finding>,
}

impl Sweeper {
    pub(crate) fn new(user: u32) -> Sweeper {
        Sweeper {
            user,
            started: Instant::now(),
            sweeps: BTreeMap::new(),
            counts: Counts::default(),
            was_restored: false,
            finding: None,
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counts
    }

    /// Whether the next scan should run soon, because a connection is waiting to be reset.
    pub(crate) fn is_urgent(&self) -> bool {
        self.sweeps.values().any(Sweep::is_urgent)
    }

    pub(crate) fn note_repair(&mut self) {
        self.counts.rule_repairs += 1;
        self.sweeps.values_mut().for_each(Sweep::handle_repair);
    }

    /// Resets connections that bypass the agent, or that were redirected and no longer reach it.
    /// `redirects` maps each redirected address to the agent's listener. `path_works` says whether
    /// the root service's test connection through the agent has succeeded. While `is_paused`, only lost
    /// connections are reset.
    ///
    /// # Errors
    /// A [`Finding`] with the Unix users whose connections bypass the agent, or an error from the
    /// kernel.
    pub(crate) async fn sweep(
        &mut self,
        redirects: &BTreeMap<SocketAddr, SocketAddr>,
        path_works: bool,
        is_paused: bool,
    ) -> Result<()> {
        self.sweeps
            .retain(|address, _| redirects.contains_key(address));
        if redirects.is_empty() {
            return Ok(());
        }
        let is_restored = !elements(rules::RESTORED)?.is_empty();
        if is_restored && !self.was_restored {
            self.counts.conntrack_repairs += 1;
            info!("conntrack had lost redirected connections, and the rules have restored them");
        }
        self.was_restored = is_restored;

        let (now, mut needs_scan) = (Moment::START + self.started.elapsed(), is_restored);
        for &address in redirects.keys() {
            let sweep = self.sweeps.entry(address).or_default();
            sweep.is_paused = is_paused;
            needs_scan |= sweep.needs_scan(now, phase_of(address, path_works)?);
        }
        if needs_scan {
            // Scan on another thread: with many sockets a scan takes seconds, and would delay pod
            // steering. The thread gets a copy, so that the state stays if no thread can start.
            let mut sweeper = self.clone();
            let redirects = redirects.clone();
            let work = move || (sweeper.scan_and_reset(now, &redirects, path_works), sweeper);
            let (findings, sweeper) = on_own_thread(work)
                .await
                .context("cannot look for connections that bypass the agent")?;
            *self = sweeper;
            self.finding = findings?.into_iter().max_by_key(|finding| finding.level);
        }
        self.finding
            .clone()
            .map_or(Ok(()), |worst| Err(worst.into()))
    }

    fn scan_and_reset(
        &mut self,
        now: Moment,
        redirects: &BTreeMap<SocketAddr, SocketAddr>,
        path_works: bool,
    ) -> Result<Vec<Finding>> {
        let (addresses, listeners): (Vec<_>, Vec<_>) = redirects.clone().into_iter().unzip();
        // Look up a made-up connection, and ignore the answer. This fails if the kernel lacks the
        // conntrack module, so the operator learns of that before a client needs a reset.
        conntrack::other_end([addresses[0]; 2]).context(NO_CONNTRACK)?;
        let sockets = Socket::all(&listeners, &addresses).context(NO_SOCK_DIAG)?;
        let by_tuple: BTreeMap<_, _> = sockets
            .iter()
            .map(|socket| ([socket.local, socket.remote], socket))
            .collect();
        let by_inode: BTreeMap<_, _> = sockets
            .iter()
            .map(|socket| (socket.inode, socket))
            .collect();

        let mut findings = Vec::new();
        for (&address, &listener) in redirects {
            let scan = self.scan(address, listener, &by_tuple, phase_of(address, path_works)?)?;
            let sweep = self.sweeps.entry(address).or_default();
            let orders = sweep.handle_scan(now, &scan);
            findings.extend(judge(sweep, &scan, &orders));
            release(address, orders.release.iter().map(|inode| by_inode[inode]))?;
            for (reason, inodes, count) in [
                ("lost", orders.reset_lost, &mut self.counts.lost_resets),
                (
                    "bypass",
                    orders.reset_bypassing,
                    &mut self.counts.bypass_resets,
                ),
            ] {
                if inodes.is_empty() {
                    continue;
                }
                let mut doomed: Vec<_> = inodes.iter().map(|inode| by_inode[inode]).collect();
                let (table, set) = (Table::new(address.ip()), rules::resets_of(address));
                let survivors = reset(&table, &set, &doomed, |socket| {
                    sweep.may_abort(socket.inode)
                });
                let mut survivors: Vec<_> = survivors.iter().map(|socket| socket.inode).collect();
                doomed.retain(|socket| !survivors.contains(&socket.inode));
                if !doomed.is_empty() {
                    *count += doomed.len() as u64;
                    let clients: Vec<_> = doomed
                        .iter()
                        .map(|socket| socket.local.to_string())
                        .collect();
                    let clients = clients.join(", ");
                    info!(%address, %reason, %clients, "reset connections");
                }
                survivors.retain(|inode| sweep.may_abort(*inode));
                findings.extend(about(
                    &scan,
                    &survivors,
                    Level::Degraded,
                    "outlast a reset and SOCK_DESTROY",
                    "restart their programs, and allow traffic on the loopback interface",
                ));
            }
        }
        Ok(findings)
    }

    fn scan(
        &self,
        address: SocketAddr,
        listener: SocketAddr,
        sockets: &BTreeMap<Tuple, &Socket>,
        phase: Phase,
    ) -> Result<Scan> {
        let mut scan = Scan {
            phase,
            ..Scan::default()
        };
        for (&tuple, socket) in sockets {
            let user = socket.user;
            if socket.remote != address || user == self.user {
                continue;
            }
            if socket.is_open() {
                let path = self.path_of(socket, listener, sockets)?;
                scan.clients
                    .insert(socket.inode, ClientSocket { user, path });
            } else if socket.is_dialling()
                && let Some([server, _]) = conntrack::other_end(tuple).context(NO_CONNTRACK)?
            {
                if server == listener {
                    scan.dials.push(socket.inode);
                } else if server == address {
                    let path = ClientPath::Dialling;
                    scan.clients
                        .insert(socket.inode, ClientSocket { user, path });
                }
            }
        }
        Ok(scan)
    }

    /// Finds out whether a client's connection reaches the agent. Matching sockets by address is
    /// not enough, because NAT may have changed the source port, so this asks conntrack.
    fn path_of(
        &self,
        client: &Socket,
        listener: SocketAddr,
        all: &BTreeMap<Tuple, &Socket>,
    ) -> Result<ClientPath> {
        let (address, guess) = (client.remote, [listener, client.local]);
        let was_repaired = self.sweeps[&address].was_repaired;
        let is_remembered =
            || Table::new(address.ip()).contains(&rules::clients_of(address), client.local);
        let through = |agent: &Socket| ClientPath::Agent {
            client: client.end,
            agent: agent.end,
        };
        let agent_end = match conntrack::other_end([client.local, address]).context(NO_CONNTRACK)? {
            Some([server, source]) if server == listener => [server, source],
            // The agent still has a socket for this client, so the connection was redirected. But
            // conntrack recreated its entry without NAT while the nftables rules were missing, so
            // its packets no longer reach the agent.
            Some([server, _]) if server == address && was_repaired && all.contains_key(&guess) => {
                return Ok(ClientPath::Nowhere);
            }
            Some([server, _]) if server == address => return Ok(ClientPath::Direct),
            // NAT sends the connection to an address other than `listener`. It may still reach the
            // agent, which keeps its old connections after the setting `listen` has changed.
            Some([server, source]) => {
                return Ok(match Socket::find(server, source) {
                    Ok(agent) if agent.is_open() && agent.user == self.user => through(&agent),
                    Ok(_) | Err(_) => ClientPath::Elsewhere,
                });
            }
            // conntrack has lost the entry, but the client is still in the nftables set of
            // redirected connections. The rules will therefore lead its next packet to the agent
            // again.
            None if is_remembered()? => guess,
            None => return Ok(ClientPath::Untracked),
        };
        let agent = all.get(&agent_end);
        Ok(agent.map_or(ClientPath::Nowhere, |agent| through(agent)))
    }
}

fn phase_of(address: SocketAddr, path_works: bool) -> Result<Phase> {
    let (table, ip) = (Table::new(address.ip()), address.ip());
    Ok(
        if path_works && table.elements(rules::STABLE)?.contains(&ip) {
            Phase::Stable
        } else if table.elements(rules::ACTIVE)?.contains(&ip) {
            Phase::Active
        } else {
            Phase::Inactive
        },
    )
}

fn judge(sweep: &Sweep, scan: &Scan, orders: &Orders) -> Option<Finding> {
    if scan.phase == Phase::Inactive {
        // While the redirect is inactive, all programs bypass the agent. The node's verdict already
        // reports that, so add no second finding.
        None
    } else if sweep.is_overdue() && !orders.waiting.is_empty() {
        about(
            scan,
            &orders.waiting,
            Level::Degraded,
            "still bypass the agent, because the redirect has not yet been stable for 30 s",
            "look for expiries in the agent's log, and check that the agent gets CPU time",
        )
    } else if !orders.unredirectable.is_empty() {
        about(
            scan,
            &orders.unredirectable,
            Level::Degraded,
            "bypass the agent, although the redirect is active",
            "look for a rule that translates them or hides them from conntrack; `prismesh doctor` names the programs",
        )
    } else {
        about(
            scan,
            &orders.waiting,
            Level::Protected,
            "still bypass the agent",
            if sweep.is_paused {
                "they are reset after the pause"
            } else {
                "wait: they are reset when the redirect has lasted 30 s, or when the load balancer fails"
            },
        )
    }
}

/// Builds a finding that names the users who own these sockets; `None` if `inodes` is empty. The
/// finding has `level` only if root owns one of the sockets. Otherwise it is a warning, so that an
/// unprivileged user cannot degrade the node's verdict.
fn about(
    scan: &Scan,
    inodes: &[Inode],
    level: Level,
    problem: &str,
    remedy: &str,
) -> Option<Finding> {
    let users: BTreeSet<_> = inodes
        .iter()
        .map(|inode| scan.clients[inode].user)
        .collect();
    let level = if *users.first()? == 0 {
        level
    } else {
        Level::Protected
    };
    let users = list(users.iter().take(MAX_NAMED_USERS));
    Some(Finding::new(
        level,
        format!("connections of user {users} {problem}"),
        remedy,
    ))
}

fn release<'a>(address: SocketAddr, dials: impl Iterator<Item = &'a Socket>) -> Result<()> {
    let mut count = 0;
    for dial in dials {
        conntrack::forget([dial.local, address]).context(NO_CONNTRACK)?;
        count += 1;
    }
    if count > 0 {
        info!(%address, dials = count, "released dials that the agent did not answer");
    }
    Ok(())
}
