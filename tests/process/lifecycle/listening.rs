//! The addresses that an agent listens on.

use std::net::TcpListener;

use crate::support::*;

#[tokio::test]
async fn only_the_port_of_the_proxy_ends_the_start_if_it_is_in_use() -> Result<()> {
    let env = TestEnv::new().await?;
    let agent = env.agent();
    let _admin = TcpListener::bind(agent.admin)?;
    let words = ["ERROR", &agent.admin.to_string(), "--admin ("];
    agent.spawn()?.wait_for_log(&words, START_TIMEOUT).await?;
    let agent = agent.node("second", 32);
    let _proxy = TcpListener::bind(agent.proxy)?;
    let output = agent.check_exits_with(1).await?;
    let (addr, setting) = (agent.proxy.to_string(), "--listen (");
    let errors = output
        .lines()
        .filter(|line| line.contains(&addr) && line.contains(setting));
    assert_eq!(errors.count(), 1, "{output}");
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
    // Only `localhost` resolves without a name server, so the agent must listen on 127.0.0.1, which
    // all tests share. Reserve a port there with a socket that is bound but does not listen. Other
    // tests then do not get the port, but the agent can still bind it.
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
    let shown = agent.run_subcommand("status")?;
    assert!(
        shown.contains(&own.to_string()) && unwrapped(&shown).contains("left out"),
        "{shown}"
    );
    // A reload with the same result does not repeat the warning.
    agent.reload("configuration reloaded").await?;
    sleep(secs(1)).await;
    assert_eq!(agent.log_lines(&warning).len(), 1, "{}", agent.log());
    env.check_serves(&agent).await?;
    agent.check_no_panic().await
}
