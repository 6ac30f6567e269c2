//! Files on a file system that does not answer: a FUSE mount without a server.

use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::Signal;
use tokio::net::UnixDatagram;

use crate::support::*;

/// Longer than the agent's own limit for reading a file.
const HANG_TIME: Duration = secs(6);

/// A directory in which every access hangs until this value is dropped.
struct HangingDir {
    path: PathBuf,
    /// The file descriptor of the FUSE server, which never reads requests.
    _server: File,
}

impl HangingDir {
    fn mount(path: &Path) -> Result<HangingDir> {
        std::fs::create_dir_all(path)?;
        let server = File::options().read(true).write(true).open("/dev/fuse")?;
        let options = CString::new(format!(
            "fd={},rootmode=40000,user_id=0,group_id=0",
            server.as_raw_fd()
        ))?;
        mount(
            "hanging",
            path,
            "fuse",
            MountFlags::NOSUID | MountFlags::NODEV,
            Some(options.as_c_str()),
        )?;
        Ok(HangingDir {
            path: path.to_owned(),
            _server: server,
        })
    }
}

impl Drop for HangingDir {
    fn drop(&mut self) {
        let _ = unmount(&self.path, UnmountFlags::DETACH);
    }
}

/// Replaces a link atomically.
fn set_link(link: &Path, target: &Path) -> Result<()> {
    let draft = link.with_extension("draft");
    symlink(target, &draft)?;
    Ok(std::fs::rename(&draft, link)?)
}

fn count_threads(pid: u32) -> Result<usize> {
    Ok(std::fs::read_dir(format!("/proc/{pid}/task"))?.count())
}

#[tokio::test]
async fn files_that_hang_block_neither_watchdog_nor_signals_nor_clients() -> Result<()> {
    if Need::Fuse.is_missing() {
        return Ok(());
    }
    let env = TestEnv::new().await?;
    let _dir = HangingDir::mount(&env.path("mount"))?;
    let path = |name: &str| env.path(name);
    for hanging in ["trusted.crt", "agent.yaml"] {
        let _apiserver = env.start_apiserver(11).await?;
        let _ = std::fs::remove_file(path("kept-keyring"));
        env.create_keyring_at(&path("kept-keyring"))?;
        std::fs::copy(env.ca.cert_file(), path("kept-trusted.crt"))?;
        std::fs::write(
            path("kept-agent.yaml"),
            format!("static-endpoints:\n  - {}\n", env.endpoint(11)),
        )?;
        for name in ["trusted.crt", "agent.yaml", "keyring"] {
            set_link(&path(name), &path(&format!("kept-{name}")))?;
        }
        let notify = path(&format!("notify-{hanging}"));
        let service_manager = UnixDatagram::bind(&notify)?;
        let environment = format!(
            "export NOTIFY_SOCKET={} WATCHDOG_USEC=1000000 WATCHDOG_PID=$$",
            notify.display()
        );
        let agent = env
            .agent()
            .name(hanging)
            .after_shell(&environment)
            .flag("--config", path("agent.yaml"));
        let agent = agent
            .set_flag("--ca", path("trusted.crt"))
            .gossip(path("keyring"));
        let mut agent = agent.start_ready(&[11]).await?;
        let threads = count_threads(agent.process.pid())?;
        set_link(&path(hanging), &path("mount").join(hanging))?;

        let (begin, mut notifications, mut buffer) = (Instant::now(), 0, [0; 256]);
        while begin.elapsed() < HANG_TIME || notifications < 10 {
            ensure!(
                begin.elapsed() < allowed(HANG_TIME),
                "one is due every half second: {notifications} in {HANG_TIME:?}"
            );
            agent.process.signal(Signal::HUP)?;
            let length = timeout(allowed(secs(2)), service_manager.recv(&mut buffer))
                .await
                .context("no watchdog notification")??;
            notifications += usize::from(buffer[..length].starts_with(b"WATCHDOG=1"));
            env.check_serves(&agent).await?;
        }
        ensure!(
            count_threads(agent.process.pid())? <= threads + 8,
            "threads accumulate: {threads} before"
        );
        agent.check_ready(env.endpoint(11)).await?;
        let begin = Instant::now();
        let status = agent.stop().await?;
        ensure!(
            status.success() && begin.elapsed() < allowed(secs(1)),
            "{hanging}: {status} after {:?}",
            begin.elapsed()
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_file_that_hangs_fails_the_start() -> Result<()> {
    if Need::Fuse.is_missing() {
        return Ok(());
    }
    let env = TestEnv::new().await?;
    let _dir = HangingDir::mount(&env.path("mount"))?;
    let agent = env.agent().gossip(env.path("mount/keyring"));
    let log = agent.check_exits_with(2).await?;
    ensure!(log.contains("has not answered within"), "{log}");
    Ok(())
}

#[tokio::test]
async fn a_file_that_changes_while_it_is_loaded_is_loaded_again() -> Result<()> {
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let file = env.path("agent.yaml");
    let text = |number: usize| {
        format!(
            "static-endpoints:\n  - {}\nallow-cidrs: ['fd00::{}/128']\n",
            env.endpoint(11),
            100 + number
        )
    };
    std::fs::write(&file, text(0))?;
    let mut agent = env
        .agent()
        .flag("--config", &file)
        .start_ready(&[11])
        .await?;
    for number in 1..300 {
        std::fs::write(&file, text(number))?;
        agent.process.signal(Signal::HUP)?;
    }
    // Only the last content has this endpoint.
    let last = env.subnet.addr(12, 6443);
    let content = text(300).replacen(
        "static-endpoints:\n",
        &format!("static-endpoints:\n  - {last}\n"),
        1,
    );
    std::fs::write(&file, content)?;
    let is_known = async || {
        agent
            .upstream(last)
            .await
            .is_ok_and(|upstream| upstream.is_some())
    };
    wait_until("the last content is used", TIMEOUT, is_known).await?;
    Ok(())
}
