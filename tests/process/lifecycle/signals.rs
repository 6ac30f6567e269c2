//! An agent that is suspended, and one that is told to stop.

use lab::watcher::Watcher;

use crate::support::*;

/// How long an agent serves after SIGTERM.
const DRAIN_TIMEOUT: Duration = secs(5);

/// Starts two apiservers, an agent, and a watch through it.
async fn start_with_watch(env: &TestEnv) -> Result<(Vec<Process>, Agent, Watcher)> {
    let (apiservers, agent) = env.start_agent_with_apiservers(&[11, 12]).await?;
    let watcher = env.start_watch(&agent).await?;
    Ok((apiservers, agent, watcher))
}

#[tokio::test]
async fn a_suspended_agent_resets_nothing_and_blames_no_apiserver() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiservers, mut agent, watcher) = start_with_watch(&env).await?;
    let client = env.client(&agent, "/")?;
    // Suspend the agent for longer than the timeout of a probe, and longer than it would wait
    // before it resets the connections to an unreachable apiserver.
    let duration = if is_strict() { secs(10) } else { secs(4) };
    agent.process.suspend()?;
    let pending = tokio::spawn(async move { client.get(secs(30)).await });
    sleep(duration).await;
    agent.process.resume()?;
    pending.await??;
    sleep(secs(3)).await;
    let streams = watcher.streams();
    let undisturbed = streams.len() == 1 && watcher.current().is_some();
    ensure!(
        undisturbed,
        "the watch was reset: {streams:?}\n{}",
        agent.log()
    );
    let now = Instant::now();
    wait_until("lines arrive", secs(1), async || {
        watcher.streams()[0].last.is_some_and(|last| last > now)
    })
    .await?;
    agent.check_all_stayed_ready().await
}

#[tokio::test]
async fn after_sigterm_the_agent_accepts_clients_until_its_drain_ends() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiservers, mut agent, watcher) = start_with_watch(&env).await?;
    let client = env.client(&agent, "/")?;
    let begin = Instant::now();
    agent.process.terminate()?;
    while begin.elapsed() < DRAIN_TIMEOUT - millis(500) {
        if let Err(error) = client.get(TIMEOUT).await {
            // A request may fail only once the drain is over. With `PRISMESH_BOUNDS=strict`, only
            // the dial may fail. Otherwise the machine may be busy, and the drain may end during a
            // request.
            let is_too_late = begin.elapsed() >= DRAIN_TIMEOUT
                && (error.message.starts_with("connect:") || !is_strict());
            ensure!(
                is_too_late,
                "the agent does not serve: {error}\n{}",
                agent.log()
            );
        }
        sleep(millis(100)).await;
    }
    let status = agent.process.wait_for_exit(TIMEOUT).await?;
    ensure!(status.success(), "{status}:\n{}", agent.process.output());
    ensure!(
        begin.elapsed() < DRAIN_TIMEOUT + allowed(millis(500)),
        "it exits after {:?}",
        begin.elapsed()
    );
    wait_until("the watch is reset", TIMEOUT, async || {
        watcher.streams()[0].ended.is_some()
    })
    .await?;
    let streams = watcher.streams();
    let lasted = streams[0]
        .ended
        .as_ref()
        .is_some_and(|(at, _)| *at >= begin + DRAIN_TIMEOUT);
    ensure!(
        lasted,
        "the watch was reset before the drain ended: {streams:?}"
    );
    Ok(())
}

/// Checks that SIGTERM ends the agent without a drain.
async fn check_exits_immediately(mut agent: Agent) -> Result<()> {
    let begin = Instant::now();
    let status = agent.stop().await?;
    let output = agent.process.output();
    // A run without strict time bounds allows 60 s more. Keep the limit below the drain timeout, so
    // that a drain still fails this check.
    let limit = allowed(secs(2)).min(DRAIN_TIMEOUT - millis(500));
    ensure!(
        status.success() && begin.elapsed() < limit,
        "{status} after {:?}:\n{output}",
        begin.elapsed()
    );
    Ok(())
}

#[tokio::test]
async fn a_second_sigterm_ends_the_drain() -> Result<()> {
    let env = TestEnv::new().await?;
    let (_apiservers, mut agent, _watcher) = start_with_watch(&env).await?;
    agent.process.terminate()?;
    // Wait until the agent has handled the first SIGTERM. Two pending signals would merge into one.
    agent
        .wait_for_log(&["stopping: serving until the drain ends"], TIMEOUT)
        .await?;
    check_exits_immediately(agent).await
}

#[tokio::test]
async fn without_connections_sigterm_causes_no_drain() -> Result<()> {
    let (_env, _apiserver, agent) = TestEnv::start(&[11]).await?;
    check_exits_immediately(agent).await
}

#[tokio::test]
async fn after_sigterm_a_control_plane_agent_goes_on_until_a_second_signal() -> Result<()> {
    let env = TestEnv::new().await?;
    let mut apiserver = env.start_apiserver(11).await?;
    let mut agent = env.agent().apiserver(11).start_ready(&[11]).await?;
    agent.process.terminate()?;
    agent.wait_for_log(&["stopping"], TIMEOUT).await?;
    apiserver.suspend()?;
    agent
        .wait_for_log(&["state changed", "to=\"down\""], TIMEOUT)
        .await?;
    ensure!(!agent.log().contains("drain"), "{}", agent.log());
    check_exits_immediately(agent).await
}

#[tokio::test]
async fn a_control_plane_agent_does_not_wait_for_an_apiserver_that_has_ended() -> Result<()> {
    let env = TestEnv::new().await?;
    let mut apiserver = env.start_apiserver(11).await?;
    let agent = env.agent().apiserver(11).start_ready(&[11]).await?;
    apiserver.kill();
    agent
        .wait_for_log(&["state changed", "to=\"down\""], TIMEOUT)
        .await?;
    check_exits_immediately(agent).await
}
