//! The redirect of a proxy on loopback.

use super::node::*;
use crate::support::*;

async fn check_local_proxy(proxy: &str) -> Result<()> {
    let mut node = Node::new(proxy).await?;
    node.listen_in_both_families();
    let _service = node.load().await?;
    let (path, older) = connect(proxy).await?;
    ensure!(path == Path::Direct);
    let mut agent = node.agent.start_ready(&[11]).await?;
    wait_for_path(proxy, Path::Agent).await?;
    check_is_reset(older).await?;
    agent.wait_for_note("the local proxy").await?;
    // An operator can save these rules with the firewall.
    shell("nft list ruleset >/run/rules; nft --check --file /run/rules")?;

    agent.process.suspend()?;
    wait_for_path(proxy, Path::Direct).await?;
    agent.process.resume()?;
    wait_for_path(proxy, Path::Agent).await?;
    agent.process.kill();
    wait_for_path(proxy, Path::Direct).await.map(drop)
}

#[test]
fn clients_of_a_local_proxy_use_the_agent_only_while_it_works() -> Result<()> {
    in_namespace_as_root(check_local_proxy("127.0.0.1:6443"))
}

#[test]
fn a_local_proxy_can_have_ipv6() -> Result<()> {
    in_namespace_as_root(check_local_proxy("[::1]:16443"))
}

#[test]
fn the_port_of_the_nodes_own_apiserver_stays_alone_while_that_is_down() -> Result<()> {
    const OWN: &str = "127.0.0.1:6443";
    in_namespace_as_root(async {
        let mut node = Node::new(OWN).await?;
        node.agent = node.agent.flag("--apiserver", "198.51.1.1:6443");
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        agent
            .wait_for_log(&["has that address itself"], TIMEOUT)
            .await?;
        ensure!(connect(OWN).await?.0 == Path::Direct);
        Ok(())
    })
}
