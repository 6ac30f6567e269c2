//! The load balancer of a trial: a VIP on the machine of one apiserver, as with kube-vip.
//!
//! A proxy as load balancer would add failures of its own. The VIP is only an address translation,
//! so a client that bypasses the agent must fare exactly like a direct client of that apiserver.

use std::net::IpAddr;

use anyhow::Result;
use lab::cluster::Cluster;
use lab::fault::Target;
use lab::process::shell;

/// Index of the apiserver that holds the VIP.
pub(crate) const HOLDER: usize = 0;

pub(crate) struct Vip(IpAddr);

impl Vip {
    pub(crate) fn add(cluster: &Cluster) -> Result<Vip> {
        let [address, holder] = [Target::LoadBalancer, Target::Apiserver(HOLDER)]
            .map(|target| cluster.addr(target).ip());
        // Without `nf_conntrack_tcp_be_liberal`, conntrack does not translate a late packet, and
        // the untranslated packet causes a reset.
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
