//! Which faults of an apiserver make the agent reset established connections, and which must not,
//! even if they change the apiserver's health state.

use lab::apiserver::Options;
use lab::fault::Fault;
use lab::network::Blackhole;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep_until;

use crate::support::gossip_cluster::{GossipCluster, control_plane_agent};
use crate::support::raw_client::{
    RawClient, check_all_kept, check_connections, check_no_resets, connect_nine,
};
use crate::support::*;

/// How long the tests leave connections idle. Every needless reset that we have found so far came
/// within this time.
const QUIET_TIME: Duration = secs(9);

/// Starts an agent whose clients all use the apiserver on host 11, with changed options. It knows a
/// second apiserver as its load balancer, which it does not use while the first one is ready.
async fn start_with_fallback(
    change: impl FnOnce(&mut Options),
) -> Result<(TestEnv, [Process; 2], Agent)> {
    let env = TestEnv::new().await?;
    let apiservers = [
        env.start_apiserver_with(11, change).await?,
        env.start_apiserver(12).await?,
    ];
    let agent = env
        .agent()
        .endpoint(11)
        .load_balancer(12)
        .start_ready(&[11, 12])
        .await?;
    Ok((env, apiservers, agent))
}

/// Starts an agent that knows two apiservers, of which only the one on host 11 runs yet. All
/// clients therefore use that one, however busy the machine is.
async fn start_before_fallback(env: &TestEnv) -> Result<(Process, Agent)> {
    let apiserver = env.start_apiserver(11).await?;
    let agent = env.agent().endpoints(&[11, 12]).start_ready(&[11]).await?;
    Ok((apiserver, agent))
}

async fn start_fallback(env: &TestEnv, agent: &Agent) -> Result<Process> {
    let apiserver = env.start_apiserver(12).await?;
    agent
        .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
        .await?;
    Ok(apiserver)
}

/// Checks that quiet connections survive these delays of `/readyz` on two apiservers, in
/// milliseconds.
async fn check_slow_readyz(delays: [u64; 2]) -> Result<()> {
    let env = TestEnv::new().await?;
    let mut apiservers = Vec::new();
    for (host, delay) in [11, 12].into_iter().zip(delays) {
        apiservers.push(
            env.start_apiserver_with(host, |options| options.readyz_delay_ms = delay)
                .await?,
        );
    }
    let agent = env.agent().endpoints(&[11, 12]).start().await?;
    for (host, delay) in [11, 12].into_iter().zip(delays) {
        let state = if delay > 0 { "not-ready" } else { "ready" };
        agent
            .wait_for_state(env.endpoint(host), state, START_TIMEOUT)
            .await?;
    }
    let mut clients = connect_nine(&env, &agent).await?;
    sleep(QUIET_TIME).await;
    check_all_kept(&mut clients, &agent).await
}

#[tokio::test]
async fn a_readyz_that_times_out_resets_no_quiet_connection() -> Result<()> {
    check_slow_readyz([60_000, 0]).await
}

#[tokio::test]
async fn a_readyz_that_takes_a_minute_everywhere_resets_no_connection() -> Result<()> {
    check_slow_readyz([60_000, 60_000]).await
}

/// While etcd is suspended, some real apiservers answer 500 quickly, others late.
#[tokio::test]
async fn a_slow_readyz_and_a_quick_500_elsewhere_reset_no_connection() -> Result<()> {
    let env = TestEnv::new().await?;
    let _slow = env
        .start_apiserver_with(11, |options| options.readyz_delay_ms = 60_000)
        .await?;
    let _failing = env
        .start_apiserver_with(12, |options| options.readyz_status = 500)
        .await?;
    let agent = env.agent().endpoints(&[11, 12]).start().await?;
    agent
        .wait_for_state(env.endpoint(11), "not-ready", START_TIMEOUT)
        .await?;
    agent
        .wait_for_state(env.endpoint(12), "not-ready", START_TIMEOUT)
        .await?;
    let mut clients = connect_nine(&env, &agent).await?;
    sleep(QUIET_TIME).await;
    check_all_kept(&mut clients, &agent).await
}

