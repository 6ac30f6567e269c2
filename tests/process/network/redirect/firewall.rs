//! What only a real firewall can show. `.ci/run firewalls` also runs all other tests of the redirect
//! under each firewall.

use std::net::{TcpListener, TcpStream};

use lab::watcher::Watcher;

use super::node::*;
use crate::support::*;

#[test]
#[ignore = "needs a firewall: .ci/run firewalls"]
fn a_watch_survives_the_reload_of_a_real_firewall() -> Result<()> {
    in_namespace_as_root(async {
        let node = Node::new(LOAD_BALANCER).await?;
        let _service = node.load().await?;
        let _agent = node.agent.start_ready(&[11]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        let watcher = Watcher::start(node.env.client_of(LOAD_BALANCER.parse()?, "/watch")?);
        wait_until("a watch", TIMEOUT, async || watcher.current().is_some()).await?;
        let watch = watcher.current().context("the watch has ended")?;

        for _ in 0..3 {
            shell(&format!("\"${FIREWALL}\" reload"))?;
        }
        // Watch for 8 s. If the root service wrongly concluded that the reloads had broken the
        // connection, it would reset the connection within that time.
        let later = Instant::now() + secs(8);
        wait_until("the same watch goes on", secs(8) + TIMEOUT, async || {
            watcher
                .current()
                .is_some_and(|now| now.dialled == watch.dialled && now.last > Some(later))
        })
        .await
        .with_context(|| format!("{:?}", watcher.streams()))?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;

        let listener = TcpListener::bind("198.51.1.1:0")?;
        let address = listener.local_addr()?;
        let connected = inside("servers", || TcpStream::connect_timeout(&address, secs(1)));
        ensure!(connected.is_err(), "the firewall denies nothing");
        Ok(())
    })
}

#[test]
#[ignore = "needs a firewall: .ci/run firewalls"]
fn the_remedy_cures_a_real_firewall_that_denies_outgoing_tcp() -> Result<()> {
    const COMMAND: &str = "ufw allow out to 127.0.0.1 port 7445 proto tcp";
    // Of the tested firewalls, only ufw has such a setting.
    if !std::env::var("FIREWALL")?.starts_with("ufw") {
        return Ok(());
    }
    ensure!(include_str!("../../../../docs/guides/redirect.md").contains(COMMAND));
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        node.agent = node.agent.set_flag("--listen", "127.0.0.1:7445");
        let configure = |command| shell(&format!("\"${FIREWALL}\" {command}"));
        configure("ufw default deny outgoing")?;
        configure("ufw allow out 6443/tcp")?;
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11]).await?;
        agent.wait_for_note("outgoing TCP to the agent").await?;
        wait_for_path(LOAD_BALANCER, Path::Direct).await?;

        configure(COMMAND)?;
        agent.wait_for_redirect().await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await.map(drop)
    })
}
