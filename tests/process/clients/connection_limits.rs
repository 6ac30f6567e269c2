//! Clients in the accept backlog when an agent stops, clients that wait, and clients that only
//! occupy a connection.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lab::apiserver::{BACKLOG, ConnectionMode, listen};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::support::scripted_upstream::ScriptedUpstream;
use crate::support::*;

/// Server names by which a client asks the upstream for a certain behaviour: to send the first
/// bytes of a handshake, ...
const ANSWER: &str = "answer";
/// ... to close the connection, ...
const CLOSE: &str = "close";
/// ... or to close it after [`LATE`].
const CLOSE_LATE: &str = "close-late";
const LATE: Duration = secs(5);

fn start_upstream(env: &TestEnv) -> Result<Arc<ScriptedUpstream>> {
    ScriptedUpstream::start(
        env,
        listen(env.endpoint(11), BACKLOG)?,
        |name, mut stream| async move {
            match name.as_str() {
                ANSWER => {
                    stream.write_all(&[22, 3, 3, 0, 1, 2]).await?;
                    while stream.read(&mut [0; 64]).await? > 0 {}
                }
                CLOSE_LATE => sleep(LATE).await,
                _ => {}
            }
            Ok(())
        },
    )
}

/// The agent is suspended 1 s before its drain ends, and resumed after that end, when 600 clients
/// are in the backlog.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn clients_in_the_backlog_at_the_end_of_a_drain_are_answered() -> Result<()> {
    const CLIENTS: usize = 600;
    let env = TestEnv::exclusive().await?;
    start_upstream(&env)?;
    let mut agent = env.agent().endpoint(11).start_ready(&[11]).await?;
    // Without an established connection the agent would exit immediately.
    let mut established = connect_and_send(agent.proxy, &client_hello_for(ANSWER)?).await?;
    established.read_exact(&mut [0; 6]).await?;
    agent.process.terminate()?;
    sleep(secs(4)).await;
    agent.process.suspend()?;
    let mut clients = connect_many(agent.proxy, CLIENTS, &client_hello_for(ANSWER)?).await?;
    sleep(millis(1_300)).await;
    agent.process.resume()?;
    let mut answered = 0;
    for client in &mut clients {
        let read = timeout(TIMEOUT, client.read(&mut [0; 6]))
            .await
            .context("neither answered nor reset")?;
        answered += usize::from(read.is_ok_and(|bytes| bytes > 0));
    }
    ensure!(agent.process.wait_for_exit(TIMEOUT).await?.success());
    ensure!(answered == CLIENTS, "{answered} of {CLIENTS} were answered");
    Ok(())
}

/// 200 clients wait in the agent's queue for an upstream. One successful probe lets them dial
/// again, and they return to the queue. When the attempts of 4 slower clients fail afterwards,
/// that must not make the 200 dial once more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn a_client_that_finds_no_upstream_releases_no_other_client() -> Result<()> {
    const WAITING: usize = 200;
    const LATE_CLIENTS: usize = 4;
    let env = TestEnv::exclusive().await?;
    let upstream = start_upstream(&env)?;
    upstream.answers_probes.store(false, Ordering::SeqCst);
    let agent = env.agent().endpoint(11).start().await?;
    let mut clients = connect_many(agent.proxy, WAITING, &client_hello_for(CLOSE)?).await?;
    agent
        .wait_for_metric("prismesh_clients_waiting", TIMEOUT, |waiting| {
            waiting == WAITING as f64
        })
        .await?;
    for _ in 0..LATE_CLIENTS {
        clients.push(connect_and_send(agent.proxy, &client_hello_for(CLOSE_LATE)?).await?);
        sleep(millis(30)).await;
    }
    let begin = Instant::now();
    upstream.answers_probes.store(true, Ordering::SeqCst);
    let answered = async || upstream.answered_probes.load(Ordering::SeqCst) > 0;
    wait_until("a probe is answered", secs(2), answered).await?;
    upstream.answers_probes.store(false, Ordering::SeqCst);
    let redialled =
        async || upstream.client_hellos.load(Ordering::SeqCst) >= 2 * WAITING + LATE_CLIENTS;
    wait_until(
        "the released clients have dialled again",
        TIMEOUT,
        redialled,
    )
    .await?;
    // The waiting clients dial once a second, until a probe has shown the agent the failure. Let
    // those dials finish before counting; no `CLOSE_LATE` client has failed by then.
    agent
        .wait_for_state(env.endpoint(11), "down", TIMEOUT)
        .await?;
    sleep(millis(300)).await;
    ensure!(
        begin.elapsed() < LATE - millis(800),
        "this machine is too slow for the test: {:?}",
        begin.elapsed()
    );
    let before = upstream.client_hellos.load(Ordering::SeqCst);
    tokio::time::sleep_until(begin + LATE + millis(300)).await;
    let dials = upstream.client_hellos.load(Ordering::SeqCst) - before;
    ensure!(
        dials <= 2 * LATE_CLIENTS,
        "{dials} dials because of {LATE_CLIENTS} late clients"
    );
    agent.check_no_panic().await
}

