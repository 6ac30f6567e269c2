//! Drops this node's traffic with some addresses, for `prismesh drill`. `nft list table ip prismesh-drill`
//! shows the rules.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::nftables::HeaderSide::{Destination, Source};
use super::nftables::{Field, Hook, SetKey, Table};
use super::rules::{BEFORE_FIREWALL, FIRST, tcp, unless_held};
use crate::world::real::sock_diag::Socket;

const CUT: &str = "cut";
/// The local addresses of one user's connections, because a packet that arrives has no user yet.
const CLIENTS: &str = "clients";
const NO_RULES: &str =
    "cannot change the nftables rules; with the chart, use the container root-service";

/// Whose traffic is dropped.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    /// What the programs in the node's network send, unless it is redirected.
    Node,
    /// Both directions of this user's connections.
    User(u32),
    /// Both directions of all connections, also those that the node forwards.
    NodeAndPods,
}

/// A guard that blocks traffic to these addresses while it exists. If the process is killed, a
/// timeout in the kernel unblocks them.
pub(crate) struct Cut(Vec<SocketAddr>);

impl Cut {
    pub(crate) fn begin(addresses: &[SocketAddr], scope: Scope, duration: Duration) -> Result<Cut> {
        for family in [IpAddr::from([0; 4]), IpAddr::from([0; 16])] {
            let table = empty(family);
            ensure!(
                table.is_empty(CUT).context(NO_RULES)?,
                "another drill is running"
            );
            // A killed drill leaves its table.
            table.apply().context(NO_RULES)?;
        }
        let cut = Cut(addresses.to_vec());
        for is_ipv4 in [true, false] {
            let mut own = addresses.to_vec();
            own.retain(|address| address.is_ipv4() == is_ipv4);
            let Some(any) = own.first() else {
                continue;
            };
            let table = table(*any, scope, duration);
            table.overwrite(CUT, &own).context(NO_RULES)?;
            if let Scope::User(user) = scope {
                let sockets = Socket::all(&[], &own)?
                    .into_iter()
                    .filter(|socket| socket.user == user);
                let clients: Vec<_> = sockets.map(|socket| socket.local).collect();
                table.fill(CLIENTS, &clients).context(NO_RULES)?;
            }
        }
        Ok(cut)
    }

    pub(crate) fn is_in_force(&self) -> Result<bool> {
        let mut is_in_force = true;
        for address in &self.0 {
            is_in_force &= empty(address.ip())
                .contains(CUT, *address)
                .context(NO_RULES)?;
        }
        Ok(is_in_force)
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        for address in &self.0 {
            // Ignore errors: the blocked addresses time out in the kernel anyway.
            let _ = empty(address.ip()).remove();
        }
    }
}

/// The drill's nftables table, without any rules. Applying it removes the table from the kernel,
/// for example after a drill was killed.
pub(super) fn empty(family: IpAddr) -> Table {
    Table::named("prismesh-drill", family)
}

/// `any` is one of the addresses to cut.
fn table(any: SocketAddr, scope: Scope, duration: Duration) -> Table {
    let mut table = empty(any.ip());
    table.set(CUT, SetKey::Socket, duration);
    table.set(CLIENTS, SetKey::Socket, duration);
    let sent = tcp(&table).found_in(Field::Socket(Destination), CUT);
    // Otherwise the events of a watch would still arrive, and its connection would look alive.
    let received = tcp(&table).found_in(Field::Socket(Source), CUT);
    let (hook, sent, received) = match scope {
        Scope::Node => (Hook::Output, unless_held(sent, any), None),
        Scope::User(user) => (
            Hook::Output,
            sent.is(Field::User, &user.to_ne_bytes()),
            Some(received.found_in(Field::Socket(Destination), CLIENTS)),
        ),
        Scope::NodeAndPods => (Hook::Postrouting, sent, Some(received)),
    };
    // This chain runs after DNAT, so it does not drop packets that are redirected to the agent.
    table.chain("output", ("filter", hook, BEFORE_FIREWALL));
    table.add("output", "the server gets nothing", &sent.drop());
    if let Some(received) = received {
        table.chain("input", ("filter", Hook::Prerouting, FIRST));
        table.add("input", "the server sends nothing", &received.drop());
    }
    table
}
