//! A node with pods. The test's namespace is the node, and the namespace `servers` has three
//! apiservers.
//!
//! The node's kube-proxy sends all connections to the first apiserver. If a client reaches another
//! apiserver, prismesh must therefore have *steered* it there, by rewriting its destination.

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use lab::client::Client;
use lab::fault::Fault;
use lab::machine::{AGENT_FILE, USER, root_service, with_own_user};
use lab::netns::{self, Namespace};
use lab::process::command;
pub(super) use lab::process::shell;
use lab::watcher::{End, Watcher};

use crate::support::name_server::Etc;
use crate::support::*;

pub(super) const FIRST: &str = "api-0";
/// A leader loses its lease if its connection is reset later than this after the fault.
const LEADER_LIMIT: Duration = secs(8);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Network {
    /// A route for each pod, as with Calico and the plugin ptp.
    Routed,
    /// As with Flannel.
    Bridge,
    RoutedIpv6,
    /// The ClusterIP is translated before conntrack sees a packet, as by Cilium beside kube-proxy.
    Untracked,
}

impl Network {
    /// Host `host` in the network with the number `network`. 1 has the servers, and 2 the pods.
    pub(super) fn ip(self, network: u8, host: u8) -> IpAddr {
        match self {
            Network::RoutedIpv6 => [0xfd00, network.into(), 0, 0, 0, 0, 0, host.into()].into(),
            _ => [10, 0, network, host].into(),
        }
    }

    pub(super) fn cluster_ip(self) -> SocketAddr {
        SocketAddr::new(self.ip(96, 1), 443)
    }

    pub(super) fn apiserver(self, index: u8) -> SocketAddr {
        SocketAddr::new(self.ip(1, 10 + index), 6443)
    }

    /// The word for `nft`, the length of a network's prefix, and the flags of a new address.
    fn family(self) -> (&'static str, u8, &'static str) {
        match self {
            Network::RoutedIpv6 => ("ip6", 64, "nodad"),
            _ => ("ip", 24, ""),
        }
    }
}

pub(super) struct Node {
    pub(super) env: TestEnv,
    pub(super) network: Network,
    pub(super) apiservers: Vec<Process>,
    pub(super) settings: AgentBuilder,
    pub(super) etc: Etc,
    /// The agents of the first and the third apiserver, which gossip their readiness and CPU.
    _control_plane_members: Vec<Agent>,
}

