//! Scans the connections to the load balancer's addresses, and carries out the orders of a [`Sweep`].
//!
//! The scan begins at the sockets, so it never sees a client of another address whose packets IPVS
//! or kube-proxy sends to a redirected address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use tokio::time::Instant;

use super::conntrack::{self, Tuple};
use super::nftables::Table;
use super::reset::{Outcome, reset};
use super::rules;
use crate::agent::root_problems::Counts;
use crate::engine::Moment;
use crate::engine::sweep::{Client, Inode, Path, Scan, Sweep};
use crate::engine::verdict::{Finding, Level};
use crate::report::output::print_error;
use crate::world::real::sock_diag::Socket;
use crate::world::real::socket_table::holders;

const MAX_NAMED_PROGRAMS: usize = 5;
/// The search for the programs blocks the service, and any user can open a million descriptors.
const MAX_DESCRIPTORS: usize = 50_000;
const NO_SOCK_DIAG: &str = "cannot list the sockets, which needs the kernel's module tcp_diag";
const NO_CONNTRACK: &str =
    "cannot read conntrack, which needs the kernel's module nf_conntrack_netlink";

/// Sockets by their inodes, with their owners.
type Owners = BTreeMap<u64, u32>;

pub(crate) struct Sweeper {
    /// The agent's user.
    user: u32,
    started: Instant,
    sweeps: BTreeMap<SocketAddr, Sweep>,
    counts: Counts,
    was_repaired: bool,
    was_restored: bool,
    is_urgent: bool,
    /// The sockets in the last finding, and their programs. Finding these reads all of `/proc`.
    named: (Owners, String),
}

impl Sweeper {
    pub(crate) fn new(user: u32) -> Sweeper {
        Sweeper {
            user,
            started: Instant::now(),
            sweeps: BTreeMap::new(),
            counts: Counts::default(),
            was_repaired: false,
            was_restored: false,
            is_urgent: false,
            named: Default::default(),
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counts
    }

    /// Whether a reset waits for the next sweep.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    pub(crate) fn note_repair(&mut self) {
        self.counts.rule_repairs += 1;
        self.was_repaired = true;
    }

    /// `redirects` has the listener of each redirected address. `path_works` says that the service's
    /// own connection has reached an apiserver through the agent.
    ///
    /// # Errors
    /// A [`Finding`] names the programs that bypass the agent. Other errors are the kernel's.
    pub(crate) async fn sweep(
        &mut self,
        redirects: &BTreeMap<SocketAddr, SocketAddr>,
        path_works: bool,
    ) -> Result<()> {
        let was_repaired = std::mem::take(&mut self.was_repaired);
        self.is_urgent = false;
        self.sweeps
            .retain(|address, _| redirects.contains_key(address));
        let (addresses, listeners): (Vec<_>, Vec<_>) = redirects.clone().into_iter().unzip();
        let Some(&any) = addresses.first() else {
            return Ok(());
        };
        // A kernel that lacks the module is reported before a client hangs.
        conntrack::other_end([any; 2]).context(NO_CONNTRACK)?;
        let sockets = Socket::all(&listeners, &addresses).context(NO_SOCK_DIAG)?;
        let by_tuple = sockets
            .iter()
            .map(|one| ([one.local, one.remote], one))
            .collect();
        let by_inode: BTreeMap<Inode, &Socket> =
            sockets.iter().map(|one| (one.inode, one)).collect();

        let (mut waiting, mut unredirectable) = (Owners::new(), Owners::new());
        let (mut is_restored, mut is_overdue) = (false, false);
        let mut findings = Vec::new();
        for (&address, &listener) in redirects {
            let table = Table::new(address.ip());
            is_restored |= !table.elements(rules::RESTORED).is_empty();
            let mut scan = Scan {
                is_active: table.elements(rules::ACTIVE).contains(&address.ip()),
                is_settled: path_works && table.elements(rules::SETTLED).contains(&address.ip()),
                was_repaired,
                ..Scan::default()
            };
            for socket in &sockets {
                if socket.remote != address || socket.user == self.user {
                    continue;
                }
                let user = socket.user;
                if socket.is_open() {
                    let path = self.path_of(socket, listener, &by_tuple, was_repaired)?;
                    scan.clients.insert(socket.inode, Client { user, path });
                } else if socket.is_dialling()
                    && let Some([server, _]) =
                        conntrack::other_end([socket.local, address]).context(NO_CONNTRACK)?
                {
                    if server == listener {
                        scan.dials.push(socket.inode);
                    } else if server == address {
                        let path = Path::Dialling;
                        scan.clients.insert(socket.inode, Client { user, path });
                    }
                }
            }

            let now = Moment::START + self.started.elapsed();
            let sweep = self.sweeps.entry(address).or_default();
            let orders = sweep.handle_scan(now, &scan);
            release(address, orders.release.iter().map(|inode| by_inode[inode]))?;
            for (reason, inodes, count) in [
                ("lost", orders.reset_lost, &mut self.counts.lost_resets),
                (
                    "bypass",
                    orders.reset_bypassing,
                    &mut self.counts.bypass_resets,
                ),
            ] {
                let doomed: Vec<_> = inodes.iter().map(|inode| by_inode[inode]).collect();
                let Outcome {
                    ended,
                    needs_retry,
                    survivors,
                } = reset(address, &doomed, |socket| sweep.may_abort(socket.inode)).await?;
                self.is_urgent |= needs_retry;
                // A socket that cannot be ended must not hold up the other addresses.
                if let Some((users, reason)) = survivors {
                    let remedy =
                        "restart their programs, and allow traffic on the loopback interface";
                    findings.push(Finding::new(level_for(users), reason, remedy));
                }
                if !ended.is_empty() {
                    *count += ended.len() as u64;
                    let clients: Vec<_> = ended.iter().map(SocketAddr::to_string).collect();
                    let clients = clients.join(", ");
                    print_error(&format!(
                        "has reset connections to {address} ({reason}): {clients}"
                    ));
                }
            }
            self.is_urgent |= orders.is_urgent;
            // Without a redirect all programs bypass the agent, and the verdict has the reason.
            if scan.is_active {
                let owner = |inode: &Inode| (u64::from(*inode), by_inode[inode].user);
                is_overdue |= orders.is_overdue && !orders.waiting.is_empty();
                waiting.extend(orders.waiting.iter().map(owner));
                unredirectable.extend(orders.unredirectable.iter().map(owner));
            }
        }

        if is_restored && !self.was_restored {
            self.counts.conntrack_repairs += 1;
            print_error(
                "conntrack had lost redirected connections, and the rules have restored them",
            );
        }
        self.was_restored = is_restored;
        findings.extend(self.judge(waiting, is_overdue, unredirectable).err());
        match findings.into_iter().max_by_key(|finding| finding.level) {
            Some(worst) => Err(worst.into()),
            None => Ok(()),
        }
    }

