//! Clients that do what no client should. No apiserver may be blamed for them.

use http_body_util::BodyExt;
use hyper::body::Incoming;
use lab::client::{Client, get_request, send_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::support::*;

/// Number of clients that misbehave at the same time.
const CLIENTS: usize = 40;
/// A client must have sent its ClientHello by then.
const CLIENT_HELLO_TIMEOUT: Duration = secs(10);

/// Checks that the agent serves, has no clients left, and considered all apiservers ready all the
/// time.
async fn check_unharmed(env: &TestEnv, agent: &Agent) -> Result<()> {
    env.check_serves(agent).await?;
    agent.wait_until_idle(TIMEOUT).await?;
    agent.check_all_stayed_ready().await
}

#[tokio::test]
async fn a_silent_client_is_closed_after_10_s_and_reaches_no_apiserver() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let dials = agent
        .metric_with("prismesh_upstream_dials_total", "")
        .await?;
    let begin = Instant::now();
    for mut client in connect_many(agent.proxy, CLIENTS, b"").await? {
        let end = timeout(
            allowed(CLIENT_HELLO_TIMEOUT + secs(5)),
            client.read(&mut [0; 64]),
        )
        .await
        .context("it is not closed")?;
        ensure!(matches!(end, Ok(0)), "it is not closed orderly: {end:?}");
    }
    ensure!(
        begin.elapsed() > CLIENT_HELLO_TIMEOUT - millis(500),
        "closed too early: {:?}",
        begin.elapsed()
    );
    ensure!(
        agent
            .metric_with("prismesh_upstream_dials_total", "")
            .await?
            == dials,
        "an apiserver was dialled"
    );
    check_unharmed(&env, &agent).await?;
    // The metric does count the dials of ordinary clients.
    ensure!(agent.metric("prismesh_upstream_dials_total").await? > dials);
    Ok(())
}

#[tokio::test]
async fn an_incomplete_client_hello_blames_no_apiserver() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let hello = client_hello()?;
    let waiting = connect_many(agent.proxy, CLIENTS, &hello[..hello.len() / 2]).await?;
    let mut closed = connect_many(agent.proxy, CLIENTS, &hello[..3]).await?;
    for client in &mut closed {
        client.shutdown().await?;
    }
    // Wait longer than the agent waits for an apiserver's first byte, and longer than it needs to
    // mark an endpoint `down`.
    sleep(secs(4)).await;
    agent.check_all_stayed_ready().await?;
    drop((waiting, closed));
    check_unharmed(&env, &agent).await
}

#[tokio::test]
async fn a_half_close_after_the_client_hello_blames_no_apiserver() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let mut clients = connect_many(agent.proxy, CLIENTS, &client_hello()?).await?;
    for client in &mut clients {
        client.shutdown().await?;
    }
    sleep(secs(3)).await;
    drop(clients);
    check_unharmed(&env, &agent).await
}

#[tokio::test]
async fn a_client_hello_that_arrives_byte_by_byte_is_answered() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let hello = client_hello()?;
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        // Spread the clients out. A burst could overload an apiserver, which the agent would then
        // rightly consider unhealthy.
        sleep(millis(20)).await;
        let (hello, proxy) = (hello.clone(), agent.proxy);
        clients.spawn(async move {
            let mut client = TcpStream::connect(proxy).await?;
            client.set_nodelay(true)?;
            // The agent allows 10 s for the whole ClientHello, which has over a thousand bytes. Use
            // `interval`, because the delays of that many `sleep` calls could add up to more.
            let mut ticks = interval(millis(3));
            for byte in hello {
                ticks.tick().await;
                client.write_all(&[byte]).await?;
            }
            let mut first = [0];
            client.read_exact(&mut first).await?;
            Ok::<_, std::io::Error>(first[0])
        });
    }
    while let Some(first) = clients.join_next().await {
        let first = first?;
        ensure!(
            matches!(first, Ok(22)),
            "the answer is no handshake record: {first:?}"
        );
    }
    check_unharmed(&env, &agent).await
}

#[tokio::test]
async fn clients_that_do_not_speak_tls_blame_no_apiserver() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    for junk in [
        &b"GET / HTTP/1.1\r\nhost: kubernetes\r\n\r\n"[..],
        &[0; 5000],
        &[22, 3, 1, 255, 255],
        &[22, 3, 1, 0, 4, 1, 0, 0, 0],
    ] {
        for mut client in connect_many(agent.proxy, CLIENTS, junk).await? {
            let mut response = Vec::new();
            // The apiserver answers with an alert, a close or a reset.
            let _ = timeout(millis(200), client.read_to_end(&mut response)).await;
        }
    }
    check_unharmed(&env, &agent).await
}

#[tokio::test]
async fn a_client_reset_ends_the_upstream_connection_and_blames_nothing() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let client = env.client(&agent, "/watch")?;
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        // Spread the clients out. A burst could overload an apiserver, which the agent would then
        // rightly consider unhealthy.
        sleep(millis(20)).await;
        let client = client.clone();
        clients.spawn(async move { watch_and_reset(&client).await });
    }
    while let Some(result) = clients.join_next().await {
        result??;
    }
    check_unharmed(&env, &agent).await?;
    agent
        .wait_for_metric("prismesh_upstream_connections", TIMEOUT, |open| open == 0.0)
        .await?;
    Ok(())
}

/// Sends the client's bytes over a TCP connection of this test, which can be reset.
async fn watch_and_reset(client: &Client) -> Result<()> {
    let relay = tokio::net::TcpListener::bind((client.addr.ip(), 0)).await?;
    let relayed = client.with_addr(relay.local_addr()?);
    let watch = tokio::spawn(async move {
        send_request(
            relayed.connect().await?,
            get_request(&relayed.path)?,
            read_all,
        )
        .await
    });
    let (mut inner, _) = relay.accept().await?;
    let mut outer = TcpStream::connect(client.addr).await?;
    let _ = timeout(
        millis(700),
        tokio::io::copy_bidirectional(&mut inner, &mut outer),
    )
    .await;
    outer.set_zero_linger()?;
    drop(outer);
    watch.abort();
    Ok(())
}

async fn read_all(mut body: Incoming) -> Result<()> {
    while let Some(frame) = body.frame().await {
        frame?;
    }
    Ok(())
}

#[tokio::test]
async fn a_client_that_stops_reading_for_a_while_loses_no_byte() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    let pause = if is_strict() { secs(60) } else { secs(7) };
    env.client(&agent, "/")?
        .download_with_pause(10_000_000, pause)
        .await?;
    check_unharmed(&env, &agent).await
}
