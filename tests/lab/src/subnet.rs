//! A loopback subnet for each lab. Every server and node has an address of its own there, so all of
//! them use their usual ports, no test searches for free ports, and several labs can run on one
//! machine.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use anyhow::{Result, bail, ensure};

use crate::netns;

/// Port of the apiservers and of the load balancer.
pub const APISERVER_PORT: u16 = 6443;
/// The default ports of an agent.
pub const PROXY_PORT: u16 = 7445;
pub const ADMIN_PORT: u16 = 7446;
pub const GOSSIP_PORT: u16 = 7447;

/// Host number and port of the listener that marks a subnet as taken.
const CLAIM: (u8, u16) = (254, 7400);
const MAX_ATTEMPTS: usize = 64;

/// A 127.A.B.0/24 that no other lab uses until this value and its clones are dropped.
#[derive(Clone, Debug)]
pub struct Subnet {
    network: [u8; 3],
    _claim: Arc<TcpListener>,
}

impl Subnet {
    /// Claims a random subnet that no other lab on this machine has.
    pub fn claim() -> Result<Subnet> {
        for _ in 0..MAX_ATTEMPTS {
            let network = [
                127,
                rand::random_range(1..=254),
                rand::random_range(0..=254),
            ];
            let [a, b, c] = network;
            if let Ok(claim) = TcpListener::bind((Ipv4Addr::new(a, b, c, CLAIM.0), CLAIM.1)) {
                return Ok(Subnet {
                    network,
                    _claim: Arc::new(claim),
                });
            }
        }
        bail!(
            "cannot listen on any of {MAX_ATTEMPTS} loopback addresses (127.A.B.{}): is lo up, is this Linux?",
            CLAIM.0
        )
    }

    /// Changes the subnet from loopback to 10.A.B.0/24, so that a
    /// [`Machine`](crate::machine::Machine) can reach it from its own network namespace. Every
    /// address that no `Machine` has is local to the test's namespace.
    pub fn routed(mut self) -> Result<Subnet> {
        ensure!(netns::is_inside(), "a routed subnet needs a namespace");
        self.network[0] = 10;
        netns::run(&format!("ip route replace local {} dev lo", self.cidr()))?;
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
        Ok(self)
    }

    pub fn ip(&self, host: u8) -> IpAddr {
        let [a, b, c] = self.network;
        IpAddr::from([a, b, c, host])
    }

    pub fn addr(&self, host: u8, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip(host), port)
    }

    /// The subnet in CIDR notation.
    pub fn cidr(&self) -> String {
        format!("{}/24", self.ip(0))
    }
}
