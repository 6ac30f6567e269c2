//! An agent that starts before addresses or names that it needs exist. It waits for them,
//! reports that once, and serves what it can.

use std::net::SocketAddr;

use lab::netns::run;

use super::admin_port;
use crate::support::*;

#[test]
fn listen_addresses_that_appear_later_are_used() -> Result<()> {
    in_namespace(async {
        let env = TestEnv::new().await?;
        let _apiserver = env.start_apiserver(11).await?;
        env.create_keyring()?;
        for (name, ip, prefix) in [("ipv4", "10.123.0.9", 32), ("ipv6", "fd00:123::9", 128)] {
            let addr = |port| SocketAddr::new(ip.parse().expect("an address"), port);
            let agent = env.agent().name(name).endpoint(11).gossip(env.keyring());
            let mut agent = agent.set_flag("--gossip-listen", addr(7447).to_string());
            agent.proxy = addr(7445);
            let mut agent = agent.start_ready(&[11]).await?;
            agent.wait_for_log(&["prismesh started"], TIMEOUT).await?;
            for addr in [addr(7445), addr(7447)] {
                agent.check_logged(
                    1,
                    &["WARN", &addr.to_string(), "does not have this address"],
                )?;
                agent.check_note(&addr.to_string()).await?;
            }
            run(&format!("ip addr add {ip}/{prefix} dev lo"))?;
            // An IPv6 address may still be tentative when the command returns.
            wait_until("the address is usable", TIMEOUT, async || {
                agent.has_no_note("listen address").await
            })
            .await?;
            env.check_serves(&agent).await?;
            agent.wait_for_log(&["gossip started"], TIMEOUT).await?;
            agent.check_no_panic().await?;
            agent.stop().await?;
        }
        Ok(())
    })
}

/// A shell command that gives the agent a hostname of its own.
fn set_hostname(name: &str) -> String {
    format!(
        "exec unshare --uts sh -c 'echo {name} >/proc/sys/kernel/hostname; exec \"$0\" \"$@\"' \"$0\" \"$@\""
    )
}

fn rename_host(agent: &Agent, name: &str) -> Result<()> {
    run(&format!(
        "nsenter --uts --target {} hostname {name}",
        agent.process.pid()
    ))
    .map(drop)
}

#[tokio::test]
async fn gossip_waits_while_the_hostname_is_a_placeholder() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    env.create_keyring()?;
    for (number, placeholder) in ["localhost", "localhost.localdomain", "''"]
        .into_iter()
        .enumerate()
    {
        let agent = env
            .agent()
            .name(format!("unnamed-{number}"))
            .endpoint(11)
            .gossip(env.keyring());
        let agent = agent
            .without_flag("--node")
            .after_shell(&set_hostname(placeholder));
        let mut agent = agent.start_ready(&[11]).await?;
        env.check_serves(&agent).await?;
        sleep(secs(2)).await;
        agent.check_logged(1, &["WARN", "gossip waits for this node's name"])?;
        agent.check_note("this node's name").await?;
        agent.check_logged(0, &["gossip started"])?;
        rename_host(&agent, "worker-7")?;
        agent.wait_for_log(&["gossip started"], TIMEOUT).await?;
        ensure!(agent.status().await?["node"] == "worker-7");
        let code = admin_port::get(agent.admin, "/metrics", "worker-7:7446").await?;
        ensure!(
            code == 200,
            "the admin port does not accept the new name: {code}"
        );
        agent
            .wait_until("the note is gone", TIMEOUT, async || {
                agent.has_no_note("name").await
            })
            .await?;
        env.check_serves(&agent).await?;
        agent.check_no_panic().await?;
        agent.stop().await?;
    }
    Ok(())
}

#[tokio::test]
async fn localhost_is_rejected_as_a_configured_node_name() -> Result<()> {
    let env = TestEnv::new().await?;
    for (number, name) in ["localhost", "LOCALHOST", "localhost.localdomain"]
        .into_iter()
        .enumerate()
    {
        let log = env
            .agent()
            .name(format!("rejected-{number}"))
            .set_flag("--node", name)
            .check_exits_with(2)
            .await?;
        ensure!(log.contains("flag --node"), "{log}");
    }
    Ok(())
}
