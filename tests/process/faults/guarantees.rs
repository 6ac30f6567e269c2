//! Guarantees beyond the table of faults: how nodes learn and remember the apiservers, and which
//! endpoints and nodes they do not trust.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use lab::apiserver::Options;
use lab::ca::Ca;
use lab::cluster::{Cluster, ClusterConfig, Node};
use lab::fault::{Fault, Target};
use lab::time::{START_TIMEOUT, allowed, millis, secs, time_until, wait_until};
use tokio::time::{Instant, sleep};

use super::checks::{Checks, check_guarantee, check_guarantee_as_root, strict_or_ordinary};
use super::loaded_cluster::with_redirect;

/// A cluster whose agents are not configured with the load balancer: they know the apiservers only
/// by gossip.
fn without_load_balancer() -> ClusterConfig {
    ClusterConfig {
        load_balancer: false,
        ..ClusterConfig::default()
    }
}

/// The endpoints that a node knows.
async fn known_endpoints(node: &Node) -> Vec<String> {
    node.status()
        .await
        .map(|status| {
            status
                .upstreams
                .into_iter()
                .map(|upstream| upstream.endpoint)
                .collect()
        })
        .unwrap_or_default()
}

async fn knows(node: &Node, endpoint: SocketAddr) -> bool {
    known_endpoints(node).await.contains(&endpoint.to_string())
}

#[test]
fn a_worker_learns_all_apiservers_from_one_seed_within_3_s() {
    check_guarantee(async |checks| {
        let mut cluster = Cluster::prepare(without_load_balancer())?;
        let worker = cluster.nodes.len() - 1;
        cluster.start_servers().await?;
        cluster.start_agents(0..worker).await?;
        cluster.nodes[worker].configure(|agent| {
            agent
                .without_flag("--seed")
                .seed(lab::cluster::FIRST_NODE_HOST)
        });
        cluster.spawn(Target::Node(worker))?;
        let learned = time_until(allowed(secs(3)), async || {
            cluster.considers_all_ready(worker).await
        })
        .await;
        checks.add(
            learned.is_some(),
            "all apiservers are ready within 3 s",
            format!("{learned:.2?}"),
        );
        Ok(())
    });
}

#[test]
fn a_node_that_restarts_alone_serves_from_its_cache_within_1_s() {
    check_guarantee(async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let worker = cluster.nodes.len() - 1;
        let cache = cluster
            .lab
            .dir()
            .join(format!("{}-state", cluster.nodes[worker].name));
        let written = time_until(allowed(secs(15)), async || {
            cache.join("learnt.json").exists()
        })
        .await;
        checks.add(
            written.is_some(),
            "the cache is written while the agent runs",
            format!("{written:.2?}"),
        );
        sleep(secs(2)).await;
        // Killed, so that no agent can write anything at its exit.
        for node in &mut cluster.nodes {
            node.agent = None;
        }
        let client = cluster.client(Target::Node(worker), "/api")?;
        let begin = Instant::now();
        cluster.spawn(Target::Node(worker))?;
        let mut served = false;
        while !served && begin.elapsed() < allowed(secs(1)) {
            served = client.get(secs(10)).await.is_ok();
            sleep(millis(5)).await;
        }
        let took = begin.elapsed();
        checks.add(
            served && took <= allowed(secs(1)),
            "it serves within 1 s after its start",
            format!("{took:.2?}"),
        );
        Ok(())
    });
}

#[test]
fn the_new_address_of_a_control_plane_node_is_known_within_5_s() {
    check_guarantee(async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let (moved, new_host) = (2, 231);
        cluster.nodes[moved].agent = None;
        cluster.begin(Target::Apiserver(moved), Fault::Killed)?;
        sleep(secs(2)).await;
        let new = cluster.lab.endpoint(new_host);
        cluster.apiservers[moved] = Options::new("api-3-moved", new, &cluster.lab.ca)?;
        cluster.start_servers().await?;
        let keyring = cluster.lab.keyring();
        cluster.nodes[moved].configure(|agent| {
            agent
                .node("cp-3", new_host + 1)
                .gossip(keyring)
                .without_flag("--apiserver")
                .apiserver(new_host)
        });
        let begin = Instant::now();
        cluster.spawn(Target::Node(moved))?;
        for node in &cluster.nodes {
            let remaining = allowed(secs(5)).saturating_sub(begin.elapsed());
            let replaced = time_until(remaining, async || knows(node, new).await).await;
            let statement = format!("{} knows the new address within 5 s", node.name);
            let measured = format!(
                "{:.2?}, knows {:?}",
                begin.elapsed(),
                known_endpoints(node).await
            );
            checks.add(replaced.is_some(), &statement, measured);
        }
        Ok(())
    });
}

