//! The beginning of the demo: the last worker learns the control plane from one seed, and chooses
//! among the apiservers.

use std::time::Duration;

use anyhow::{Context, Result};
use lab::cluster::{Cluster, FIRST_NODE_HOST};
use lab::fault::Target;
use lab::time::{START_TIMEOUT, wait_until};
use tokio::time::{Instant, sleep};

use super::clients::Demo;
use super::terminal::Terminal;

/// For this time the clients run before the worker's connections are shown.
const OBSERVATION: Duration = Duration::from_secs(3);

/// Starts the agent of the last node, and waits until it rates all apiservers ready.
pub(super) async fn join(cluster: &mut Cluster, terminal: &Terminal) -> Result<()> {
    let last = cluster.nodes.len() - 1;
    cluster.nodes[last].configure(|agent| {
        let agent = agent.without_flag("--seed").without_flag("--load-balancer");
        agent.seed(FIRST_NODE_HOST)
    });
    terminal.announce(&format!(
        "{} starts. It knows one seed peer, {}, and neither an apiserver nor the load balancer.",
        cluster.nodes[last].name, cluster.nodes[0].name
    ));
    let began = Instant::now();
    cluster.spawn(Target::Node(last))?;
    let has_learnt = async || cluster.considers_all_ready(last).await;
    let waited = wait_until("the worker knows all apiservers", START_TIMEOUT, has_learnt).await;
    cluster.check_running()?;
    waited?;
    terminal.reaction(
        began.elapsed(),
        "it has learnt all 3 apiservers by gossip, and has probed each",
    );
    Ok(())
}

/// Shows the round trips that the last node knows, and where its clients' connections went.
pub(super) async fn show_selection(demo: &Demo, terminal: &Terminal) -> Result<()> {
    let worker = demo.cluster.nodes.last().context("a worker")?;
    terminal.announce(&format!(
        "On each node, two clients now keep a watch open, and send requests, each on a new connection and again after a reset. One uses its node's agent \
         (\"with prismesh\"), and the other the load balancer (\"without prismesh\"). This is how {} chooses:",
        worker.name
    ));
    sleep(OBSERVATION).await;
    let status = worker.status().await?;
    let connections = demo.connections(std::slice::from_ref(worker)).await?;
    let shown = |rtt: Option<f64>| rtt.map_or("-".to_owned(), |ms| format!("{ms:.2} ms"));
    let mut lines = vec!["apiserver  own round trip  via a peer  connections".to_owned()];
    for ((name, addr), connections) in demo.endpoints().into_iter().zip(connections) {
        if let Some(upstream) = status.upstream(addr) {
            let (peers, own) = (shown(upstream.rtt_via_peer_ms), shown(upstream.rtt_ms));
            lines.push(format!(
                "{name:9}  {own:>14}  {peers:>10}  {connections:>11}"
            ));
        }
    }
    lines.push(String::new());
    lines.push("via a peer: the way to a control-plane node, plus the round trip that".to_owned());
    lines.push("this peer gossips. It corrects a first measurement that is too long.".to_owned());
    terminal.table(&lines);
    Ok(())
}
