//! Helpers that the tests share. Most test files import all of this module.

pub(crate) mod attacker;
pub(crate) mod browser;
pub(crate) mod emulated_network;
pub(crate) mod fake_agent;
pub(crate) mod gossip_cluster;
pub(crate) mod in_process;
pub(crate) mod name_server;
pub(crate) mod raw_client;
pub(crate) mod scripted_upstream;

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
pub(crate) use std::time::Duration;

pub(crate) use anyhow::{Context, Result, ensure};
pub(crate) use lab::agent::{Agent, AgentBuilder};
pub(crate) use lab::ca::Ca;
pub(crate) use lab::needs::Need;
pub(crate) use lab::process::Process;
pub(crate) use lab::time::{
    START_TIMEOUT, TIMEOUT, allowed, is_strict, millis, secs, timeout, wait_until, was_in_time,
};
use lab::{Lab, netns};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
pub(crate) use tokio::time::{Instant, sleep};

/// The server name by which an apiserver tells a test's client from probes.
pub(crate) const CLIENT_NAME: &str = "test-client";

/// Every test holds this while it runs. Tests that need the machine for themselves hold it for
/// writing.
static MACHINE: RwLock<()> = RwLock::const_new(());

#[expect(dead_code, reason = "the guards are only held")]
pub(crate) enum MachineLock {
    Shared(RwLockReadGuard<'static, ()>),
    Exclusive(RwLockWriteGuard<'static, ()>),
}

impl MachineLock {
    pub(crate) async fn shared() -> MachineLock {
        MachineLock::Shared(MACHINE.read().await)
    }

    pub(crate) async fn exclusive() -> MachineLock {
        MachineLock::Exclusive(MACHINE.write().await)
    }
}

/// The [`Lab`] of a test, and its share of the machine.
pub(crate) struct TestEnv {
    lab: Lab,
    _machine: MachineLock,
}

impl Deref for TestEnv {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl TestEnv {
    /// For tests that can run beside others.
    pub(crate) async fn new() -> Result<TestEnv> {
        Ok(TestEnv {
            _machine: MachineLock::shared().await,
            lab: Lab::new(None)?,
        })
    }

    /// For tests that need the machine for themselves. Waits until all others have ended.
    pub(crate) async fn exclusive() -> Result<TestEnv> {
        Ok(TestEnv {
            _machine: MachineLock::exclusive().await,
            lab: Lab::new(None)?,
        })
    }

    /// The usual start of a test: see [`Lab::start_agent_with_apiservers`].
    pub(crate) async fn start(hosts: &[u8]) -> Result<(TestEnv, Vec<Process>, Agent)> {
        let env = TestEnv::new().await?;
        let (apiservers, agent) = env.start_agent_with_apiservers(hosts).await?;
        Ok((env, apiservers, agent))
    }

    /// Starts an apiserver with a certificate of a new CA. It prints all ClientHellos and requests.
    pub(crate) async fn start_foreign_apiserver(&self, host: u8) -> Result<(Ca, Process)> {
        let ca = Ca::create(self.dir(), "other")?;
        let options =
            lab::apiserver::Options::new(&format!("api-{host}"), self.endpoint(host), &ca)?;
        let options = lab::apiserver::Options {
            log_client_hellos: true,
            log_requests: true,
            ..options
        };
        Ok((ca, self.spawn_apiserver(&options)?.listening().await?))
    }

    /// Checks that a client of the agent gets no byte within `limit`, and that only probes have
    /// reached this apiserver.
    pub(crate) async fn check_gets_no_client(
        &self,
        apiserver: &Process,
        agent: &Agent,
        limit: Duration,
    ) -> Result<()> {
        let client = self.client(agent, "/")?.with_server_name(CLIENT_NAME)?;
        let error = client
            .get(limit)
            .await
            .err()
            .context("the client was served")?;
        ensure!(error.before_first_byte, "{error:?}");
        let output = apiserver.output();
        ensure!(output.contains("\"hello\""), "no probe arrived:\n{output}");
        ensure!(
            !output.contains(CLIENT_NAME),
            "the client's hello arrived:\n{output}"
        );
        agent.check_no_panic().await
    }
}

/// Runs the body of a test in a network namespace, beside other tests.
pub(crate) fn in_namespace(body: impl Future<Output = Result<()>>) -> Result<()> {
    let _machine = MACHINE.blocking_read();
    netns::run_test_inside(|| tokio::runtime::Runtime::new()?.block_on(body))
}

/// As `in_namespace`, but no other test runs at the same time.
pub(crate) fn in_namespace_alone(body: impl Future<Output = Result<()>>) -> Result<()> {
    // Only the outer process locks here. The process in the namespace runs this function again, and
    // would deadlock when its `TestEnv` takes the same lock.
    let _machine = (!netns::is_inside()).then(|| MACHINE.blocking_write());
    netns::run_test_inside(|| tokio::runtime::Runtime::new()?.block_on(body))
}

/// Prints a measurement. The test harness shows it with `--nocapture`, or if the test fails.
pub(crate) fn print_measurement(text: &str) {
    eprintln!("{text}");
}

/// A ClientHello as clients of the cluster send it.
pub(crate) fn client_hello() -> Result<Vec<u8>> {
    client_hello_for("kubernetes")
}

pub(crate) fn client_hello_for(server_name: &'static str) -> Result<Vec<u8>> {
    let provider = rustls::crypto::aws_lc_rs::default_provider().into();
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), server_name.try_into()?)?.write_tls(&mut hello)?;
    Ok(hello)
}

/// Opens a connection, and sends these bytes.
pub(crate) async fn connect_and_send(addr: SocketAddr, bytes: &[u8]) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(bytes).await?;
    Ok(stream)
}

/// Opens so many connections, and sends these bytes on each.
pub(crate) async fn connect_many(
    addr: SocketAddr,
    count: usize,
    bytes: &[u8],
) -> Result<Vec<TcpStream>> {
    let mut streams = Vec::new();
    for _ in 0..count {
        streams.push(connect_and_send(addr, bytes).await?);
    }
    Ok(streams)
}

/// Lets an apiserver work for so long, so that it has a load of CPU.
pub(crate) async fn keep_busy(client: &lab::client::Client, time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    while Instant::now() < end {
        client.get(TIMEOUT).await?;
        sleep(millis(10)).await;
    }
    Ok(())
}

/// Runs a subcommand of prismesh. Returns whether it succeeded, and its output.
pub(crate) fn run_prismesh(args: &[&str]) -> Result<(bool, String)> {
    let output = lab::process::command(lab::programs::prismesh()?)
        .args(args)
        .output()?;
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    ))
}

/// The words of wrapped output, on one line.
pub(crate) fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
