//! The wait queue for clients while no apiserver answers.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::support::*;

/// Capacity of the queue.
const MAX_WAITING_CLIENTS: u16 = 1024;
/// Clients beyond the capacity.
const EXCESS_CLIENTS: u16 = 60;

#[tokio::test]
async fn with_all_apiservers_dead_a_client_is_reset_before_client_go_gives_up() -> Result<()> {
    let env = TestEnv::new().await?;
    let agent = env.agent().endpoints(&[11, 12]).start().await?;
    let mut client = TcpStream::connect(agent.proxy).await?;
    let hello = client_hello()?;
    let begin = Instant::now();
    client.write_all(&hello).await?;
    let end = timeout(secs(20), client.read(&mut [0; 64]))
        .await
        .context("it still waits")?;
    let waited = begin.elapsed();
    let error = end
        .err()
        .context("it was closed, not reset: client-go repeats a request only after a reset")?;
    ensure!(
        error.kind() == std::io::ErrorKind::ConnectionReset,
        "{error}"
    );
    // The agent waits for 9.5 s, and client-go for 10 s.
    ensure!(
        waited > millis(9300) && waited < allowed(millis(9700)),
        "it waited {waited:?}"
    );
    ensure!(
        agent.metric("prismesh_client_waits_total").await? >= 1.0,
        "it is not counted"
    );
    agent.check_no_panic().await
}

#[tokio::test]
async fn a_waiting_client_is_served_when_an_apiserver_returns() -> Result<()> {
    let env = TestEnv::new().await?;
    let agent = env.agent().endpoints(&[11, 12]).start().await?;
    let client = env.client(&agent, "/")?;
    let request = tokio::spawn(async move { (client.get(secs(20)).await, Instant::now()) });
    agent
        .wait_for_metric("prismesh_clients_waiting", TIMEOUT, |waiting| {
            waiting == 1.0
        })
        .await?;
    sleep(secs(2)).await;
    let _apiserver = env.start_apiserver(12).await?;
    let returned = Instant::now();
    let (response, at) = request.await?;
    let response = response.with_context(|| agent.log())?;
    ensure!(response.server.as_deref() == Some("api-12"), "{response:?}");
    ensure!(
        at.duration_since(returned) < allowed(secs(3)),
        "served after {:?}",
        at.duration_since(returned)
    );
    agent.check_no_panic().await
}

#[tokio::test]
#[ignore = "load: needs an optimised build and an idle machine"]
async fn clients_beyond_the_queues_capacity_are_reset_at_once() -> Result<()> {
    let env = TestEnv::exclusive().await?;
    let agent = env
        .agent()
        .endpoint(11)
        .flag("--max-connections", "3000")
        .start()
        .await?;
    agent
        .wait_for_state(env.endpoint(11), "down", TIMEOUT)
        .await?;
    let hello = client_hello()?;
    let mut clients = JoinSet::new();
    for _ in 0..MAX_WAITING_CLIENTS + EXCESS_CLIENTS {
        let (hello, proxy) = (hello.clone(), agent.proxy);
        clients.spawn(async move {
            let mut client = connect_and_send(proxy, &hello).await?;
            anyhow::Ok(client.read(&mut [0; 64]).await?)
        });
    }
    for _ in 0..EXCESS_CLIENTS {
        let rejected = timeout(secs(6), clients.join_next())
            .await?
            .context("too few clients")??;
        ensure!(rejected.is_err(), "it was not reset: {rejected:?}");
    }
    ensure!(
        agent.metric("prismesh_clients_waiting").await? == f64::from(MAX_WAITING_CLIENTS),
        "the others do not wait"
    );
    let rejected = agent
        .metric("prismesh_client_rejections_total{reason=\"queue_full\"")
        .await?;
    ensure!(
        rejected == f64::from(EXCESS_CLIENTS),
        "{rejected} rejections are counted"
    );
    // All waiting clients are released, and each ClientHello is answered.
    let _apiserver = env.start_apiserver(11).await?;
    let mut served = 0;
    while let Some(response) = clients.join_next().await {
        served += u16::from(response?.is_ok_and(|bytes| bytes > 0));
    }
    ensure!(
        served == MAX_WAITING_CLIENTS,
        "{served} of {MAX_WAITING_CLIENTS} were served"
    );
    agent.check_no_panic().await
}