#[tokio::test]
async fn pending_requests_are_answered_after_an_apiserver_closes_its_port() -> Result<()> {
    let (env, [mut apiserver, _other], agent) = start_with_fallback(|options| {
        options.closes_port_first = true;
        options.shutdown_delay_ms = 30_000;
    })
    .await?;
    let mut clients = connect_nine(&env, &agent).await?;
    let mut pending = clients.pop().context("nine clients")?;
    let slow = tokio::spawn(async move { pending.get("/slow?ms=11000").await });
    sleep(millis(500)).await;
    apiserver.terminate()?;
    // Without gossip, only a new connection shows the closed port.
    let is_down = async || {
        let _ = RawClient::connect(&env, &agent).await;
        let upstream = agent.upstream(env.endpoint(11)).await;
        upstream.is_ok_and(|upstream| upstream.is_some_and(|upstream| upstream["state"] == "down"))
    };
    agent.wait_until("it is down", secs(5), is_down).await?;
    ensure!(slow.await?? == "late, and answered");
    check_all_kept(&mut clients, &agent).await
}

#[tokio::test]
async fn an_upload_that_is_not_read_for_17_s_arrives_completely() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let mut client = RawClient::connect(&env, &agent).await?;
    ensure!(client.upload(20_000_000, 17_000).await? == "20000000");
    check_no_resets(&agent).await
}

#[test]
fn an_unreachable_peer_loses_http_2_in_6_s_and_sessions_after_30() -> Result<()> {
    in_namespace(async {
        let env = TestEnv::new().await?;
        let (_apiserver, agent) = start_before_fallback(&env).await?;
        let mut sessions = connect_nine(&env, &agent).await?;
        let mut http2 = env.client(&agent, "/")?.offering_http2().connect().await?;
        let _other = start_fallback(&env, &agent).await?;
        let blackhole = Blackhole::start(env.endpoint(11).ip())?;
        let begin = Instant::now();
        for session in &mut sessions[5..] {
            session.send_get("/").await?;
        }
        let end = timeout(allowed(secs(6)), http2.read_to_end(&mut Vec::new())).await;
        ensure!(matches!(end, Ok(Err(_))), "{end:?}\n{}", agent.log());
        ensure!(begin.elapsed() >= millis(2_800), "{:?}", begin.elapsed());

        sessions[0]
            .check_is_reset(secs(26) + allowed(secs(3)))
            .await?;
        ensure!(begin.elapsed() >= secs(29), "{:?}", begin.elapsed());
        for session in &mut sessions[1..] {
            session.check_is_reset(allowed(secs(2))).await?;
        }
        agent
            .wait_for_metric("prismesh_upstream_resets_total", secs(2), |resets| {
                resets == 10.0
            })
            .await?;
        drop(blackhole);
        agent.check_no_panic().await
    })
}

/// Because of TCP's back-off, the first retransmission after the outage comes only 51 s after the
/// requests were sent. The connections must survive until then.
#[test]
#[ignore = "slow: a minute"]
fn a_gap_of_the_whole_network_for_30_s_resets_no_connection() -> Result<()> {
    in_namespace(async {
        let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
        let mut clients = connect_nine(&env, &agent).await?;
        let end = Instant::now() + secs(30);
        let gap = [11, 12].map(|host| Blackhole::start(env.endpoint(host).ip()));
        let gap = gap.into_iter().collect::<Result<Vec<_>>>()?;
        let (with_data, _) = clients.split_at_mut(4);
        for client in with_data.iter_mut() {
            client.send_get("/").await?;
        }
        sleep_until(end).await;
        drop(gap);
        for client in with_data {
            timeout(allowed(secs(40)), client.read_response())
                .await
                .context("no response after the gap")??;
        }
        check_all_kept(&mut clients, &agent).await
    })
}

