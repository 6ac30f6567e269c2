//! Notifications to systemd, and listening sockets from it.

use std::net::TcpListener;

use lab::service_manager::ServiceManager;

use crate::commands::doctor::{checks, expect};
use crate::support::*;

#[tokio::test]
async fn systemd_is_notified_of_start_liveness_and_stop() -> Result<()> {
    let env = TestEnv::new().await?;
    let begin = Instant::now();
    // No apiserver runs. The agent must report that it is ready nevertheless.
    let systemd = ServiceManager::with_watchdog(env.agent().endpoint(11), secs(5))?;
    let mut agent = systemd.agent.clone().spawn()?;
    ensure!(systemd.receive().await? == "READY=1");
    let ready = begin.elapsed();
    std::net::TcpStream::connect(agent.proxy).context("clients cannot connect")?;
    std::net::TcpStream::connect(agent.admin).context("the admin port is closed")?;
    ensure!(ready < allowed(secs(1)), "ready after {ready:?}");
    for _ in 0..3 {
        let begin = Instant::now();
        ensure!(systemd.receive().await? == "WATCHDOG=1");
        ensure!(
            begin.elapsed() < allowed(secs(1)),
            "late: {:?}",
            begin.elapsed()
        );
    }
    agent.process.terminate()?;
    while systemd.receive().await? != "STOPPING=1" {}
    ensure!(agent.process.wait_for_exit(TIMEOUT).await?.success());
    Ok(())
}

#[tokio::test]
async fn a_notification_is_repeated_if_the_socket_was_full() -> Result<()> {
    let env = TestEnv::new().await?;
    let systemd = ServiceManager::new(env.agent().endpoint(11))?;
    let other_service = std::os::unix::net::UnixDatagram::unbound()?;
    other_service.set_nonblocking(true)?;
    other_service.connect(&systemd.path)?;
    while other_service.send(b"STATUS=of another service").is_ok() {}
    let agent = systemd.agent.clone().spawn()?;
    agent
        .wait_for_log(&["WARN", "cannot reach the service manager"], START_TIMEOUT)
        .await?;
    while systemd.receive().await? != "READY=1" {}
    Ok(())
}

#[tokio::test]
async fn systemd_shows_the_problems_of_the_root_service() -> Result<()> {
    const REPORT: &str = r#"{"findings": [{"level": "degraded", "reason": "no rules", "remedy": ""}],
        "version": "0", "counts": {"bypass_resets": 0, "lost_resets": 0, "rule_repairs": 0, "conntrack_repairs": 0}}"#;
    let env = TestEnv::new().await?;
    std::fs::create_dir(env.path("prismesh-root"))?;
    let config = env.write("prismesh-root/agent.yaml", "max-connections: 100\n")?;
    let systemd = ServiceManager::new(env.agent().endpoint(11).flag("--config", config))?;
    let mut agent = systemd.agent.start().await?;
    let mut report: serde_json::Value = REPORT.parse()?;
    report["version"] = env!("CARGO_PKG_VERSION").into();
    crate::commands::verdict::send(&env, &report).await?;
    agent.wait_for_note("no rules").await?;
    agent.reload("configuration reloaded").await?;
    while systemd.receive().await? != "STATUS=no rules" {}
    Ok(())
}

#[tokio::test]
async fn a_suspended_agent_sends_no_watchdog_notification() -> Result<()> {
    let env = TestEnv::new().await?;
    let systemd = ServiceManager::with_watchdog(env.agent(), millis(400))?;
    let mut agent = systemd.agent.clone().spawn()?;
    while systemd.receive().await? != "WATCHDOG=1" {}
    agent.process.suspend()?;
    while timeout(millis(100), systemd.receive()).await.is_ok() {}
    ensure!(
        timeout(secs(1), systemd.receive()).await.is_err(),
        "there is a notification"
    );
    agent.process.resume()?;
    while systemd.receive().await? != "WATCHDOG=1" {}
    Ok(())
}

