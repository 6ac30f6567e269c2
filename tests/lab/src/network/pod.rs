//! The network of one pod, and a model of kube-proxy on its node.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::Result;

use crate::netns::Namespace;
use crate::process::shell;

/// The address of the Service `kubernetes`.
pub const CLUSTER_IP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 1)), 443);

/// Creates the only pod of a node. As with kube-proxy, each of its connections to [`CLUSTER_IP`] goes to
/// a random apiserver, and stays there. The list never changes; a real Service keeps a failed
/// apiserver for at least 15 s.
pub fn create_pod(node: &Namespace, apiservers: &[SocketAddr]) -> Result<Namespace> {
    let pod = Namespace::create()?;
    let targets: Vec<String> = apiservers
        .iter()
        .enumerate()
        .map(|(index, addr)| format!("{index} : {}", addr.ip()))
        .collect();
    let setup = format!(
        "ip link add pod up type veth peer name eth0 netns {}
        ip address add 10.244.0.1/24 dev pod
        echo 1 >/proc/sys/net/ipv4/ip_forward
        nft 'table ip kube-proxy {{
            chain services {{ type nat hook prerouting priority -100;
                ip daddr {} tcp dport {} dnat to numgen random mod {} map {{ {} }} : {}; }}
            chain masquerading {{ type nat hook postrouting priority 100; iifname pod masquerade; }}; }}'",
        pod.network_path(),
        CLUSTER_IP.ip(),
        CLUSTER_IP.port(),
        targets.len(),
        targets.join(", "),
        apiservers[0].port(),
    );
    node.enter(|| shell(&setup))??;
    let setup = "ip address add 10.244.0.2/24 dev eth0
        ip link set eth0 up
        ip route add default via 10.244.0.1";
    pod.enter(|| shell(setup))??;
    Ok(pod)
}