#[test]
fn an_endpoint_of_another_ca_never_receives_a_byte_of_a_client() {
    check_guarantee(async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let rogue = add_control_plane(&mut cluster, true).await?;
        cluster.spawn(Target::Node(rogue))?;
        let workers = [3, 4];
        let known = time_until(allowed(secs(10)), async || {
            knows(&cluster.nodes[3], cluster.apiservers[3].listen).await
        })
        .await;
        checks.add(
            known.is_some(),
            "the workers know the endpoint",
            format!("{known:.2?}"),
        );
        for index in 0..3 {
            cluster.begin(Target::Apiserver(index), Fault::Killed)?;
        }
        for round in 0..10 {
            if round == 5 {
                (0..3).try_for_each(|index| cluster.spawn(Target::Apiserver(index)))?;
            }
            for worker in workers {
                // Probes use another server name, so that their ClientHellos can be told apart.
                let client = cluster
                    .client(Target::Node(worker), "/api")?
                    .with_server_name("localhost")?;
                tokio::spawn(async move { client.get(secs(9)).await });
            }
            sleep(millis(500)).await;
        }
        sleep(secs(2)).await;
        let output = cluster.process(Target::Apiserver(3))?.output();
        let probes = output.matches(r#""hello":"kubernetes""#).count();
        let clients = output.matches(r#""hello":"localhost""#).count();
        checks.add(probes > 0, "it receives probes", probes);
        checks.add(
            clients == 0,
            "it receives no ClientHello of a client",
            clients,
        );
        Ok(())
    });
}

/// Adds a control-plane node with a running apiserver, whose certificate may be of another CA. Its
/// agent is not started.
async fn add_control_plane(cluster: &mut Cluster, of_another_ca: bool) -> Result<usize> {
    let (apiserver_host, node_host) = (240, 241);
    let mut options = cluster.lab.apiserver_options(apiserver_host)?;
    if of_another_ca {
        options.certificate = Ca::create(cluster.lab.dir(), "other-ca")?
            .server_certificate("added", &[options.listen.ip()])?;
    }
    options.log_client_hellos = true;
    let target = Target::Apiserver(cluster.apiservers.len());
    cluster.apiservers.push(options);
    cluster.spawn(target)?;
    cluster.process(target)?.wait_until_listening().await?;
    cluster
        .add_node("added", node_host)
        .configure(|agent| agent.apiserver(apiserver_host));
    Ok(cluster.nodes.len() - 1)
}

#[test]
fn a_node_with_another_key_learns_and_changes_nothing() {
    check_guarantee(async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let outsider = add_control_plane(&mut cluster, false).await?;
        let keyring = cluster.lab.path("another-keyring");
        cluster.lab.create_keyring_at(&keyring)?;
        cluster.nodes[outsider].configure(|agent| agent.gossip(keyring));
        check_isolated(&mut cluster, outsider, checks).await
    });
}

#[test]
fn a_node_of_another_cluster_learns_and_changes_nothing() {
    check_guarantee(async |checks| {
        let mut cluster = Cluster::start(without_load_balancer()).await?;
        let outsider = add_control_plane(&mut cluster, false).await?;
        cluster.nodes[outsider].configure(|agent| agent.set_flag("--cluster", "another"));
        check_isolated(&mut cluster, outsider, checks).await
    });
}

/// Starts the last node, and checks that it and the others learn nothing of each other.
async fn check_isolated(cluster: &mut Cluster, outsider: usize, checks: &mut Checks) -> Result<()> {
    cluster.spawn(Target::Node(outsider))?;
    wait_until("the outsider runs", START_TIMEOUT, async || {
        cluster.nodes[outsider].status().await.is_ok()
    })
    .await?;
    // Nodes of one cluster know each other after 3 s.
    sleep(secs(5)).await;
    let (members, outsider) = cluster.nodes.split_at(outsider);
    let outsider = outsider.first().context("the outsider")?;
    let size = members.len() as u64;
    let own = cluster.addr(Target::Apiserver(3));
    let learned: Vec<String> = known_endpoints(outsider)
        .await
        .into_iter()
        .filter(|endpoint| *endpoint != own.to_string())
        .collect();
    checks.add(outsider.status().await.is_ok(), "the outsider runs", "");
    checks.add(
        learned.is_empty(),
        "the outsider learns no endpoint",
        format!("{learned:?}"),
    );
    for node in members {
        // On a busy machine, a member can count as silent for a moment. That ends the wait late,
        // whereas one node too many ends it at once.
        let mut status = node.status().await?;
        time_until(allowed(secs(0)), async || {
            if status.cluster_size < size
                && let Ok(later) = node.status().await
            {
                status = later;
            }
            status.cluster_size >= size
        })
        .await;
        let unchanged = status.cluster_size == size && status.state(own).is_none();
        let measured = format!(
            "size {} of {size}, {:?}",
            status.cluster_size,
            known_endpoints(node).await
        );
        checks.add(
            unchanged,
            &format!("{} does not know the outsider", node.name),
            measured,
        );
    }
    Ok(())
}

#[test]
fn a_client_that_pauses_while_reading_loses_no_byte() {
    check_guarantee_as_root(async |checks| {
        let cluster = Cluster::start(with_redirect()).await?;
        let pause = strict_or_ordinary(secs(60), secs(6));
        let result = cluster
            .client(Target::Node(3), "/")?
            .download_with_pause(64 << 20, pause)
            .await;
        checks.add(
            result.is_ok(),
            &format!("all bytes arrive, with a pause of {pause:?}"),
            format!("{result:?}"),
        );
        Ok(())
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs an optimised build")]
fn idle_agents_use_little_memory() {
    check_guarantee_as_root(async |checks| {
        let cluster = Cluster::start(with_redirect()).await?;
        sleep(secs(15)).await;
        for node in &cluster.nodes {
            let mib = node
                .agent
                .as_ref()
                .context("an agent")?
                .process
                .resident_kib()?
                / 1024.0;
            checks.add(
                mib <= 20.0,
                &format!("{} uses at most 20 MiB", node.name),
                format!("{mib:.1} MiB"),
            );
        }
        Ok(())
    });
}