#[tokio::test]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn neither_a_pause_of_3_s_nor_3_percent_of_a_core_trips_the_watchdog() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let systemd = ServiceManager::with_watchdog(env.agent().endpoint(11), secs(5))?;
    let mut agent = systemd.agent.clone().start_ready(&[11]).await?;
    let mut downloads = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let client = env.client(&agent, "/")?;
        downloads.spawn(async move { client.download_with_pause(1 << 40, Duration::ZERO).await });
    }
    // Suspend and resume the agent from a separate thread. On this runtime, the downloads would
    // delay the signals, and the agent would run for longer than planned.
    let starving = std::thread::spawn(move || {
        let turns = [(millis(1_490), secs(3)); 3]
            .into_iter()
            .chain([(millis(3), millis(97)); 200]);
        for (running, suspended) in turns {
            std::thread::sleep(running);
            agent.process.suspend()?;
            std::thread::sleep(suspended);
            agent.process.resume()?;
        }
        anyhow::Ok(agent)
    });
    let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
    while !starving.is_finished() {
        if systemd.receive().await? == "WATCHDOG=1" {
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }
    }
    print_measurement(&format!(
        "the longest time without a notification: {longest:?}"
    ));
    ensure!(longest < millis(4_500), "no notification for {longest:?}");
    ensure!(downloads.try_join_next().is_none(), "a download has ended");
    let agent = starving.join().ok().context("the thread panicked")??;
    agent.check_no_panic().await
}

#[tokio::test]
async fn an_inherited_socket_with_an_unknown_name_is_reported_and_closed() -> Result<()> {
    let env = TestEnv::new().await?;
    let socket = TcpListener::bind(env.subnet.addr(33, 0))?;
    let addr = socket.local_addr()?;
    let agent = env
        .agent()
        .endpoint(11)
        .spawn_with_sockets(&[("other.socket", &socket)])?;
    drop(socket);
    agent
        .wait_for_log(&[&format!("socket=listening socket {addr}")], START_TIMEOUT)
        .await?;
    let is_closed = async || std::net::TcpStream::connect(addr).is_err();
    wait_until("the socket is closed", START_TIMEOUT, is_closed).await?;
    Ok(())
}

#[tokio::test]
async fn inherited_sockets_are_used_by_name_and_survive_the_agent() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    // Other addresses than the configured ones.
    let (admin, proxy) = (
        TcpListener::bind(env.subnet.addr(33, 0))?,
        TcpListener::bind(env.subnet.addr(33, 0))?,
    );
    for _ in 0..2 {
        let mut agent = env
            .agent()
            .endpoint(11)
            .spawn_with_sockets(&[("admin", &admin), ("proxy", &proxy)])?;
        agent.admin = admin.local_addr()?;
        agent.proxy = proxy.local_addr()?;
        agent
            .wait_for_state(env.endpoint(11), "ready", START_TIMEOUT)
            .await?;
        env.check_serves(&agent).await?;
        std::net::TcpStream::connect(env.agent().proxy).context("`listen` is not bound")?;
        agent.process.terminate()?;
        agent.process.wait_for_exit(secs(5)).await?;
        std::net::TcpStream::connect(agent.proxy).context("the socket is closed")?;
    }
    Ok(())
}

#[tokio::test]
async fn a_listen_address_that_cannot_be_bound_leaves_the_inherited_socket() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let (proxy, taken) = (
        TcpListener::bind(env.subnet.addr(33, 0))?,
        TcpListener::bind(env.subnet.addr(34, 0))?,
    );
    let wildcard = format!("0.0.0.0:{}", proxy.local_addr()?.port());
    for (listen, remedy) in [
        (wildcard, "into prismesh.socket"),
        (taken.local_addr()?.to_string(), "stop that"),
    ] {
        let builder = env.agent().endpoint(11).set_flag("--listen", &listen);
        let mut agent = builder.spawn_with_sockets(&[("proxy", &proxy)])?;
        agent.proxy = proxy.local_addr()?;
        agent
            .wait_for_state(env.endpoint(11), "ready", START_TIMEOUT)
            .await?;
        env.check_serves(&agent).await?;
        agent
            .wait_for_log(&["ERROR", &listen, remedy], TIMEOUT)
            .await?;
        agent.check_note(remedy).await?;
        ensure!(agent.metric("prismesh_waiting{for=\"proxy_port\"}").await? == 1.0);
        expect(&checks(&builder)?, "verdict", "warning", &listen)?;
        agent.stop().await?;
    }
    Ok(())
}
