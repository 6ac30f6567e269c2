//! Faults of the network, for real sockets on machines whose kernel has no `netem`. All need a
//! [namespace](crate::netns).
//!
//! | to get | use | mechanism |
//! |---|---|---|
//! | an address that is unreachable | [`Blackhole`], or [`Fault`](crate::fault::Fault) in a cluster | the kernel drops packets on loopback |
//! | packets that are lost at random, blocked or counted | [`PacketFilter`] | rules of nftables |
//! | a loopback address that is far away | [`delay_packets_to`] | a thread holds its packets back |
//! | latency, jitter, loss, rate limits, a path MTU | [`Network`] | a thread routes packets between namespaces |
//!
//! The router could drop packets too. But all traffic would then pass through a thread of the test,
//! which would distort the times that the fault tests and the benchmark measure, and they would
//! need /dev/net/tun.
//!
//! Each host of a [`Network`] is a network namespace with one TUN device. A thread of the test
//! reads the packets of all devices, and delays, drops or delivers each as the [`Link`] from its
//! source to its destination says. A link has one direction and can be changed at any time. The
//! namespace in which the test runs is the host [`TEST_HOST`], so agents, clients and admin pages
//! work there as they do on loopback; only what must be far away runs in another namespace
//! ([`Host::run`]).
//!
//! Packets of one link are never reordered, as on a path with one queue. Packets that are too large
//! are dropped without an ICMP message, so the kernel does not learn the path MTU.

pub(crate) mod blackhole;
mod delay;
mod filter;
mod link;
mod node;
mod pod;
mod router;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tun_rs::{DeviceBuilder, SyncDevice};

pub use blackhole::{Blackhole, Direction, exempt};
pub use delay::delay_packets_to;
pub use filter::PacketFilter;
pub use link::{Counters, Link};
pub use node::NodeNetwork;
pub use pod::{CLUSTER_IP, create_pod};
use router::{LinkTable, Router};

use super::netns::{self, Namespace};

/// Host number of the namespace in which the test runs.
pub const TEST_HOST: u8 = 1;
const DEVICE: &str = "emulated0";
const MTU: u16 = 1500;

/// The address of a host. It also receives what is sent to 10.88.x.HOST and to fd99::HOST, if it
/// configures such an address.
pub fn host_ip(host: u8) -> IpAddr {
    Ipv4Addr::new(10, 88, 0, host).into()
}

/// The hosts and the router between them, until this is dropped.
pub struct Network {
    hosts: Vec<Host>,
    table: Arc<LinkTable>,
    router: Option<JoinHandle<()>>,
}

impl Network {
    /// Connects this namespace with a new one for each of these host numbers. At first, links have
    /// neither delay nor loss.
    pub fn new(hosts: &[u8]) -> Result<Network> {
        let hosts = hosts
            .iter()
            .map(|number| Host::new(*number))
            .collect::<Result<Vec<_>>>()?;
        let mut devices = vec![(TEST_HOST, create_device(TEST_HOST)?)];
        for host in &hosts {
            devices.push((host.number, host.run(|| create_device(host.number))??));
        }
        let table = Arc::new(LinkTable::default());
        let router = Router::new(devices, Arc::clone(&table));
        let router = std::thread::Builder::new()
            .name("router".to_owned())
            .spawn(move || router.run())?;
        Ok(Network {
            hosts,
            table,
            router: Some(router),
        })
    }

    /// A host other than [`TEST_HOST`].
    pub fn host(&self, number: u8) -> Result<&Host> {
        self.hosts
            .iter()
            .find(|host| host.number == number)
            .with_context(|| format!("the network has no host {number}"))
    }

    /// Changes the link from one host to another.
    pub fn set_link(&self, from: u8, to: u8, link: Link) {
        self.table.with(from, to, |state| state.link = link);
    }

    /// Changes both links between the test's namespace and a host.
    pub fn set_links(&self, host: u8, link: Link) {
        self.set_link(TEST_HOST, host, link);
        self.set_link(host, TEST_HOST, link);
    }

    /// Sets the round trip between the test's namespace and a host, without loss.
    pub fn set_round_trip(&self, host: u8, round_trip: Duration) {
        self.set_links(
            host,
            Link {
                delay: round_trip / 2,
                ..Link::default()
            },
        );
    }

    /// The packets so far from one host to another.
    pub fn counters(&self, from: u8, to: u8) -> Counters {
        self.table.with(from, to, |state| state.counters())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.table.stop();
        if let Some(router) = self.router.take() {
            let _ = router.join();
        }
    }
}

/// A namespace of the network. It exists as long as this value, or a process or socket in it.
pub struct Host {
    number: u8,
    namespace: Namespace,
}

impl Host {
    fn new(number: u8) -> Result<Host> {
        Ok(Host {
            number,
            namespace: Namespace::create()?,
        })
    }

    /// The address of a server on this host.
    pub fn addr(&self, port: u16) -> SocketAddr {
        SocketAddr::new(host_ip(self.number), port)
    }

    /// Runs a function in this namespace. Sockets that it creates and processes that it starts stay
    /// in the namespace. It runs on a thread of its own, and this call blocks until it returns.
    pub fn run<T: Send>(&self, function: impl FnOnce() -> T + Send) -> Result<T> {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| self.namespace.enter(function));
            thread
                .join()
                .map_err(|_| anyhow!("a function panicked in its namespace"))?
        })
    }
}

/// Creates the TUN device of a host in the calling thread's namespace.
fn create_device(host: u8) -> Result<SyncDevice> {
    let device = DeviceBuilder::new()
        .name(DEVICE)
        .inherit_enable_state()
        .build_sync()
        .context("cannot create a TUN device")?;
    device.set_nonblocking(true)?;
    netns::run(&format!("ip addr add {}/24 dev {DEVICE}", host_ip(host)))?;
    netns::run(&format!("ip link set {DEVICE} mtu {MTU} up"))?;
    Ok(device)
}
