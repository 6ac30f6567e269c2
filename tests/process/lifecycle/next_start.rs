//! A fault that a running agent survives must not prevent its next start either, unless it is a
//! wrong configuration. Each test breaks one file, port or address at a time, and then restarts a
//! worker that knows its apiserver only from gossip.

use std::fs::{self, Permissions};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use lab::netns::run;
use lab::service_manager::ServiceManager;
use tokio::net::TcpSocket;

use crate::commands::doctor::{checks, expect};
use crate::support::gossip_cluster::{CONTROL_PLANE, WORKER, control_plane_agent};
use crate::support::name_server::Etc;
use crate::support::*;

const DEGRADED: &str = "prismesh_verdict{level=\"degraded\"}";
const TOKEN: &str = "a.secret.token";

struct Setup {
    env: TestEnv,
    _apiserver: Process,
    control_plane: Agent,
    worker: AgentBuilder,
}

impl Setup {
    /// Starts an apiserver and a control-plane agent, and runs the worker's agent once to check
    /// that it serves. The worker has its own CA file, keyring and configuration file, to which
    /// `settings` adds.
    async fn start(settings: impl FnOnce(&TestEnv) -> Result<String>) -> Result<Setup> {
        let env = TestEnv::new().await?;
        env.create_keyring()?;
        let apiserver = env.start_apiserver(11).await?;
        let control_plane = control_plane_agent(&env, "first", CONTROL_PLANE, 11);
        let control_plane = control_plane.start_ready(&[11]).await?;
        fs::copy(env.ca.cert_file(), env.path("trusted.crt"))?;
        let verify_only =
            run_prismesh(&["key", "verify-only", &env.keyring().to_string_lossy()])?.1;
        set_mode(&env.write("verify-only", verify_only)?, 0o600)?;
        let config = format!("cluster: {}\n{}", lab::agent::CLUSTER, settings(&env)?);
        let worker = env.agent().node("worker", WORKER).seed(CONTROL_PLANE);
        let worker = worker
            .gossip(env.path("verify-only"))
            .set_flag("--ca", env.path("trusted.crt"))
            .without_flag("--cluster")
            .flag("--config", env.write("config.yaml", config)?);
        let setup = Setup {
            env,
            _apiserver: apiserver,
            control_plane,
            worker,
        };
        let mut agent = setup.worker.start_ready(&[11]).await?;
        setup.env.check_serves(&agent).await?;
        gossip_cluster::wait_until_cached(&setup.env, 11).await?;
        agent.stop().await?;
        Ok(setup)
    }

    /// Starts the worker with a log of its own, and checks that it serves.
    async fn restart(&self, worker: &AgentBuilder) -> Result<Agent> {
        let _ = fs::remove_file(self.env.path("worker.err"));
        let agent = worker.spawn()?;
        agent
            .wait_for_log(&["prismesh started"], START_TIMEOUT)
            .await?;
        agent
            .wait_for_log(&["state changed", "to=\"ready\""], TIMEOUT)
            .await?;
        self.env.check_serves(&agent).await?;
        Ok(agent)
    }

    /// Checks that the log, `status` and this gauge name the problem.
    async fn check_reported(&self, agent: &Agent, text: &str, gauge: &str) -> Result<()> {
        check_one_error(agent, text).await?;
        agent.check_note(text).await?;
        ensure!(agent.metric(gauge).await? == 1.0, "{gauge} is not 1");
        Ok(())
    }
}

async fn check_one_error(agent: &Agent, text: &str) -> Result<()> {
    agent.wait_for_log(&["ERROR", text], TIMEOUT).await?;
    let mut errors = agent.log_lines(&["ERROR"]);
    // On a busy machine the first probe can be late.
    errors.retain(|line| !line.contains("no apiserver can be reached"));
    ensure!(errors.len() == 1, "{}", agent.log());
    Ok(())
}

async fn check_recovers(agent: &Agent) -> Result<()> {
    agent.wait_for_log(&["gossip started"], TIMEOUT).await?;
    let is_well = async || agent.notes().await == "[]";
    agent
        .wait_until("no note is left", TIMEOUT, is_well)
        .await?;
    ensure!(agent.metric(DEGRADED).await? + agent.metric("prismesh_waiting").await? == 0.0);
    agent.check_no_panic().await
}

fn with_token(env: &TestEnv) -> Result<String> {
    let token = env.write("token", TOKEN)?;
    Ok(format!("probe-token-file: {}\n", token.display()))
}

fn no_settings(_: &TestEnv) -> Result<String> {
    Ok(String::new())
}

fn set_mode(path: &Path, mode: u32) -> std::io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[tokio::test]
async fn a_wrong_file_fails_a_later_start_too() -> Result<()> {
    let setup = Setup::start(with_token).await?;
    for name in ["config.yaml", "trusted.crt", "verify-only", "token"] {
        let content = fs::read(setup.env.path(name))?;
        setup.env.write(name, "[ wrong")?;
        setup.worker.check_exits_with(2).await.context(name)?;
        setup.env.write(name, content)?;
    }
    Ok(())
}