#[tokio::test]
async fn incomplete_client_hellos_cannot_occupy_all_connections() -> Result<()> {
    const MAX_CONNECTIONS: usize = 60;
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let agent = env
        .agent()
        .endpoint(11)
        .flag("--max-connections", MAX_CONNECTIONS.to_string())
        .start_ready(&[11])
        .await?;
    let client = env.client(&agent, "/")?;
    let half = client_hello()?[..25].to_vec();
    for bytes in [half.as_slice(), b"\x16", b"\x16\x03\x01\x02"] {
        let _idle = connect_many(agent.proxy, MAX_CONNECTIONS, bytes).await?;
        sleep(millis(200)).await;
        for _ in 0..5 {
            let response = client.get(TIMEOUT).await;
            ensure!(
                response.is_ok(),
                "with {MAX_CONNECTIONS} clients that have sent {bytes:?}: {response:?}"
            );
        }
    }
    agent.check_all_stayed_ready().await
}

/// The limit of 10 s is for the whole ClientHello, not for each byte.
#[tokio::test]
async fn a_client_hello_must_be_complete_after_10_s() -> Result<()> {
    let (_env, _apiserver, agent) = TestEnv::start(&[11]).await?;
    let hello = client_hello()?;
    let mut clients = JoinSet::new();
    for _ in 0..20 {
        let (hello, proxy) = (hello.clone(), agent.proxy);
        clients.spawn(async move {
            let begin = Instant::now();
            let mut client = TcpStream::connect(proxy).await?;
            for byte in hello {
                client.write_all(&[byte]).await?;
                if timeout(secs(1), client.read(&mut [0; 64])).await.is_ok() {
                    return Ok(begin.elapsed());
                }
            }
            anyhow::bail!("it was never closed")
        });
    }
    while let Some(closed) = timeout(allowed(secs(15)), clients.join_next())
        .await
        .context("not closed within 15 s")?
    {
        let after = closed??;
        ensure!(
            after > millis(9_500) && after < allowed(millis(11_500)),
            "closed after {after:?}"
        );
    }
    agent.check_all_stayed_ready().await
}

#[tokio::test]
async fn plain_http_is_forwarded_to_the_apiserver() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env
        .start_apiserver_with(11, |options| {
            options.connection_mode = ConnectionMode::PlainHttp;
        })
        .await?;
    let agent = env.agent().endpoint(11).start().await?;
    let mut client = connect_and_send(
        agent.proxy,
        b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n",
    )
    .await?;
    let mut response = String::new();
    timeout(TIMEOUT, client.read_to_string(&mut response))
        .await
        .context("no response")??;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    agent.check_no_panic().await
}
