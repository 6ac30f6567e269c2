//! `prismesh status --cluster` and the agent's web page, while parts of a cluster of real agents
//! fail.

use std::path::PathBuf;

use lab::cluster::{Cluster, ClusterConfig};
use lab::fault::{Fault, Target};
use lab::watcher::Watcher;
use prismesh::internal::engine::Endpoint;
use prismesh::internal::engine::event::{HealthState, Observation, Role};
use prismesh::internal::gossip::{Cipher, Level, Record};
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::support::attacker::{CLUSTER, Impostor, read_keyring};
use crate::support::browser::Browser;
use crate::support::*;

/// Runs `prismesh status --cluster` on a node.
fn status(cluster: &Cluster, node: usize, flags: &[&str]) -> Result<(bool, String)> {
    let admin = cluster.nodes[node].settings.admin.to_string();
    run_prismesh(&[&["status", "--cluster", "--admin", &admin], flags].concat())
}

/// Waits until the command on `cp-1` has this result, and prints all these texts.
async fn wait_for(cluster: &Cluster, all_right: bool, wanted: &[&str]) -> Result<String> {
    let mut last = (false, String::new());
    let prints = async || {
        sleep(millis(200)).await;
        last = status(cluster, 0, &[]).unwrap_or_default();
        last.0 == all_right && wanted.iter().all(|text| last.1.contains(text))
    };
    let waited = wait_until(&wanted.join(", "), START_TIMEOUT, prints).await;
    waited.with_context(|| last.1.clone())?;
    Ok(last.1)
}

/// As many connections as kubelet and kube-proxy have.
fn watches(cluster: &Cluster, node: usize) -> Result<Vec<Watcher>> {
    let client = |_| cluster.client(Target::Node(node), "/watch");
    (0..2)
        .map(client)
        .map(|client| client.map(Watcher::start))
        .collect()
}

/// Restarts a node's agent so that it rejects the certificate of one apiserver.
fn distrust(cluster: &mut Cluster, node: usize, apiserver: usize) -> Result<()> {
    let endpoint = format!(
        "{},server-name=wrong",
        cluster.addr(Target::Apiserver(apiserver))
    );
    cluster.nodes[node].configure(|agent| agent.flag("--static-endpoint", endpoint));
    cluster.spawn(Target::Node(node))
}

