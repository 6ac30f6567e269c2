//! A program with the reader keyring of a worker that reports from hundreds of addresses. A machine
//! with IPv6 can use each free address of its /64, so limits for one address do not stop it.

use std::net::{IpAddr, SocketAddr};

use lab::netns::run;
use lab::subnet::{APISERVER_PORT, GOSSIP_PORT};
use prismesh::internal::engine::NodeId;
use prismesh::internal::engine::policy::{COUNTED_NODES_PER_ADDRESS, MAX_NODES_PER_ADDRESS};
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::wire::{AgentInfo, MAX_SAMPLE, Report};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use crate::support::attacker::{Attacker, reader_keyring};
use crate::support::gossip_cluster::{CONTROL_PLANE, WORKER, gossip_agent};
use crate::support::*;

/// Addresses of the program.
const ADDRESSES: u16 = 300;
/// Names that the program uses at each address: more than count for the cluster's size.
const NAMES: usize = 2 * COUNTED_NODES_PER_ADDRESS;
/// At the first address it uses so many names more than a core member stores of one address.
const EXCESS_NAMES: usize = 40;
/// Workers elsewhere, each in a /64 of its own. They report first.
const DISTANT_WORKERS: u16 = 20;
const FIRST_DISTANT: u16 = 100;
/// The /64 of the agents and of the program, and the program's first host number.
const LOCAL: u16 = 1;
const FIRST_HOST: u16 = 1_000;
/// Host numbers of the apiserver, and of a control plane with `gossip-allow-cidrs`.
const APISERVER: u8 = 11;
const SELECTIVE: u8 = 43;

/// An address of a host in one of the /64.
fn addr(network: u16, host: u16, port: u16) -> SocketAddr {
    SocketAddr::from(([0xfd00, 0, 0, network, 0, 0, 0, host], port))
}

fn is_local(addr: &SocketAddr) -> bool {
    matches!(addr.ip(), IpAddr::V6(ip) if ip.segments()[3] == LOCAL)
}

fn gossip_addr(host: u8) -> SocketAddr {
    addr(LOCAL, host.into(), GOSSIP_PORT)
}

fn apiserver_addr() -> SocketAddr {
    addr(LOCAL, APISERVER.into(), APISERVER_PORT)
}

/// A gossip client at an address that no interface has.
fn attacker(addr: SocketAddr, reader: &Keyring) -> Result<Attacker> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.set_freebind_v6(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(Attacker::new(
        UdpSocket::from_std(socket.into())?,
        &addr.to_string(),
        reader,
    ))
}

/// Two control planes, one of which counts only the agents of this test, and a worker.
struct Setup {
    env: TestEnv,
    first: Agent,
    selective: Agent,
    worker: Agent,
    _apiserver: Process,
}

async fn start_agent(agent: AgentBuilder, host: u8) -> Result<Agent> {
    let agent = agent.set_flag("--gossip-listen", gossip_addr(host).to_string());
    let agent = agent
        .set_flag("--seed", gossip_addr(CONTROL_PLANE).to_string())
        .start()
        .await?;
    agent
        .wait_for_state(apiserver_addr(), "ready", START_TIMEOUT)
        .await?;
    Ok(agent)
}

impl Setup {
    async fn start() -> Result<Setup> {
        let env = TestEnv::new().await?;
        env.create_keyring()?;
        let apiserver = env
            .start_apiserver_with(APISERVER, |options| options.listen = apiserver_addr())
            .await?;
        let control_plane = |name, host| {
            gossip_agent(&env, name, host).flag("--apiserver", apiserver_addr().to_string())
        };
        let first = start_agent(control_plane("first", CONTROL_PLANE), CONTROL_PLANE).await?;
        let agents = format!("{}/120", addr(LOCAL, 0, 0).ip());
        let selective = control_plane("selective", SELECTIVE).flag("--gossip-allow-cidr", agents);
        let selective = start_agent(selective, SELECTIVE).await?;
        let worker = start_agent(gossip_agent(&env, "worker", WORKER), WORKER).await?;
        Ok(Setup {
            env,
            first,
            selective,
            worker,
            _apiserver: apiserver,
        })
    }
}

/// Reports with many names from each address. Returns the number of clients that were served
/// meanwhile.
async fn report_from_all_addresses(cluster: &Setup, reader: &Keyring) -> Result<u32> {
    let mut served = 0;
    for host in 0..ADDRESSES {
        let mut attacker = attacker(addr(LOCAL, FIRST_HOST + host, GOSSIP_PORT), reader)?;
        for _ in 0..2 {
            attacker
                .exchange(gossip_addr(SELECTIVE), Vec::new())
                .await?;
        }
        // The first Report only brings a cookie. The others are not answered, because they have
        // nothing to ask.
        let digest = attacker
            .exchange(gossip_addr(CONTROL_PLANE), Vec::new())
            .await?
            .digest;
        for name in 0..if host == 0 {
            MAX_NODES_PER_ADDRESS + EXCESS_NAMES
        } else {
            NAMES
        } {
            attacker.node = NodeId::of(&format!("{host}-{name}"));
            let report = Report {
                digest,
                acknowledges: true,
                ..attacker.report(&[], Vec::new())
            };
            attacker.send(gossip_addr(CONTROL_PLANE), &report).await?;
        }
        if host % 10 == 0 {
            cluster.env.check_serves(&cluster.worker).await?;
            served += 1;
        }
    }
    Ok(served)
}