    /// Only conntrack can say which socket of the agent belongs to a client. Several connections can
    /// share a port, and the translation then changes one of them.
    fn path_of(
        &self,
        client: &Socket,
        listener: SocketAddr,
        all: &BTreeMap<Tuple, &Socket>,
        was_repaired: bool,
    ) -> Result<Path> {
        let (address, guess) = (client.remote, [listener, client.local]);
        let is_remembered =
            || Table::new(address.ip()).contains(&rules::clients_of(address), client.local);
        let through = |agent: &Socket| Path::Agent {
            client: client.end,
            agent: agent.end,
        };
        let agent_end = match conntrack::other_end([client.local, address]).context(NO_CONNTRACK)? {
            Some([server, source]) if server == listener => [server, source],
            // conntrack has picked a redirected connection up anew while the rules were gone.
            Some([server, _]) if server == address && was_repaired && all.contains_key(&guess) => {
                return Ok(Path::Nowhere);
            }
            Some([server, _]) if server == address => return Ok(Path::Direct),
            // An agent with a new `listen` has inherited the connections of the earlier listener.
            Some([server, source]) => {
                return Ok(match Socket::find(server, source) {
                    Ok(agent) if agent.is_open() && agent.user == self.user => through(&agent),
                    Ok(_) | Err(_) => Path::Elsewhere,
                });
            }
            // The next packet restores the translation.
            None if is_remembered() => guess,
            None => return Ok(Path::Untracked),
        };
        let agent = all.get(&agent_end);
        Ok(agent.map_or(Path::Nowhere, |agent| through(agent)))
    }

    fn judge(
        &mut self,
        waiting: Owners,
        is_overdue: bool,
        unredirectable: Owners,
    ) -> Result<(), Finding> {
        if is_overdue {
            return Err(Finding::degraded(
                format!(
                    "connections of {} still bypass the agent, because the redirect has not worked for 30 s in a row",
                    self.programs(waiting)
                ),
                "look for lapses in the agent's log, and check that the agent gets CPU time",
            ));
        }
        if !unredirectable.is_empty() {
            return Err(Finding::new(
                level_for(unredirectable.values().copied()),
                format!(
                    "connections of {} bypass the agent, although the redirect is active",
                    self.programs(unredirectable)
                ),
                "look for a rule that translates them or hides them from conntrack, and restart these programs",
            ));
        }
        if !waiting.is_empty() {
            return Err(Finding::warning(
                format!(
                    "older connections of {} still bypass the agent",
                    self.programs(waiting)
                ),
                "wait: they are reset when the redirect has lasted 30 s, or when the load balancer fails",
            ));
        }
        Ok(())
    }

    fn programs(&mut self, sockets: Owners) -> &str {
        if sockets != self.named.0 {
            let mut names: BTreeSet<_> = holders(&sockets, MAX_DESCRIPTORS)
                .into_iter()
                .map(|one| one.name)
                .collect();
            // A pod does not see the node's processes, and the search can end early.
            if names.is_empty() {
                names.extend(sockets.values().map(|user| format!("user {user}")));
            }
            let names: Vec<_> = names.into_iter().take(MAX_NAMED_PROGRAMS).collect();
            self.named = (sockets, names.join(", "));
        }
        &self.named.1
    }
}

/// The level of a finding about the sockets of these users. Any user can open a socket that misses
/// the redirect or ignores a reset, and must not decide the node's verdict.
fn level_for(users: impl IntoIterator<Item = u32>) -> Level {
    if users.into_iter().any(|user| user == 0) {
        Level::Degraded
    } else {
        Level::Protected
    }
}

fn release<'a>(address: SocketAddr, dials: impl Iterator<Item = &'a Socket>) -> Result<()> {
    let mut count = 0;
    for dial in dials {
        conntrack::forget([dial.local, address]).context(NO_CONNTRACK)?;
        count += 1;
    }
    if count > 0 {
        print_error(&format!(
            "has released dials to {address} that the agent did not answer: {count}"
        ));
    }
    Ok(())
}