impl Node {
    /// Neither the root service nor the agent runs yet.
    pub(super) async fn new(network: Network) -> Result<Node> {
        let (family, prefix, flags) = network.family();
        let (gateway, pod_gateway) = (network.ip(1, 1), network.ip(2, 254));
        let [first, second, third] = [0, 1, 2].map(|index| network.apiserver(index));
        let cluster_ip = network.cluster_ip();
        let rule = format!(
            "{family} daddr {} tcp dport 443 dnat to {first}",
            cluster_ip.ip()
        );
        shell(&format!(
            "mount -t tmpfs none /run
            echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding
            echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
            ip netns add servers
            ip link add servers up type veth peer name node netns servers
            ip address add {gateway}/{prefix} dev servers {flags}
            ip -n servers link set lo up
            ip -n servers link set node up
            for address in {} {} {}; do ip -n servers address add $address/{prefix} dev node {flags}; done
            ip -n servers route add default via {gateway}
            ip route add default via {}
            nft 'table {family} kube-proxy {{
                chain pods {{ type nat hook prerouting priority -100; {rule}; }}
                chain node {{ type nat hook output priority -100; {rule}; }}; }}'",
            first.ip(), second.ip(), third.ip(), third.ip(),
        ))?;
        if network == Network::Bridge {
            shell(&format!(
                "ip link add cni0 up type bridge
                ip address add {pod_gateway}/24 dev cni0
                echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables"
            ))?;
        }
        if network == Network::Untracked {
            let (cluster_ip, first) = (cluster_ip.ip(), first.ip());
            shell(&format!(
                "nft 'table ip cilium {{
                    chain request {{ type filter hook prerouting priority raw;
                        ip daddr {cluster_ip} tcp dport 443 ip daddr set {first} tcp dport set 6443 meta mark set 1; }}
                    chain reply {{ type filter hook postrouting priority 300;
                        meta mark 1 ct mark set 1;
                        ct mark 1 tcp sport 6443 ip saddr set {cluster_ip} tcp sport set 443; }}; }}'"
            ))?;
        }

        let env = TestEnv::new().await?;
        env.create_keyring()?;
        let mut settings = env
            .agent()
            .gossip(env.keyring())
            .seed(11)
            .flag("--steer-pods", cluster_ip.to_string());
        let mut apiservers = Vec::new();
        for index in 0..3 {
            let address = network.apiserver(index);
            apiservers.push(start_apiserver(&env, index, address, cluster_ip.ip()).await?);
            settings = settings.flag("--service-endpoint", address.to_string());
        }
        let mut control_plane_members = Vec::new();
        for (name, host, apiserver) in [("cp-1", 11, first), ("cp-3", 13, third)] {
            let control_plane = env.agent().node(name, host).gossip(env.keyring()).seed(11);
            let control_plane = control_plane
                .flag("--apiserver", apiserver.to_string())
                .flag("--local-apiserver", apiserver.to_string());
            control_plane_members.push(control_plane.start().await?);
        }
        let etc = Etc::mount(env.dir())?;
        shell("mount -t tmpfs -o mode=755 none /var/lib; mkdir /etc/prismesh")?;
        Ok(Node {
            settings: with_own_user(&env, settings)?,
            _control_plane_members: control_plane_members,
            env,
            network,
            apiservers,
            etc,
        })
    }

    /// Starts the root service and the agent, and waits until pods are protected.
    pub(super) async fn protect(&self) -> Result<(Process, Agent)> {
        let service = self.start_service(command(&self.env.prismesh)).await?;
        let agent = self.start_agent().await?;
        agent.wait_for_verdict("protected", "pod").await?;
        for index in 0..3 {
            let address = self.network.apiserver(index);
            agent
                .wait_for_state(address, "ready", START_TIMEOUT)
                .await?;
        }
        let knows_size = async || {
            agent
                .status()
                .await
                .is_ok_and(|status| status["cluster_size"] == 3)
        };
        agent
            .wait_until("gossip works", START_TIMEOUT, knows_size)
            .await?;
        Ok((service, agent))
    }

    pub(super) async fn start_service(&self, prismesh: std::process::Command) -> Result<Process> {
        self.etc
            .write("prismesh/config.yaml", self.settings.config())?;
        let service = Process::start("root", self.env.dir(), root_service(prismesh, USER))?;
        let has_written = async || fs::metadata(AGENT_FILE).is_ok();
        wait_until("the agent has its file", START_TIMEOUT, has_written)
            .await
            .with_context(|| service.output())?;
        Ok(service)
    }

    pub(super) async fn start_agent(&self) -> Result<Agent> {
        let agent = self.settings.clone().flag("--config", AGENT_FILE);
        agent.start().await
    }

    /// Creates the network namespace of a pod, with this last number in its address.
    pub(super) fn add_pod(&self, name: &str, host: u8) -> Result<()> {
        shell(&self.script_for_pod(name, host)).map(drop)
    }

    pub(super) fn script_for_pod(&self, name: &str, host: u8) -> String {
        let (_, _, flags) = self.network.family();
        let (ip, gateway) = (self.network.ip(2, host), self.network.ip(2, 254));
        let attach = match self.network {
            Network::Bridge => format!("ip link set pod{host} master cni0"),
            _ => format!(
                "ip address add {gateway} dev pod{host} {flags}; ip route add {ip} dev pod{host}"
            ),
        };
        format!(
            "ip netns add {name}
            ip link add pod{host} up type veth peer name eth0 netns {name}
            {attach}
            ip -n {name} -batch - <<END
                link set lo up
                link set eth0 up
                address add {ip} dev eth0 {flags}
                route add {gateway} dev eth0
                route add default via {gateway}\nEND\n"
        )
    }

    /// A client of the ClusterIP. It runs in the named pod, or with `None` in the node's own
    /// network.
    pub(super) fn client(&self, pod: Option<&str>) -> Result<Client> {
        let client = self.env.client_of(self.network.cluster_ip(), "/api")?;
        Ok(match pod {
            Some(name) => client.inside(Arc::new(Namespace::named(name)?)),
            None => client,
        })
    }

    /// Begins or ends a fault of an apiserver's process.
    pub(super) fn set_fault(&mut self, index: usize, fault: Fault, begins: bool) -> Result<()> {
        self.apiservers[index].write_line(&serde_json::to_string(&(fault, begins))?)
    }

    /// The first apiserver's machine answers nothing any more, not even ARP.
    pub(super) fn cut_power(&self) -> Result<()> {
        let (_, prefix, _) = self.network.family();
        let ip = self.network.apiserver(0).ip();
        shell(&format!(
            "ip netns exec servers sh -c 'echo 1 >/proc/sys/net/ipv4/conf/node/promote_secondaries'
            ip -n servers address delete {ip}/{prefix} dev node"
        ))
        .map(drop)
    }
}

