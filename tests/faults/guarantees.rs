//! Guarantees beyond the table of faults: how nodes learn and remember the apiservers, and which endpoints and nodes they do not
//! trust.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::apiserver::bulk_byte;
use lab::ca::Ca;
use lab::client::Client;
use lab::cluster::{Apiserver, Cluster, ClusterConfig, Node};
use lab::testing::{millis, secs, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use crate::checks::{Checks, allowed, check_guarantee, is_strict, strict_or_ordinary};

/// A cluster whose agents are not configured with the load balancer: they know the apiservers only by gossip.
fn without_load_balancer() -> ClusterConfig {
    ClusterConfig { load_balancer: false, ..ClusterConfig::default() }
}

/// The endpoints that a node knows.
async fn known_endpoints(node: &Node) -> Vec<String> {
    node.status().await.map(|status| status.upstreams.into_iter().map(|upstream| upstream.endpoint).collect()).unwrap_or_default()
}

async fn knows(node: &Node, endpoint: SocketAddr) -> bool {
    known_endpoints(node).await.contains(&endpoint.to_string())
}

#[test]
fn a_worker_learns_all_apiservers_from_one_seed_within_3_s() {
    check_guarantee("a worker with one seed and no load balancer", async |checks| {
        let mut cluster = Cluster::prepare(without_load_balancer())?;
        let worker = cluster.nodes.len() - 1;
        cluster.start_servers().await?;
        for node in 0..worker {
            cluster.start_agent(node)?;
        }
        cluster.wait_until_converged(secs(20)).await?;
        cluster.nodes[worker].seeds.truncate(1);
        cluster.start_agent(worker)?;
        let apiservers: Vec<SocketAddr> = cluster.apiservers.iter().map(|apiserver| apiserver.addr).collect();
        let learned = wait_until(allowed(secs(3)), async || cluster.considers_ready(worker, &apiservers).await).await;
        checks.add(learned.is_some(), "all apiservers are ready within 3 s", format!("{learned:.2?}"));
        Ok(())
    });
}

#[test]
fn a_node_that_restarts_alone_serves_from_its_cache_within_1_s() {
    check_guarantee("a node restarts with its state directory, and all other agents are dead", async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let worker = cluster.nodes.len() - 1;
        let cache = cluster.dir().join(format!("{}-state", cluster.nodes[worker].name));
        let written = wait_until(secs(15), async || cache.join("peers").exists()).await;
        checks.add(written.is_some(), "the cache is written while the agent runs", format!("{written:.2?}"));
        sleep(secs(2)).await;
        // Killed, so that no agent can write anything at its exit.
        for node in &mut cluster.nodes {
            node.agent = None;
        }
        let client = cluster.agent_client(worker, "/api")?;
        let begin = Instant::now();
        cluster.start_agent(worker)?;
        let mut served = false;
        while !served && begin.elapsed() < allowed(secs(1)) {
            served = client.get(secs(10)).await.is_ok();
            sleep(millis(5)).await;
        }
        let took = begin.elapsed();
        checks.add(served && took <= allowed(secs(1)), "it serves within 1 s after its start", format!("{took:.2?}"));
        Ok(())
    });
}

#[test]
fn the_new_address_of_a_control_plane_node_replaces_the_old_one() {
    check_guarantee("a control-plane node returns with another address", async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let (moved, new_host) = (2, 231);
        let old = cluster.apiservers[moved].addr;
        cluster.nodes[moved].agent = None;
        cluster.apiservers[moved].process = None;
        sleep(secs(2)).await;
        let options = cluster.apiserver_options("api-3-moved", new_host)?;
        let new = options.listen;
        cluster.apiservers[moved] = Apiserver::new(&options);
        cluster.start_apiserver(moved)?;
        cluster.wait_for_apiserver(moved).await?;
        cluster.nodes[moved].ip = cluster.subnet().ip(new_host + 1);
        cluster.nodes[moved].apiserver = Some(new);
        let begin = Instant::now();
        cluster.start_agent(moved)?;
        for node in &cluster.nodes {
            let remaining = allowed(secs(5)).saturating_sub(begin.elapsed());
            let replaced = wait_until(remaining, async || knows(node, new).await && !knows(node, old).await).await;
            let statement = format!("{} knows only the new address within 5 s", node.name);
            let measured = format!("{:.2?}, knows {:?}", begin.elapsed(), known_endpoints(node).await);
            checks.add(replaced.is_some(), &statement, measured);
        }
        Ok(())
    });
}