#[tokio::test]
async fn the_cached_endpoints_are_used_with_another_keyring() -> Result<()> {
    let mut setup = Setup::start(no_settings).await?;
    setup.control_plane.process.kill();
    fs::remove_file(setup.env.path("verify-only"))?;
    setup
        .env
        .create_keyring_at(&setup.env.path("verify-only"))?;
    setup.restart(&setup.worker).await.map(drop)
}

#[tokio::test]
async fn the_state_directory_holds_no_secret() -> Result<()> {
    let setup = Setup::start(with_token).await?;
    let keyring = fs::read_to_string(setup.env.path("verify-only"))?;
    let key = keyring.trim().rsplit(':').next().context("a key")?;
    for file in fs::read_dir(setup.env.path("worker-state"))? {
        let path = file?.path();
        let content = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        ensure!(
            !content.contains(key) && !content.contains(TOKEN),
            "{path:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_damaged_state_directory_does_not_fail_a_start() -> Result<()> {
    let setup = Setup::start(no_settings).await?;
    setup.env.write("worker-state/learnt.json", b"[ \xff")?;
    set_mode(&setup.env.path("worker-state"), 0o777)?;
    setup.restart(&setup.worker).await.map(drop)
}

#[tokio::test]
async fn the_gossip_port_is_bound_when_it_becomes_free() -> Result<()> {
    let setup = Setup::start(no_settings).await?;
    let taken = UdpSocket::bind(setup.env.gossip_addr(WORKER))?;
    let agent = setup.restart(&setup.worker).await?;
    let waiting = "prismesh_waiting{for=\"gossip_port\"}";
    setup
        .check_reported(&agent, "--gossip-listen", waiting)
        .await?;
    drop(taken);
    check_recovers(&agent).await
}

#[test]
fn the_admin_port_is_bound_when_it_becomes_free() -> Result<()> {
    // In a namespace, where no socket of another test holds the port, not even in `TIME_WAIT`.
    in_namespace(async {
        let setup = Setup::start(no_settings).await?;
        // Occupy the admin port by making it the source port of an outgoing connection.
        let worker = setup.worker.clone().node("worker", WORKER + 1);
        let (server, client) = (
            TcpListener::bind(setup.env.endpoint(99))?,
            TcpSocket::new_v4()?,
        );
        client.bind(worker.admin)?;
        let taken = client.connect(server.local_addr()?).await?;
        let systemd = ServiceManager::new(worker.clone())?;
        let agent = setup.restart(&systemd.agent).await?;
        check_one_error(&agent, "the admin port is missing").await?;
        while !systemd
            .receive()
            .await?
            .starts_with("STATUS=the admin port is missing")
        {}
        expect(
            &checks(&worker)?,
            "ports",
            "error",
            &worker.admin.to_string(),
        )?;
        // Closing the server first resets the connection, which frees the admin port without
        // `TIME_WAIT`.
        drop(server);
        drop(taken);
        while systemd.receive().await? != "STATUS=" {}
        check_recovers(&agent).await
    })
}

#[test]
fn an_address_that_the_machine_has_lost_is_waited_for() -> Result<()> {
    in_namespace(async {
        let setup = Setup::start(no_settings).await?;
        let worker = setup
            .worker
            .clone()
            .set_flag("--gossip-listen", "10.123.0.9:7447");
        let agent = setup.restart(&worker).await?;
        let waiting = "prismesh_waiting{for=\"address\"}";
        ensure!(agent.metric(waiting).await? == 1.0);
        run("ip addr add 10.123.0.9/32 dev lo")?;
        ensure!(agent.metric(waiting).await? == 0.0);
        Ok(())
    })
}

#[test]
fn the_last_addresses_of_a_name_are_used_until_it_resolves_again() -> Result<()> {
    in_namespace(async {
        let env = TestEnv::new().await?;
        let etc = Etc::mount(env.dir())?;
        let _apiservers = (
            env.start_apiserver(11).await?,
            env.start_apiserver(12).await?,
        );
        let set_address =
            |host| etc.write("hosts", format!("{} api.example\n", env.subnet.ip(host)));
        let builder = env.agent().flag("--static-endpoint", "api.example:6443");
        set_address(11)?;
        let agent = builder.start_ready(&[11]).await?;
        let is_stored = async || env.path("agent-state/names").exists();
        agent
            .wait_until("the address is stored", TIMEOUT, is_stored)
            .await?;
        drop(agent);
        etc.write("hosts", "")?;
        let agent = builder.start_ready(&[11]).await?;
        env.check_serves(&agent).await?;
        agent
            .wait_for_note("api.example cannot be resolved")
            .await?;
        set_address(12)?;
        agent
            .wait_for_state(env.endpoint(12), "ready", TIMEOUT)
            .await?;
        ensure!(env.serving_apiserver(&agent).await? == "api-12");
        Ok(())
    })
}
