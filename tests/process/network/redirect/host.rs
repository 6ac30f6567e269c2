//! The redirect on a node that holds the VIP or has no process IDs left, and with an agent whose
//! user ID containers may use too.

use lab::quota::Quota;

use super::node::*;
use crate::support::name_server::{Question, Reply};
use crate::support::*;

/// Checks that the agent notices when its node takes the load balancer's address, and gives it up
/// again. Each of `ways` has the arguments of an `ip ... add` command that assigns the address.
async fn check_vip(address: &str, ways: &[&str]) -> Result<()> {
    let mut node = Node::new(address).await?;
    node.listen_in_both_families();
    shell("echo 1 | tee /proc/sys/net/ipv[46]/ip_nonlocal_bind")?;
    let _service = node.load().await?;
    let agent = node.agent.start_ready(&[11]).await?;
    let is_own = async || {
        let log = agent.log();
        let last = log
            .lines()
            .rfind(|line| line.contains(&format!("heartbeat: {address} is ")));
        last.is_some_and(|line| line.contains("has that address itself"))
    };
    wait_for_path(address, Path::Agent).await?;
    for way in ways {
        shell(&format!("ip {way}"))?;
        wait_until(way, TIMEOUT, &is_own)
            .await
            .with_context(|| agent.log())?;
        shell(&format!("ip {}", way.replace(" add ", " delete ")))?;
        wait_until("the address has left", TIMEOUT, async || !is_own().await).await?;
    }
    wait_for_path(address, Path::Agent).await.map(drop)
}

#[test]
fn a_virtual_ipv4_address_is_recognised_in_every_form() -> Result<()> {
    in_namespace_as_root(check_vip(
        "198.51.1.2:6443",
        &[
            "address add 198.51.1.2/24 dev servers",
            "address add 198.51.1.2/32 dev lo",
            "route add local 198.51.1.0/28 dev lo src 198.51.1.1",
        ],
    ))
}

#[test]
fn a_virtual_ipv6_address_is_recognised_in_every_form() -> Result<()> {
    in_namespace_as_root(check_vip(
        "[fd00:96::1]:6443",
        &[
            "address add fd00:96::1/64 dev servers nodad preferred_lft 0",
            "route add local fd00:96::/64 dev lo",
        ],
    ))
}

#[test]
fn a_user_that_containers_may_have_gets_rules_and_a_warning() -> Result<()> {
    const WARNING: &str = "containers may have the agent's user";
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        node.write_config()?;
        for user in [999, 1_000, 100_999] {
            let name = format!("root-{user}");
            let mut service = node.start_service(&name, user, WARNING).await?;
            ensure!(service.output().contains(LOADED), "{}", service.output());
            service.kill();
        }
        Ok(())
    })
}

#[test]
fn a_stable_redirect_slows_the_probes_of_the_load_balancer() -> Result<()> {
    in_namespace_as_root(async {
        let cluster = lab::cluster::Cluster::start(lab::cluster::ClusterConfig {
            control_planes: 1,
            workers: 0,
            redirect: true,
            ..Default::default()
        })
        .await?;
        let agent = cluster.nodes[0].agent.as_ref().context("no agent")?;
        let balancer = cluster.addr(lab::fault::Target::LoadBalancer).to_string();
        let probes = || agent.metric_with("prismesh_upstream_probes_total", &balancer);
        eventually(async || {
            let before = probes().await?;
            sleep(secs(4)).await;
            let sent = probes().await? - before;
            ensure!(before > 0.0 && sent <= 1.0, "{sent} probes after {before}");
            Ok(())
        })
        .await
    })
}

#[test]
fn a_node_without_process_ids_keeps_its_rules_and_says_what_fails() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        let address = [192, 0, 2, 10].into();
        let answer = move |_: &Question| Reply::Addresses(vec![address], 1);
        let _dns = node.redirect_name(answer).await?;
        let mut service = node.load().await?;
        let mut agent = node.agent_of_service().start_ready(&[11]).await?;
        agent.wait_for_verdict("protected", "").await?;
        let rules = || shell("nft --terse --handle list table ip prismesh");
        let before = rules()?;

        let quotas = [
            Quota::of_no_new_threads(&service)?,
            Quota::of_no_new_threads(&agent.process)?,
        ];
        // Make the root service read its files now, and watch for longer than a name must fail to
        // get into /etc/hosts.
        node.write_config()?;
        let began = Instant::now();
        while began.elapsed() < secs(20) {
            service.check_running()?;
            agent.process.check_running()?;
            let notes = agent.notes().await;
            ensure!(!notes.contains("does not resolve"), "{notes}");
            agent.metric("prismesh_pod_resets_total").await?;
            sleep(millis(500)).await;
        }
        agent
            .wait_for_verdict("degraded", "cannot start a thread")
            .await?;
        agent.check_note("check the limits on processes").await?;
        ensure!(rules()? == before);
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        shell("nft flush table ip prismesh")?;
        eventually(async || {
            ensure!(rules()?.contains("dnat"), "the rules are not repaired");
            Ok(())
        })
        .await?;

        drop(quotas);
        let has_recovered = async || agent.has_no_note("thread").await;
        wait_until("the problems end", 2 * START_TIMEOUT, has_recovered).await?;
        agent.wait_for_verdict("protected", "").await
    })
}