#[test]
fn an_endpoint_of_another_ca_never_receives_a_byte_of_a_client() {
    check_guarantee("a control-plane node publishes an endpoint of another CA", async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let rogue = add_control_plane(&mut cluster, true).await?;
        cluster.start_agent(rogue)?;
        let workers = [3, 4];
        let known = wait_until(secs(10), async || knows(&cluster.nodes[3], cluster.apiservers[3].addr).await).await;
        checks.add(known.is_some(), "the workers know the endpoint", format!("{known:.2?}"));
        for index in 0..3 {
            cluster.apiservers[index].process = None;
        }
        for round in 0..10 {
            if round == 5 {
                (0..3).try_for_each(|index| cluster.start_apiserver(index))?;
            }
            for worker in workers {
                // Probes use another server name, so that their ClientHellos can be told apart.
                let client = cluster.agent_client(worker, "/api")?.with_server_name("localhost")?;
                tokio::spawn(async move { client.get(secs(9)).await });
            }
            sleep(millis(500)).await;
        }
        sleep(secs(2)).await;
        let output = cluster.apiservers[3].process()?.output();
        let probes = output.matches(r#""hello":"kubernetes""#).count();
        let clients = output.matches(r#""hello":"localhost""#).count();
        checks.add(probes > 0, "it receives probes", probes);
        checks.add(clients == 0, "it receives no ClientHello of a client", clients);
        Ok(())
    });
}

/// Adds a control-plane node with a running apiserver, whose certificate may be of another CA. Its agent is not started.
async fn add_control_plane(cluster: &mut Cluster, of_another_ca: bool) -> Result<usize> {
    let (apiserver_host, node_host) = (240, 241);
    let mut options = cluster.apiserver_options("api-added", apiserver_host)?;
    if of_another_ca {
        options.certificate = Ca::create(cluster.dir(), "other-ca")?.server_certificate("added", &[options.listen.ip()])?;
    }
    options.log_client_hellos = true;
    cluster.apiservers.push(Apiserver::new(&options));
    let index = cluster.apiservers.len() - 1;
    cluster.start_apiserver(index)?;
    cluster.apiservers[index].process()?.wait_until_ready(secs(10)).await?;
    let first = cluster.nodes.first().context("a node")?;
    let node = Node {
        name: "added".to_owned(),
        ip: cluster.subnet().ip(node_host),
        apiserver: Some(options.listen),
        seeds: first.seeds.clone(),
        load_balancer: None,
        flags: Vec::new(),
        cluster: first.cluster.clone(),
        keyring: first.keyring.clone(),
        agent: None,
    };
    cluster.nodes.push(node);
    Ok(cluster.nodes.len() - 1)
}

#[test]
fn a_node_with_another_key_learns_and_changes_nothing() {
    check_guarantee("a node with another key", async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let outsider = add_control_plane(&mut cluster, false).await?;
        cluster.nodes[outsider].keyring = cluster.create_keyring("another-keyring")?;
        check_isolated(&mut cluster, outsider, checks).await
    });
}

#[test]
fn a_node_of_another_cluster_learns_and_changes_nothing() {
    check_guarantee("a node of another cluster, with the same key", async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let outsider = add_control_plane(&mut cluster, false).await?;
        cluster.nodes[outsider].cluster = "another".to_owned();
        check_isolated(&mut cluster, outsider, checks).await
    });
}