#[test]
fn packet_loss_for_3_s_resets_no_connection() -> Result<()> {
    in_namespace(async {
        let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
        let connected = Instant::now();
        let mut clients = connect_nine(&env, &agent).await?;
        let mut with_http2 = Vec::new();
        for _ in 0..9 {
            with_http2.push(env.client(&agent, "/")?.offering_http2().connect().await?);
        }
        let end = Instant::now() + secs(3);
        let blackhole = Blackhole::start(env.endpoint(11).ip())?;
        let (with_data, _) = clients.split_at_mut(4);
        for client in with_data.iter_mut() {
            client.send_get("/").await?;
        }
        sleep_until(end).await;
        drop(blackhole);
        // A busy machine can stretch the packet loss. After 5 s without an ACK the agent may
        // rightly reset connections, so skip the checks then.
        if !was_in_time(connected.elapsed(), millis(4_800)) {
            return agent.check_no_panic().await;
        }
        for client in with_data {
            timeout(allowed(secs(15)), client.read_response())
                .await
                .context("no response after the packet loss")??;
        }
        sleep(secs(4)).await;
        check_all_kept(&mut clients, &agent).await
    })
}

#[tokio::test]
async fn a_3_s_suspension_resets_no_connection_and_a_hang_does_within_10_s() -> Result<()> {
    let env = TestEnv::new().await?;
    let (mut apiserver, agent) = start_before_fallback(&env).await?;
    let mut clients = connect_nine(&env, &agent).await?;
    let _http2 = env.client(&agent, "/")?.offering_http2().connect().await?;
    let _other = start_fallback(&env, &agent).await?;
    let begin = Instant::now();
    apiserver.suspend()?;
    sleep(secs(3)).await;
    apiserver.resume()?;
    // A busy machine can stretch the suspension. After 4 s the agent may rightly reset connections,
    // so skip the check then.
    if was_in_time(begin.elapsed(), millis(3_800)) {
        sleep(secs(3)).await;
        check_all_kept(&mut clients, &agent).await?;
    }
    apiserver.suspend()?;
    agent
        .wait_for_metric("prismesh_upstream_resets_total{", secs(10), |resets| {
            resets > 0.0
        })
        .await?;
    agent.check_no_panic().await
}

#[tokio::test]
async fn lost_etcd_resets_the_connections_that_offer_http_2_and_no_others() -> Result<()> {
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let mut apiserver = env.start_apiserver(11).await?;
    // Run the agent as this apiserver's own control-plane node. Only that node probes `/readyz`
    // often enough to notice lost etcd in time.
    let agent = env.agent().gossip(env.keyring()).apiserver(11);
    let agent = agent.endpoint(12).start_ready(&[11]).await?;
    let mut like_exec = [RawClient::connect(&env, &agent).await?];
    let mut http2 = env.client(&agent, "/")?.offering_http2().connect().await?;
    let _other = start_fallback(&env, &agent).await?;
    let of_other = env.agent().node("other", 32).gossip(env.keyring());
    let _of_other = of_other
        .seed(31)
        .apiserver(12)
        .start_ready(&[11, 12])
        .await?;
    apiserver.write_line(&serde_json::to_string(&(Fault::EtcdLost, true))?)?;
    let end = timeout(allowed(secs(8)), http2.read_to_end(&mut Vec::new())).await;
    ensure!(matches!(end, Ok(Err(_))), "{end:?}\n{}", agent.log());
    let series = format!(
        "prismesh_upstream_resets_total{{endpoint=\"{}\",reason=\"without_etcd\"}}",
        env.endpoint(11)
    );
    agent
        .wait_for_metric(&series, TIMEOUT, |resets| resets == 1.0)
        .await?;
    check_connections(&mut like_exec).await?;
    agent.check_no_panic().await
}

