//! kube-proxy keeps an apiserver that has left the Service's list, as after a restore of etcd.

use lab::fault::Fault;

use super::POD;
use super::node::*;
use crate::support::*;

/// Protects the node, and then fails the first apiserver and takes it off the list.
async fn lose_first(node: &mut Node) -> Result<(Process, Agent)> {
    node.add_pod(POD, 1)?;
    let (service, agent) = node.protect().await?;
    let [first, second, third] = [0, 1, 2].map(|index| node.network.apiserver(index).to_string());
    let settings = node
        .settings
        .clone()
        .set_flag("--service-endpoint", second)
        .flag("--service-endpoint", third)
        .flag("--former-service-endpoint", first);
    node.etc.write("prismesh/config.yaml", settings.config())?;
    let has_read = ["setting changed", "former-service-endpoints"];
    agent.wait_for_log(&has_read, START_TIMEOUT).await?;
    node.set_fault(0, Fault::PortClosed, true)?;
    Ok((service, agent))
}

async fn wait_for_finding(agent: &Agent, level: &str, text: &str) -> Result<()> {
    let has_it = async || {
        let verdict = agent.status().await.unwrap_or_default()["verdict"].clone();
        verdict["level"] == level && verdict["findings"].to_string().contains(text)
    };
    agent
        .wait_until(text, secs(45) + START_TIMEOUT, has_it)
        .await
        .map(drop)
}

async fn check_steered_until_kube_proxy_follows(network: Network, family: &str) -> Result<()> {
    let mut node = Node::new(network).await?;
    let (_service, agent) = lose_first(&mut node).await?;
    wait_until_steered(&node.client(Some(POD))?, true).await?;
    wait_for_finding(&agent, "protected", "restart kube-proxy").await?;
    for client in [node.client(Some(POD))?, node.client(None)?] {
        wait_until_steered(&client, true).await?;
    }
    let is_quiet = async || shell("timeout 7 nft monitor || true").is_ok_and(|all| all.is_empty());
    wait_until("trials pass without a transaction", START_TIMEOUT, is_quiet).await?;
    let saved = node.env.path("ruleset");
    let saved = saved.display();
    shell(&format!(
        "nft list ruleset >{saved}; grep prismesh-service {saved}; nft --check -f {saved}"
    ))?;

    let (ip, second) = (network.cluster_ip().ip(), network.apiserver(1));
    let rule = format!("{family} daddr {ip} tcp dport 443 dnat to {second}");
    shell(&format!(
        "for chain in pods node; do nft insert rule {family} kube-proxy $chain '{rule}'; done"
    ))?;
    let has_ended = async || {
        agent.has_no_note("kube-proxy").await
            && shell("nft list tables").is_ok_and(|tables| !tables.contains("prismesh"))
            && agent.metric_with("prismesh_pods", "steered").await.ok() == Some(0.0)
    };
    agent
        .wait_until("the steering ends", START_TIMEOUT, has_ended)
        .await
        .map(drop)
}

#[test]
fn pods_are_steered_until_kube_proxy_follows_the_list() -> Result<()> {
    in_namespace_as_root(check_steered_until_kube_proxy_follows(
        Network::Routed,
        "ip",
    ))
}

#[test]
fn pods_with_ipv6_are_steered_until_kube_proxy_follows_the_list() -> Result<()> {
    in_namespace_as_root(check_steered_until_kube_proxy_follows(
        Network::RoutedIpv6,
        "ip6",
    ))
}

#[test]
fn the_verdict_names_a_pod_that_is_left_with_the_old_apiserver() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod("cni-mesh", 2)?;
        shell(
            "ip netns exec cni-mesh nft 'table ip mesh { chain out { type nat hook output priority -100; }; }'",
        )?;
        let (_service, agent) = lose_first(&mut node).await?;
        wait_for_finding(
            &agent,
            "degraded",
            "cannot be steered, such as the pod 10.0.2.2",
        )
        .await?;
        let verdict = agent.status().await?["verdict"].clone();
        ensure!(
            !verdict["covered"].to_string().contains("pods"),
            "{verdict}"
        );
        Ok(())
    })
}