#[tokio::test]
async fn the_view_names_each_fault_and_wait_ends_with_the_last() -> Result<()> {
    let _machine = TestEnv::new().await?;
    let mut cluster = Cluster::start(ClusterConfig {
        control_planes: 2,
        ..ClusterConfig::default()
    })
    .await?;
    let _watches = watches(&cluster, 1)?;
    let all_right = "All right: 2 of 2 apiservers ready, 4 of 4 nodes live";
    wait_for(&cluster, true, &[all_right, "cp-2", "100% ("]).await?;
    let (succeeded, text) = status(&cluster, 0, &["--nodes", "5"])?;
    ensure!(!succeeded && text.contains("instead of 5"), "{text}");
    let (succeeded, text) = status(&cluster, 2, &["--wait", "--timeout", "1h"])?;
    ensure!(
        !succeeded && text.contains("ask a control-plane node [cp-1, cp-2]"),
        "{text}"
    );

    cluster.begin(Target::LoadBalancer, Fault::Killed)?;
    wait_for(&cluster, false, &["problem  load balancer is down"]).await?;
    cluster.end(Target::LoadBalancer, Fault::Killed)?;

    // The view needs no apiserver.
    for apiserver in [0, 1] {
        cluster.begin(Target::Apiserver(apiserver), Fault::Killed)?;
    }
    let wanted = [
        "Needs attention: 0 of 2",
        "cp-1 is down: refused",
        "cp-2 is down: refused",
    ];
    wait_for(&cluster, false, &wanted).await?;
    let (succeeded, text) = status(&cluster, 0, &["--json"])?;
    let view: Value = serde_json::from_str(&text)?;
    ensure!(!succeeded && view["all_right"] == false, "{text}");
    ensure!(
        view["changes"].to_string().contains("cp-2 is down"),
        "{text}"
    );
    let (succeeded, text) = status(&cluster, 0, &["--wait", "--timeout", "1s"])?;
    ensure!(!succeeded && text.contains("Needs attention"), "{text}");
    for apiserver in [0, 1] {
        cluster.end(Target::Apiserver(apiserver), Fault::Killed)?;
    }

    let settings = cluster.nodes[2].settings.clone();
    distrust(&mut cluster, 2, 1)?;
    let wanted = "1 of 4 nodes cannot use cp-2\n         reported by worker-1";
    wait_for(&cluster, false, &[wanted]).await?;

    // No root service runs, so nothing would steer the pods.
    cluster.nodes[2].settings = settings.clone().flag("--steer-pods", "127.0.0.1:443");
    cluster.spawn(Target::Node(2))?;
    wait_for(
        &cluster,
        false,
        &["1 node unprotected", "reported by worker-1"],
    )
    .await?;

    cluster.nodes[2].settings = settings;
    cluster.spawn(Target::Node(2))?;
    cluster.begin(Target::Node(3), Fault::Terminated)?;
    wait_for(
        &cluster,
        false,
        &["3 of 4 nodes live", "No gossip from 1 node", "worker-2"],
    )
    .await?;

    let (succeeded, text) = status(&cluster, 0, &["--wait", "--nodes", "3"])?;
    ensure!(succeeded && text.contains("note     No gossip"), "{text}");

    // `--wait` also outlasts a restart of the agent that it asks.
    let mut command = lab::process::command(&cluster.lab.prismesh);
    let admin = cluster.nodes[0].settings.admin.to_string();
    command.args([
        "status",
        "--cluster",
        "--wait",
        "--timeout",
        "10m",
        "--admin",
        &admin,
    ]);
    let mut waiting = Process::start("wait", cluster.lab.dir(), command)?;
    let says =
        async |text| wait_until(text, TIMEOUT, async || waiting.stderr().contains(text)).await;
    says("waiting: ").await?;
    cluster.begin(Target::Node(0), Fault::Killed)?;
    says("cannot connect").await?;
    for node in [3, 0] {
        cluster.spawn(Target::Node(node))?;
    }
    let exit = waiting.wait_for_exit(START_TIMEOUT).await?;
    ensure!(
        exit.success() && waiting.output().contains("All right"),
        "{}",
        waiting.output()
    );
    Ok(())
}

#[tokio::test]
async fn a_worker_names_the_check_that_fails_on_another_node() -> Result<()> {
    let _machine = TestEnv::new().await?;
    let mut cluster = Cluster::start(ClusterConfig {
        control_planes: 2,
        workers: 1,
        ..ClusterConfig::default()
    })
    .await?;
    wait_for(&cluster, true, &["All right"]).await?;
    cluster.begin(Target::Apiserver(1), Fault::Terminated)?;
    let worker = cluster.nodes[2].agent.as_ref().context("no agent")?;
    worker
        .wait_for_log(&["/readyz fails: shutdown (seen by its own node)"], TIMEOUT)
        .await?;
    Ok(())
}

const HOSTILE_NAME: &str = "<img src=x onerror=alert(1)><script>alert(2)</script>";

/// Imitates 5,000 more workers, each of which gossips to `cp-1` every 20 s, until the result is
/// dropped. A few of them report an apiserver as down, and one has HTML in its name.
fn add_workers(env: &TestEnv, cluster: &Cluster) -> Result<AbortOnDropHandle<()>> {
    let keyring = read_keyring(&cluster.lab.keyring())?;
    let mut workers = Vec::new();
    for number in 0..5_000_u16 {
        let apiservers = cluster.apiserver_addrs().into_iter();
        let seen = apiservers
            .zip([97, 1_009, 2_003])
            .map(|(addr, period)| Observation {
                endpoint: Endpoint::from(addr).tag(),
                rtt: Some(millis(1)),
                state: [HealthState::Down, HealthState::Ready][usize::from(number % period > 0)],
                connections: u32::from(number % period > 0),
            });
        let record = Record {
            name: match number {
                0 => HOSTILE_NAME.to_owned(),
                _ => format!("node-{number}"),
            },
            role: Some(Role::Worker),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            keys: keyring.key_ids(),
            verdict: Some(Level::Protected),
            observations: seen.collect(),
            ..Record::default()
        };
        workers.push(Impostor::new(env.subnet.addr(100, 10_000 + number), record));
    }
    let to = cluster.lab.gossip_addr(lab::cluster::FIRST_NODE_HOST);
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        let cipher = Cipher::new(&keyring, CLUSTER);
        let mut pace = tokio::time::interval(millis(4));
        loop {
            for worker in &mut workers {
                pace.tick().await;
                // Ignore errors. As with a real worker, the next message replaces a lost one.
                let _ = worker.report(&cipher, to).await;
            }
        }
    })))
}

