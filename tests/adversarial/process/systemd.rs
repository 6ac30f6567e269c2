//! Notifications to systemd, and listening sockets from it.

use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use lab::client::Client;
use lab::status::Status;
use tokio::net::UnixDatagram;
use tokio::time::{Instant, timeout};

use crate::support::{START_TIMEOUT, TIMEOUT, TestEnv, allowed, millis, program, secs, wait_until};

/// A socket that receives notifications as systemd does, and the shell command that tells the agent of it.
fn notify_socket(env: &TestEnv) -> Result<(UnixDatagram, String)> {
    let path = env.dir().join("notify");
    let socket = UnixDatagram::bind(&path)?;
    Ok((socket, format!("export WATCHDOG_PID=$$ NOTIFY_SOCKET={}", path.display())))
}

/// The next notification.
async fn receive(socket: &UnixDatagram) -> Result<String> {
    let mut buffer = [0; 256];
    let length = timeout(TIMEOUT, socket.recv(&mut buffer)).await.context("no notification")??;
    Ok(String::from_utf8_lossy(&buffer[..length]).trim_end().to_owned())
}

#[tokio::test]
async fn systemd_is_notified_of_start_liveness_reload_and_stop() -> Result<()> {
    let env = TestEnv::new().await?;
    let (socket, environment) = notify_socket(&env)?;
    let begin = Instant::now();
    // It is ready without an apiserver.
    let agent = env.agent().endpoint(11).after_shell(&format!("{environment} WATCHDOG_USEC=3000000"));
    let mut agent = agent.spawn()?;
    ensure!(timeout(START_TIMEOUT, receive(&socket)).await?? == "READY=1");
    let ready = begin.elapsed();
    std::net::TcpStream::connect(agent.proxy).context("clients cannot connect")?;
    std::net::TcpStream::connect(agent.admin).context("the admin port is closed")?;
    ensure!(ready < allowed(secs(1)), "ready after {ready:?}");
    for _ in 0..3 {
        let begin = Instant::now();
        ensure!(receive(&socket).await? == "WATCHDOG=1");
        ensure!(begin.elapsed() < millis(2700), "late: {:?}", begin.elapsed());
    }
    agent.process.signal(rustix::process::Signal::HUP)?;
    let mut states = Vec::new();
    while states.last().is_none_or(|last| last != "READY=1") {
        states.push(receive(&socket).await?);
    }
    ensure!(states.iter().any(|state| state.starts_with("RELOADING=1\nMONOTONIC_USEC=")), "{states:?}");
    agent.process.terminate()?;
    while receive(&socket).await? != "STOPPING=1" {}
    ensure!(agent.process.wait_for_exit(TIMEOUT).await?.success());
    Ok(())
}

#[tokio::test]
async fn a_notification_is_repeated_if_the_socket_was_full() -> Result<()> {
    let env = TestEnv::new().await?;
    let (socket, environment) = notify_socket(&env)?;
    let other_service = std::os::unix::net::UnixDatagram::unbound()?;
    other_service.set_nonblocking(true)?;
    other_service.connect(env.dir().join("notify"))?;
    while other_service.send(b"STATUS=of another service").is_ok() {}
    let agent = env.agent().endpoint(11).after_shell(&environment).spawn()?;
    agent.wait_for_log(&["WARN", "cannot reach the service manager"], START_TIMEOUT).await?;
    while receive(&socket).await? != "READY=1" {}
    Ok(())
}

#[tokio::test]
async fn a_suspended_agent_sends_no_watchdog_notification() -> Result<()> {
    let env = TestEnv::new().await?;
    let (socket, environment) = notify_socket(&env)?;
    let mut agent = env.agent().after_shell(&format!("{environment} WATCHDOG_USEC=400000")).spawn()?;
    while receive(&socket).await? != "WATCHDOG=1" {}
    agent.process.suspend()?;
    while timeout(millis(100), receive(&socket)).await.is_ok() {}
    ensure!(timeout(secs(1), receive(&socket)).await.is_err(), "there is a notification");
    agent.process.resume()?;
    while receive(&socket).await? != "WATCHDOG=1" {}
    Ok(())
}

