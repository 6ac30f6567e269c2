//! Addresses, ports and names of the modelled cluster.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::state::{MachineId, Mode, Server};

/// Gossip's cluster id.
pub(crate) const CLUSTER: &str = "simulated";

/// prismesh's default gossip port.
pub(crate) const GOSSIP_PORT: u16 = 7447;

/// Port of modelled apiservers.
pub(crate) const API_PORT: u16 = 6443;

pub(crate) const LOAD_BALANCER_PORT: u16 = 6443;

/// prismesh's default listen address, where clients connect.
pub(crate) const PROXY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7445);

/// DNS name of the load balancer.
pub(crate) const BALANCER_NAME: &str = "api.cluster.example";

/// The address of a machine after it has moved this many times.
pub(crate) fn address(machine: MachineId, moved: u8) -> IpAddr {
    let [.., high, low] = (machine + 1).to_be_bytes();
    Ipv4Addr::new(10, moved, high, low).into()
}

/// Second byte of NAT addresses.
pub(crate) const NAT: u8 = 200;

pub(crate) fn second_address(machine: MachineId) -> IpAddr {
    let [.., high, low] = (machine + 1).to_be_bytes();
    Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, u16::from_be_bytes([high, low])).into()
}

/// An apiserver that has just started.
pub(crate) fn new_server(machine: MachineId, incarnation: u64, ca: u32) -> Server {
    Server {
        machine,
        mode: Mode::Ready,
        incarnation,
        ca,
        expired: false,
        backends: None,
    }
}