#[tokio::test]
#[ignore = "needs Chromium: .ci/run page"]
async fn the_page_follows_faults_in_a_browser() -> Result<()> {
    let env = TestEnv::new().await?;
    let pictures = PathBuf::from("target/page");
    let mut cluster = Cluster::start(ClusterConfig {
        workers: 3,
        ..ClusterConfig::default()
    })
    .await?;
    let _watches: Vec<_> = (0..6)
        .map(|node| watches(&cluster, node))
        .collect::<Result<_>>()?;
    let page = |node: usize| format!("http://{}/cluster", cluster.nodes[node].settings.admin);
    let (page, page_of_worker) = (page(0), page(3));

    let mut browser = Browser::start(&env).await?;
    browser.open(&page_of_worker).await?;
    browser.wait_for_text("ask a control-plane node").await?;
    browser.open(&page).await?;
    browser.wait_for_text("All right").await?;
    browser.photograph(&pictures, "all-right").await?;

    // The page is not loaded again from here on.
    cluster.begin(Target::LoadBalancer, Fault::Killed)?;
    browser.wait_for_text("load balancer is down").await?;
    cluster.end(Target::LoadBalancer, Fault::Killed)?;
    browser
        .wait_for("verdict.querySelector('p') === null")
        .await?;
    cluster.begin(Target::Apiserver(1), Fault::Terminated)?;
    browser.wait_for_text("cp-2 is not ready").await?;
    browser.wait_for_text("cp-2 is down: refused").await?;
    // A node publishes its numbers of connections some seconds later.
    browser
        .wait_for(r"/cp-2\s.*\s+down for.*\s+0%/.test(apiservers.innerText)")
        .await?;
    browser.photograph(&pictures, "apiserver-down").await?;
    cluster.end(Target::Apiserver(1), Fault::Terminated)?;

    distrust(&mut cluster, 4, 2)?;
    cluster.begin(Target::Node(5), Fault::Terminated)?;
    browser.wait_for_text("reported by worker-2").await?;
    browser.wait_for_text("No gossip from 1 node").await?;
    browser.photograph(&pictures, "nodes").await?;

    let _workers = add_workers(&env, &cluster)?;
    sleep(secs(20)).await;
    browser.wait_for_text("of 5006 nodes live").await?;
    browser.wait_for_text(HOSTILE_NAME).await?;
    browser
        .wait_for("!document.querySelector('body img, body script')")
        .await?;
    browser.photograph(&pictures, "5000-nodes").await?;
    let text = wait_for(&cluster, false, &["of 5006 nodes live"]).await?;
    ensure!(text.lines().count() < 24, "{text}");
    print_measurement(&text);
    let pid = cluster.process(Target::Node(0))?.pid();
    let (began, used) = (Instant::now(), lab::procfs::cpu(pid)?);
    sleep(secs(20)).await;
    let share = (lab::procfs::cpu(pid)? - used).div_duration_f64(began.elapsed());
    print_measurement(&format!("with the page open, cp-1 uses {share:.3} cores"));
    for path in ["/cluster.json", "/status"] {
        let began = Instant::now();
        let bytes = lab::status::admin_page(cluster.nodes[0].settings.admin, path)
            .await?
            .len();
        print_measurement(&format!("{path}: {bytes} bytes in {:?}", began.elapsed()));
    }
    ensure!(
        !browser.log().contains("Content Security Policy"),
        "{}",
        browser.log()
    );
    browser
        .wait_for("performance.getEntriesByType('resource').every(entry => entry.name.startsWith(location.origin + '/'))")
        .await?;

    cluster.begin(Target::Node(0), Fault::Suspended)?;
    browser
        .wait_for_text("The agent does not answer. This view is")
        .await?;
    browser.wait_for_text("of 5006 nodes live").await?;
    browser.photograph(&pictures, "no-answer").await?;
    cluster.end(Target::Node(0), Fault::Suspended)?;
    browser
        .wait_for("document.querySelector('#error').hidden")
        .await
}