/// The addresses of other nodes that a worker elsewhere gets with its first answer.
async fn sample(reader: &Keyring) -> Result<Vec<SocketAddr>> {
    let mut newcomer = attacker(addr(FIRST_DISTANT - 1, 1, GOSSIP_PORT), reader)?;
    newcomer.node = NodeId::of("newcomer");
    newcomer
        .exchange(gossip_addr(CONTROL_PLANE), Vec::new())
        .await?;
    let info = AgentInfo {
        name: "newcomer".to_owned(),
        ..AgentInfo::default()
    };
    let report = Report {
        info: Some(info),
        ..newcomer.report(&[], Vec::new())
    };
    Ok(newcomer
        .ask(gossip_addr(CONTROL_PLANE), &report)
        .await?
        .sample)
}

#[test]
#[ignore = "load: needs an optimised build and an idle machine"]
fn hundreds_of_ipv6_addresses_stay_within_the_limits_for_all() -> Result<()> {
    in_namespace_alone(async {
        run("ip -6 route add local fd00::/48 dev lo")?;
        for host in [APISERVER, CONTROL_PLANE, SELECTIVE, WORKER] {
            run(&format!(
                "ip -6 addr add {}/128 dev lo nodad",
                gossip_addr(host).ip()
            ))?;
        }
        let cluster = Setup::start().await?;
        let (first, selective, worker) = (&cluster.first, &cluster.selective, &cluster.worker);
        let reader = reader_keyring(&cluster.env)?;
        for network in 0..DISTANT_WORKERS {
            let mut worker = attacker(addr(FIRST_DISTANT + network, 1, GOSSIP_PORT), &reader)?;
            for _ in 0..2 {
                worker
                    .exchange(gossip_addr(CONTROL_PLANE), Vec::new())
                    .await?;
            }
        }
        let begin = Instant::now();
        let served = report_from_all_addresses(&cluster, &reader).await?;
        let dropped = async |agent: &Agent, reason| {
            agent
                .metric(&format!(
                    "prismesh_gossip_dropped_total{{reason=\"{reason}\"}}"
                ))
                .await
                .unwrap_or_default()
        };
        let is_limited = async || dropped(first, "table_full").await >= EXCESS_NAMES as f64;
        wait_until(
            "the names beyond the limit of an address are rejected",
            TIMEOUT,
            is_limited,
        )
        .await?;
        let size = async |agent: &Agent| {
            agent
                .metric("prismesh_cluster_size")
                .await
                .unwrap_or_default()
        };
        let others = 3.0 + f64::from(DISTANT_WORKERS);
        wait_until("the worker hears of the nodes", START_TIMEOUT, async || {
            size(worker).await > others
        })
        .await?;
        wait_until("the selective one counts the agents", TIMEOUT, async || {
            size(selective).await >= 3.0
        })
        .await?;
        let (members, sizes) = (
            first.metric("prismesh_gossip_members").await?,
            [
                first.metric("prismesh_cluster_size").await?,
                worker.metric("prismesh_cluster_size").await?,
            ],
        );
        let sample = sample(&reader).await?;
        let local = sample.iter().filter(|sampled| is_local(sampled)).count();
        print_measurement(&format!(
            "{ADDRESSES} addresses with {NAMES} names or more, in {:?}: {members} nodes are stored, {} were rejected; the cluster size \
             is {sizes:?}, and {} with gossip-allow-cidrs; {local} of {} addresses in a sample; {served} clients were served",
            begin.elapsed(),
            dropped(first, "table_full").await,
            size(selective).await,
            sample.len()
        ));
        let max_members =
            others + (usize::from(ADDRESSES - 1) * NAMES + MAX_NODES_PER_ADDRESS) as f64;
        ensure!(
            members <= max_members,
            "{members} nodes instead of {max_members} are stored"
        );
        let max_size = others + (usize::from(ADDRESSES) * COUNTED_NODES_PER_ADDRESS) as f64;
        ensure!(
            sizes.iter().all(|size| *size <= max_size),
            "{sizes:?} nodes instead of {max_size} count"
        );
        ensure!(
            size(selective).await == 3.0
                && dropped(selective, "not_allowed").await >= f64::from(ADDRESSES)
        );
        // If the newcomer itself was drawn, it is left out.
        ensure!(
            (MAX_SAMPLE - 1..=MAX_SAMPLE).contains(&sample.len()) && local <= 2,
            "{sample:?}"
        );
        for agent in [first, selective, worker] {
            agent.check_all_stayed_ready().await?;
        }
        cluster.env.check_serves(worker).await
    })
}
