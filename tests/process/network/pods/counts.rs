//! `status` says of pods only what is true now.

use lab::fault::Fault;

use super::POD;
use super::node::*;
use crate::support::*;

async fn wait_for_counts(agent: &Agent, counts: &str) -> Result<Duration> {
    let status = || agent.run_subcommand("status").unwrap_or_default();
    wait_until(counts, START_TIMEOUT, async || status().contains(counts))
        .await
        .with_context(status)
}

#[test]
fn what_former_pods_have_left_is_no_pod() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod(POD, 1)?;
        shell(
            "for number in $(seq 10); do
                touch /run/netns/cni-empty-$number
                ip netns add cni-bare-$number
            done
            ip -n cni-bare-1 link set lo up",
        )?;
        let (_service, agent) = node.protect().await?;
        wait_for_counts(&agent, " 1 found").await?;

        // This pod is newer, so once it has a warning, the others would have one too.
        node.add_pod("cni-mesh", 2)?;
        shell(
            "ip netns exec cni-mesh nft 'table inet mesh { chain output { type nat hook output priority -100; }; }'",
        )?;
        node.set_fault(0, Fault::PortClosed, true)?;
        wait_for_counts(&agent, " 2 found, 1 steered now, 1 not covered").await?;
        agent.wait_for_note("service mesh").await?;
        ensure!(agent.has_no_note("gVisor").await, "{}", agent.notes().await);
        Ok(())
    })
}

#[test]
fn the_warning_about_a_pod_without_an_address_ends_with_its_cause() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(Network::Routed).await?;
        node.add_pod(POD, 1)?;
        shell("ip -n cni-1 address flush dev eth0")?;
        let (_service, agent) = node.protect().await?;
        wait_for_counts(&agent, "1 not covered").await?;
        agent.wait_for_note("gVisor").await?;

        shell("ip -n cni-1 address add 10.0.2.1 dev eth0; ip -n cni-1 route add default dev eth0")?;
        let has_ended = async || agent.has_no_note("gVisor").await;
        let took = wait_until("the warning ends", START_TIMEOUT, has_ended).await?;
        ensure!(took < allowed(secs(10)), "{took:?}");
        Ok(())
    })
}

#[test]
fn a_rule_that_has_expired_does_not_count() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(Network::Routed).await?;
        node.add_pod(POD, 1)?;
        let (mut service, agent) = node.protect().await?;
        let pod = node.client(Some(POD))?;
        node.set_fault(0, Fault::SlowReadyz(secs(60)), true)?;
        wait_for_counts(&agent, "1 steered now").await?;

        service.suspend()?;
        wait_until_steered(&pod, false).await?;
        let status = agent.run_subcommand("status")?;
        ensure!(!status.contains("1 steered now"), "{status}");
        service.resume()?;
        wait_for_counts(&agent, "1 steered now").await.map(drop)
    })
}
