//! An agent that starts before addresses, files or names that it needs exist. It waits for them,
//! reports that once, and serves what it can.

use std::net::SocketAddr;

use lab::netns::run;
use serde_json::Value;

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

#[tokio::test]
async fn only_gossip_waits_for_a_missing_keyring() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let mut agent = env
        .agent()
        .endpoint(11)
        .gossip(env.keyring())
        .start_ready(&[11])
        .await?;
    env.check_serves(&agent).await?;
    agent.reload("configuration reloaded").await?;
    sleep(secs(3)).await;
    agent.check_logged(1, &["WARN", "gossip waits for its keyring"])?;
    agent.check_note("gossip waits for its keyring").await?;
    ensure!(agent.metric("prismesh_waiting{for=\"keyring\"}").await? == 1.0);
    ensure!(agent.status().await?["gossip"] == Value::Null);
    env.create_keyring()?;
    agent.wait_for_log(&["gossip started"], TIMEOUT).await?;
    wait_until("nothing is waited for", TIMEOUT, async || {
        agent.has_no_note("waits").await
    })
    .await?;
    agent
        .wait_for_metric("prismesh_gossip_members", TIMEOUT, |members| members == 1.0)
        .await?;
    ensure!(
        agent.metric("prismesh_waiting").await? == 0.0,
        "it still waits"
    );
    env.check_serves(&agent).await?;
    agent.check_no_panic().await
}

#[tokio::test]
async fn a_missing_configuration_file_is_waited_for() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let file = env.path("later.yaml");
    let mut agent = env.agent().flag("--config", &file).spawn()?;
    agent
        .wait_for_log(
            &["WARN", "later.yaml", "does not exist", "waiting for it"],
            START_TIMEOUT,
        )
        .await?;
    agent.process.signal(rustix::process::Signal::HUP)?;
    sleep(millis(2500)).await;
    ensure!(
        agent.process.exit_status().is_none(),
        "it has exited:\n{}",
        agent.log()
    );
    agent.check_logged(1, &["WARN"])?;
    std::fs::write(
        &file,
        format!("static-endpoints:\n  - {}\n", env.endpoint(11)),
    )?;
    agent
        .wait_for_state(env.endpoint(11), "ready", START_TIMEOUT)
        .await?;
    env.check_serves(&agent).await?;
    // A directory will never become a file, so the agent exits.
    env.agent()
        .name("directory")
        .flag("--config", env.dir())
        .check_exits_with(2)
        .await?;
    Ok(())
}

#[tokio::test]
async fn probe_credentials_that_appear_later_are_used() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let token = env.path("token");
    let agent = env
        .agent()
        .endpoint(11)
        .flag("--probe-token-file", &token)
        .start_ready(&[11])
        .await?;
    agent.check_note("without credentials").await?;
    agent
        .wait_for_log(&["WARN", "without credentials"], TIMEOUT)
        .await?;
    agent.check_logged(1, &["WARN", "without credentials"])?;
    std::fs::write(&token, "a.token\n")?;
    let no_note = async || agent.has_no_note("credentials").await;
    wait_until("the credentials are used", TIMEOUT, no_note).await?;
    env.check_serves(&agent).await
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
async fn a_hostname_that_is_set_before_the_configuration_file_appears_is_used() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let env = TestEnv::new().await?;
    let file = env.path("later.yaml");
    let agent = env
        .agent()
        .endpoint(11)
        .flag("--config", &file)
        .without_flag("--node");
    let mut agent = agent.after_shell(&set_hostname("image")).spawn()?;
    agent
        .wait_for_log(&["waiting for it"], START_TIMEOUT)
        .await?;
    rename_host(&agent, "worker-7")?;
    std::fs::write(&file, "")?;
    agent.wait_for_status().await?;
    ensure!(agent.status().await?["node"] == "worker-7");
    Ok(())
}

#[tokio::test]
async fn a_new_hostname_does_not_repeat_the_error_of_a_failed_reload() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let agent = env
        .agent()
        .gossip(env.keyring())
        .without_flag("--node")
        .after_shell(&set_hostname("localhost"))
        .start()
        .await?;
    std::fs::remove_file(env.keyring())?;
    agent.wait_for_log(&["reload failed"], TIMEOUT).await?;
    rename_host(&agent, "worker-7")?;
    sleep(secs(3)).await;
    agent.check_logged(1, &["reload failed"])?;
    env.create_keyring()?;
    agent
        .wait_for_log(&["gossip started"], TIMEOUT)
        .await
        .map(drop)
}

#[tokio::test]
async fn sigterm_is_handled_during_the_wait_for_the_configuration_file() -> Result<()> {
    let env = TestEnv::new().await?;
    let mut agent = env
        .agent()
        .flag("--config", env.path("never.yaml"))
        .spawn()?;
    agent
        .wait_for_log(&["waiting for it"], START_TIMEOUT)
        .await?;
    ensure!(agent.stop().await?.success());
    Ok(())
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
