//! Drops what this node's own programs send to some addresses, for `prismesh drill`. `nft list table ip
//! prismesh-drill` shows the rule.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::nftables::HeaderSide::Destination;
use super::nftables::{Field, Hook, SetKey, Table};
use super::rules::{BEFORE_FIREWALL, tcp, unless_held};

const CUT: &str = "cut";
const NO_RULES: &str =
    "cannot change the nftables rules; with the chart, use the container root-service";

/// A guard that blocks traffic to these addresses while it exists. If the process is killed, a
/// timeout in the kernel unblocks them.
pub(crate) struct Cut(Vec<SocketAddr>);

impl Cut {
    pub(crate) fn begin(addresses: &[SocketAddr], duration: Duration) -> Result<Cut> {
        ensure!(count_cut(addresses)? == 0, "another drill is running");
        let cut = Cut(addresses.to_vec());
        for is_ipv4 in [true, false] {
            let mut own = addresses.to_vec();
            own.retain(|address| address.is_ipv4() == is_ipv4);
            let Some(any) = own.first() else {
                continue;
            };
            let mut table = empty(any.ip());
            table.set(CUT, SetKey::Socket, duration);
            // This chain runs after DNAT, so it does not drop packets that are redirected to the
            // agent.
            table.chain("output", ("filter", Hook::Output, BEFORE_FIREWALL));
            let rule = tcp(&table).found_in(Field::Socket(Destination), CUT);
            let rule = unless_held(rule, *any).drop();
            table.add("output", "the load balancer does not answer", &rule);
            table.overwrite(CUT, &own).context(NO_RULES)?;
        }
        Ok(cut)
    }

    pub(crate) fn is_in_force(&self) -> Result<bool> {
        Ok(count_cut(&self.0)? == self.0.len())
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

fn count_cut(addresses: &[SocketAddr]) -> Result<usize> {
    let mut count = 0;
    for address in addresses {
        let is_cut = empty(address.ip()).contains(CUT, *address);
        count += usize::from(is_cut.context(NO_RULES)?);
    }
    Ok(count)
}