/// The apiserver runs for a moment every 1.5 s, in which it answers all that has arrived.
#[tokio::test]
#[ignore = "needs spare CPU: .ci/run bounds"]
async fn with_headroom_only_http_2_connections_leave_a_starved_apiserver() -> Result<()> {
    let GossipCluster {
        env,
        mut apiserver,
        control_plane: _control_plane,
        worker: agent,
    } = GossipCluster::start().await?;
    let mut like_exec = [RawClient::connect(&env, &agent).await?];
    let mut http2 = env.client(&agent, "/")?.offering_http2().connect().await?;
    let _other = env.start_apiserver(12).await?;
    let _its_agent = control_plane_agent(&env, "second", 43, 12).start().await?;
    agent
        .wait_for_state(env.endpoint(12), "ready", START_TIMEOUT)
        .await?;
    let (mut rest, deadline) = (Vec::new(), Instant::now() + allowed(secs(10)));
    let end = loop {
        apiserver.suspend()?;
        let end = timeout(millis(1_500), http2.read_to_end(&mut rest)).await;
        apiserver.resume()?;
        check_connections(&mut like_exec).await?;
        if let Ok(end) = end {
            break end;
        }
        ensure!(Instant::now() < deadline, "no reset\n{}", agent.log());
    };
    ensure!(end.is_err(), "{end:?}");
    agent.check_no_panic().await
}

/// An apiserver without free file descriptors accepts no new connections, but serves the
/// established ones, like a load balancer at its connection limit.
#[tokio::test]
async fn an_apiserver_without_descriptors_keeps_its_connections() -> Result<()> {
    let (env, [apiserver, _other], agent) = start_with_fallback(|_| ()).await?;
    let mut clients = connect_nine(&env, &agent).await?;
    // The limit is below the number of descriptors that the apiserver has open. So it cannot accept
    // a new connection even after it has closed one.
    lab::netns::run(&format!("prlimit --pid={} --nofile=8", apiserver.pid()))?;
    let mut active = clients.pop().context("nine clients")?;
    let begin = Instant::now();
    let mut down = false;
    while begin.elapsed() < if down { secs(14) } else { allowed(secs(14)) } {
        // The agent's pings use an established connection and still succeed, so it notices the
        // fault only when a new client fails.
        let _ = env.client(&agent, "/")?.get(secs(1)).await;
        active
            .get("/still-there")
            .await
            .context("an established connection fails")?;
        down |= agent.state(env.endpoint(11)).await == "down";
        sleep(millis(500)).await;
    }
    ensure!(
        down,
        "the endpoint still gets new clients:\n{}",
        agent.log()
    );
    check_all_kept(&mut clients, &agent).await
}

/// A minute after the close, the apiserver's kernel forgets the connection and no longer
/// acknowledges keepalives.
#[tokio::test]
#[ignore = "takes 90 s"]
async fn a_client_that_pauses_for_90_s_after_the_close_gets_all_bytes() -> Result<()> {
    const BYTES: usize = 1_000_000;
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let mut client = env.client(&agent, "/")?.connect().await?;
    let request = format!("GET /bulk?bytes={BYTES} HTTP/1.0\r\n\r\n");
    client.write_all(request.as_bytes()).await?;
    sleep(secs(90)).await;
    let mut answer = Vec::new();
    client.read_to_end(&mut answer).await?;
    ensure!(answer.len() > BYTES, "{} bytes", answer.len());
    check_no_resets(&agent).await?;
    agent.check_all_stayed_ready().await
}

/// The agent needs a TCP keepalive to tell a client that has closed its socket from a client that
/// has only stopped sending and still waits for an answer.
#[tokio::test]
#[ignore = "takes 70 s"]
async fn a_connection_to_a_stuck_apiserver_is_freed_after_its_client_closed() -> Result<()> {
    let (env, mut apiservers, agent) = TestEnv::start(&[11]).await?;
    let mut client = env.client(&agent, "/")?.connect().await?;
    apiservers[0].suspend()?;
    client.write_all(&vec![0; 400_000]).await?;
    drop(client);
    agent.wait_until_idle(secs(80)).await?;
    let abandoned = "prismesh_client_rejections_total{reason=\"abandoned\"}";
    ensure!(agent.metric(abandoned).await? == 1.0, "it was not counted");
    Ok(())
}
