//! The load balancer of a trial: a VIP on the machine of one apiserver, as with kube-vip.
//!
//! A proxy in its place would have failures of its own. With this address, a client that goes past
//! the agent must fare exactly like a direct client.

use std::net::IpAddr;

use anyhow::Result;
use lab::cluster::Cluster;
use lab::fault::Target;
use lab::process::shell;

/// The apiserver that has the address.
pub(crate) const HOLDER: usize = 0;

pub(crate) struct Vip(IpAddr);

impl Vip {
    pub(crate) fn add(cluster: &Cluster) -> Result<Vip> {
        let [address, holder] = [Target::LoadBalancer, Target::Apiserver(HOLDER)]
            .map(|target| cluster.addr(target).ip());
        // Without the setting, conntrack does not translate a late packet, which then causes a reset.
        shell(&format!(
            "nft 'table ip virtual{address} {{ chain prerouting {{
                type nat hook prerouting priority 0; ip daddr {address} dnat to {holder}; }}; }}'
            echo 1 >/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal"
        ))?;
        Ok(Vip(address))
    }
}

impl Drop for Vip {
    fn drop(&mut self) {
        let _ = shell(&format!("nft delete table ip virtual{}", self.0));
    }
}