/// Starts the last node, and checks that it and the others learn nothing of each other.
async fn check_isolated(cluster: &mut Cluster, outsider: usize, checks: &mut Checks) -> Result<()> {
    cluster.start_agent(outsider)?;
    // Nodes of one cluster know each other after 3 s.
    sleep(secs(5)).await;
    let (members, outsider) = cluster.nodes.split_at(outsider);
    let outsider = outsider.first().context("the outsider")?;
    let size = members.len() as u64;
    let own = outsider.apiserver.context("the outsider's apiserver")?;
    let learned: Vec<String> =
        known_endpoints(outsider).await.into_iter().filter(|endpoint| *endpoint != own.to_string()).collect();
    checks.add(outsider.status().await.is_ok(), "the outsider runs", "");
    checks.add(learned.is_empty(), "the outsider learns no endpoint", format!("{learned:?}"));
    for node in members {
        let status = node.status().await?;
        let unchanged = status.cluster_size == size && status.state(own).is_none();
        let measured = format!("size {} of {size}, {:?}", status.cluster_size, known_endpoints(node).await);
        checks.add(unchanged, &format!("{} does not know the outsider", node.name), measured);
    }
    Ok(())
}

#[test]
fn a_client_that_pauses_while_reading_loses_no_byte() {
    check_guarantee("a client stops reading", async |checks| {
        let cluster = Cluster::start(ClusterConfig::default()).await?;
        let bytes: u64 = 64 << 20;
        let pause = strict_or_ordinary(secs(60), secs(6));
        let client = cluster.agent_client(3, &format!("/bulk?bytes={bytes}"))?;
        let (received, wrong) = read_with_pause(&client, pause).await?;
        let statement = format!("all {bytes} bytes arrive, with a pause of {pause:?}");
        checks.add(received == bytes && wrong.is_none(), &statement, format!("{received}, first wrong byte: {wrong:?}"));
        Ok(())
    });
}

/// Reads the start of a response, pauses, and reads the rest. Returns the length of the body, and the offset of the first wrong
/// byte.
async fn read_with_pause(client: &Client, pause: Duration) -> Result<(u64, Option<u64>)> {
    let mut stream = client.connect().await?;
    let request = format!("GET {} HTTP/1.0\r\nhost: kubernetes\r\n\r\n", client.path);
    stream.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.context("the head of the response")?);
    }
    let (mut offset, mut wrong, mut paused) = (0_u64, None, false);
    let mut buffer = vec![0; 64 * 1024];
    loop {
        if offset > 1 << 20 && !paused {
            paused = true;
            sleep(pause).await;
        }
        let count = match stream.read(&mut buffer).await {
            Ok(0) => return Ok((offset, wrong)),
            Ok(count) => count,
            // An HTTP/1.0 response ends with the connection. The server does not send a close_notify alert.
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok((offset, wrong)),
            Err(error) => return Err(error.into()),
        };
        for byte in buffer.iter().take(count) {
            if *byte != bulk_byte(offset) {
                wrong.get_or_insert(offset);
            }
            offset += 1;
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "measures CPU time, so it needs an optimised build")]
fn idle_agents_use_little_cpu_and_memory() {
    check_guarantee("five idle nodes", async |checks| {
        let cluster = Cluster::start(ClusterConfig::default()).await?;
        // The agents are busy at their start.
        sleep(secs(5)).await;
        let agents: Vec<_> = cluster.nodes.iter().filter_map(|node| Some((node, node.agent.as_ref()?))).collect();
        let before = agents.iter().map(|(_, agent)| cpu_time(agent.pid())).collect::<Result<Vec<_>>>()?;
        let duration = secs(10);
        sleep(duration).await;
        let (max_cpu, max_mib) = if is_strict() { (0.01, 20.0) } else { (0.05, 100.0) };
        for ((node, agent), before) in agents.into_iter().zip(before) {
            let cpu = (cpu_time(agent.pid())? - before).as_secs_f64() / duration.as_secs_f64();
            let statement = format!("{} uses less than {:.0}% of a core", node.name, max_cpu * 100.0);
            checks.add(cpu < max_cpu, &statement, format!("{:.2}%", cpu * 100.0));
            let mib = agent.resident_kib()? / 1024.0;
            checks.add(mib <= max_mib, &format!("{} uses at most {max_mib} MiB", node.name), format!("{mib:.1} MiB"));
        }
        Ok(())
    });
}

/// The CPU time of a process: fields 14 and 15 of `/proc/PID/stat`, in ticks of 10 ms (proc(5)).
fn cpu_time(pid: u32) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The second field, the name in brackets, may contain spaces.
    let (_, rest) = stat.rsplit_once(')').context("a name in brackets")?;
    let ticks: u64 = rest.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Ok(Duration::from_millis(10 * ticks))
}