/// Starts an apiserver in the namespace `servers`, with a certificate for the address `covered`.
pub(super) async fn start_apiserver(
    env: &TestEnv,
    index: u8,
    address: SocketAddr,
    covered: IpAddr,
) -> Result<Process> {
    let name = format!("api-{index}");
    let mut options = lab::apiserver::Options::new(&name, address, &env.ca)?;
    options.certificate = env
        .ca
        .server_certificate(&format!("{name}-service"), &[covered])?;
    let servers = File::open("/run/netns/servers")?;
    let process = netns::enter(&servers, || env.spawn_apiserver(&options))??;
    process.listening().await
}

/// The name of the apiserver that answers a new connection; [`None`] if none does.
pub(super) async fn server_of(client: &Client) -> Option<String> {
    client
        .get(allowed(millis(500)).min(secs(2)))
        .await
        .ok()?
        .server
}

pub(super) async fn is_steered(client: &Client) -> bool {
    server_of(client).await.is_some_and(|name| name != FIRST)
}

pub(super) async fn wait_until_steered(client: &Client, is_wanted: bool) -> Result<Duration> {
    let what = format!("steered: {is_wanted}");
    let has_server = async || {
        server_of(client)
            .await
            .is_some_and(|name| (name != FIRST) == is_wanted)
    };
    wait_until(&what, START_TIMEOUT, has_server).await
}

/// Starts watches until one reaches the first apiserver. On a busy machine, a late probe can make
/// prismesh send pods to another apiserver for a moment.
pub(super) async fn start_watch(client: &Client) -> Result<Watcher> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let watcher = start_watch_anywhere(client).await?;
        let server = watcher.current().and_then(|stream| stream.server);
        if server.as_deref() == Some(FIRST) {
            return Ok(watcher);
        }
        ensure!(Instant::now() < deadline, "watches reach {server:?}");
    }
}

pub(super) async fn start_watch_anywhere(client: &Client) -> Result<Watcher> {
    let watcher = Watcher::start(client.with_path("/watch"));
    wait_until("the watch runs", TIMEOUT, async || {
        watcher.current().is_some()
    })
    .await?;
    Ok(watcher)
}

/// Checks that the watch got a TCP reset, soon enough after `fault` for a leader to keep its lease,
/// and has resumed at another apiserver.
pub(super) async fn check_has_left(watcher: &Watcher, fault: Instant) -> Result<()> {
    let has_left = async || {
        watcher
            .current()
            .is_some_and(|now| now.server.as_deref() != Some(FIRST))
    };
    wait_until("the watch has left", START_TIMEOUT, has_left).await?;
    let streams = watcher.streams();
    let Some((ended, End::Reset(error))) = &streams[0].ended else {
        anyhow::bail!("{:?}", streams[0].ended);
    };
    let took = *ended - fault;
    print_measurement(&format!("a pod's connection was reset after {took:?}"));
    ensure!(took < allowed(LEADER_LIMIT), "{took:?}");
    // The error must be a TCP reset. After an abort by `SOCK_DESTROY`, client-go would list
    // everything again instead of resuming its watches.
    ensure!(error.contains("reset"), "{error}");
    ensure!(streams.len() == 2, "{} connections", streams.len());
    Ok(())
}

pub(super) fn tables_of(pod: &str) -> Result<String> {
    shell(&format!("ip netns exec {pod} nft list tables"))
}

pub(super) fn in_namespace_as_root(body: impl Future<Output = Result<()>>) -> Result<()> {
    if Need::Nftables.is_missing() {
        return Ok(());
    }
    netns::run_root_test_inside(|| tokio::runtime::Runtime::new()?.block_on(body))
}
