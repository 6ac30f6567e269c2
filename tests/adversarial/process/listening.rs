//! The addresses that an agent listens on.

use std::net::{TcpListener, UdpSocket};

use crate::support::*;

#[tokio::test]
async fn a_port_in_use_ends_the_start_and_the_error_names_its_setting() -> Result<()> {
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let agent = env.agent().gossip(env.keyring());
    // The agent binds in the opposite order, so it does no harm if a starting child of another test
    // still holds a closed socket.
    for (addr, setting) in [
        (agent.admin, "--admin (PRISMESH_ADMIN"),
        (agent.proxy, "--listen (PRISMESH_LISTEN"),
    ] {
        let _in_use = TcpListener::bind(addr)?;
        check_start_fails(agent.clone(), &addr.to_string(), setting).await?;
    }
    let gossip = env.gossip_addr(31);
    let _in_use = UdpSocket::bind(gossip)?;
    check_start_fails(
        agent,
        &gossip.to_string(),
        "--gossip-listen (PRISMESH_GOSSIP_LISTEN",
    )
    .await
}

async fn check_start_fails(agent: AgentBuilder, addr: &str, setting: &str) -> Result<()> {
    let output = agent
        .name(setting.split(' ').next().unwrap_or_default())
        .check_exits_with(1)
        .await?;
    let errors: Vec<&str> = output
        .lines()
        .filter(|line| line.contains(addr) && line.contains(setting))
        .collect();
    assert_eq!(
        errors.len(),
        1,
        "one line with {addr} and {setting}:\n{output}"
    );
    Ok(())
}

#[tokio::test]
async fn with_port_0_the_chosen_port_is_in_the_log_and_the_status() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let any_port = env.subnet.addr(31, 0).to_string();
    let mut agent = env
        .agent()
        .endpoint(11)
        .flag("--listen", &any_port)
        .flag("--admin", &any_port)
        .spawn()?;
    let line = agent
        .wait_for_log(&["prismesh started"], START_TIMEOUT)
        .await?;
    let admin = line
        .split("admin=")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .context("the admin address")?;
    agent.admin = admin.parse()?;
    let status = agent.status().await?;
    assert_eq!(status["admin"], admin);
    agent.proxy = status["listen"][0]
        .as_str()
        .context("a listen address")?
        .parse()?;
    assert!(
        agent.proxy.port() != 0 && line.contains(&agent.proxy.to_string()),
        "{line}"
    );
    agent
        .wait_for_state(env.endpoint(11), "ready", START_TIMEOUT)
        .await?;
    env.check_serves(&agent).await
}

#[tokio::test]
async fn a_name_that_resolves_to_the_own_listener_is_ignored() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    // `localhost` is the only name that can be resolved without a name server. It is not in the
    // test's subnet.
    // A socket that does not listen keeps the port from other tests, and lets the agent bind it.
    let reservation = tokio::net::TcpSocket::new_v4()?;
    reservation.set_reuseaddr(true)?;
    reservation.bind("127.0.0.1:0".parse()?)?;
    let own = reservation.local_addr()?;
    let mut agent = env
        .agent()
        .endpoint(11)
        .flag("--load-balancer", format!("localhost:{}", own.port()));
    agent.proxy = own;
    let mut agent = agent.start_ready(&[11]).await?;
    let warning = ["WARN", "left out", &own.to_string()];
    agent.wait_for_log(&warning, TIMEOUT).await?;
    assert!(agent.upstream(own).await?.is_none(), "it is an upstream");
    let notes = agent.notes().await;
    assert!(
        notes.contains(&own.to_string()) && notes.contains("own listener"),
        "{notes}"
    );
    let explanation = agent.run_subcommand("explain")?;
    assert!(
        explanation.contains(&own.to_string()) && explanation.contains("left out"),
        "{explanation}"
    );
    // A reload with the same result does not repeat the warning.
    agent.reload("configuration reloaded").await?;
    sleep(secs(1)).await;
    assert_eq!(agent.log_lines(&warning).len(), 1, "{}", agent.log());
    env.check_serves(&agent).await?;
    agent.check_no_panic().await
}