/// Passes standard output as descriptor 3, with a name that no setting has.
const PASS_UNKNOWN_SOCKET: &str =
    r#"exec 3>&1 >/dev/null; export LISTEN_PID=$$ LISTEN_FDS=1 LISTEN_FDNAMES=other.socket; exec "$@""#;

/// Passes standard output as descriptor 3 and standard error as descriptor 4, as systemd passes two sockets.
const PASS_SOCKETS: &str = r#"log="$0"; exec 3>&1 4>&2 >>"$log" 2>&1
export LISTEN_PID=$$ LISTEN_FDS=2 LISTEN_FDNAMES=admin:proxy; exec "$@""#;

/// A child that is killed at the end of the test.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn an_inherited_socket_with_an_unknown_name_is_reported_and_closed() -> Result<()> {
    let env = TestEnv::new().await?;
    let socket = TcpListener::bind(env.subnet.addr(33, 0))?;
    let addr = socket.local_addr()?;
    let log = env.dir().join("log");
    let mut command = Command::new("sh");
    command.arg("-c").arg(PASS_UNKNOWN_SOCKET).arg("sh").arg(program()).args(env.agent().endpoint(11).args());
    command.stdin(Stdio::piped()).stdout(OwnedFd::from(socket)).stderr(std::fs::File::create(&log)?);
    let _agent = KillOnDrop(command.process_group(0).spawn()?);
    // `command` holds the socket too.
    drop(command);
    let read_log = || std::fs::read_to_string(&log).unwrap_or_default();
    let is_reported = async || read_log().contains(&format!("socket=listening socket {addr}"));
    wait_until("the socket is reported", START_TIMEOUT, is_reported).await.with_context(read_log)?;
    let is_closed = async || std::net::TcpStream::connect(addr).is_err();
    wait_until("the socket is closed", START_TIMEOUT, is_closed).await?;
    Ok(())
}

#[tokio::test]
async fn inherited_sockets_are_used_by_name_and_survive_the_agent() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    // Other addresses than the configured ones.
    let (admin, proxy) = (TcpListener::bind(env.subnet.addr(33, 0))?, TcpListener::bind(env.subnet.addr(33, 0))?);
    let (admin_addr, proxy_addr) = (admin.local_addr()?, proxy.local_addr()?);
    for start in 1..=2 {
        let log = env.dir().join(format!("start-{start}"));
        let mut command = Command::new("sh");
        command.arg("-c").arg(PASS_SOCKETS).arg(&log).arg(program()).args(env.agent().endpoint(11).args());
        command.stdin(Stdio::piped()).stdout(OwnedFd::from(admin.try_clone()?)).stderr(OwnedFd::from(proxy.try_clone()?));
        let mut agent = KillOnDrop(command.process_group(0).spawn()?);
        let is_ready =
            async || Status::fetch(admin_addr).await.is_ok_and(|status| status.state(env.endpoint(11)) == Some("ready"));
        wait_until("the agent serves on the inherited sockets", START_TIMEOUT, is_ready)
            .await
            .with_context(|| std::fs::read_to_string(&log).unwrap_or_default())?;
        Client::new(proxy_addr, "/", &env.ca.cert_file(), None)?.get(TIMEOUT).await?;
        ensure!(std::net::TcpStream::connect(env.agent().proxy).is_err(), "it also listens on the configured address");
        let pid = rustix::process::Pid::from_child(&agent.0);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let mut exited = false;
        for _ in 0..100 {
            exited = exited || agent.0.try_wait()?.is_some();
            tokio::time::sleep(millis(if exited { 0 } else { 50 })).await;
        }
        ensure!(exited, "it does not exit on SIGTERM");
        std::net::TcpStream::connect(proxy_addr).context("the socket is closed")?;
    }
    Ok(())
}
