//! The network of one node: a namespace with a veth link to the namespace of the test, which has the
//! servers and routes between the nodes.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;

use super::blackhole;
use crate::netns::{self, Namespace};
use crate::process::shell;
use crate::subnet::Subnet;

const GATEWAY_HOST: u8 = 254;

/// The link exists until this value is dropped. The node's end is `eth0`, and the test's end has
/// the node's address as its name.
pub struct NodeNetwork {
    pub namespace: Arc<Namespace>,
    ip: IpAddr,
}

impl NodeNetwork {
    /// Needs a [routed](Subnet::routed) subnet.
    pub fn create(subnet: &Subnet, ip: IpAddr) -> Result<NodeNetwork> {
        let (namespace, gateway) = (Arc::new(Namespace::create()?), subnet.ip(GATEWAY_HOST));
        shell(&format!(
            "ip link add {ip} up type veth peer name eth0 netns {}
            ip address add {gateway}/32 dev {ip}
            ip route add {ip} dev {ip} table local",
            namespace.network_path()
        ))?;
        blackhole::include(&ip.to_string())?;
        let setup = format!(
            "ip address add {ip}/32 dev eth0
            ip link set eth0 up
            ip route add default via {gateway} dev eth0 onlink"
        );
        namespace.enter(|| shell(&setup))??;
        Ok(NodeNetwork { namespace, ip })
    }
}

impl Drop for NodeNetwork {
    fn drop(&mut self) {
        // Delete the link explicitly. Lingering sockets keep the namespace alive for a while, and
        // the next node may need the same address.
        let _ = netns::run(&format!("ip link delete {}", self.ip));
    }
}
