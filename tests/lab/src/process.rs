//! Child processes of the lab. They are always reaped, and they end when their parent does.
//!
//! Each child leads a process group of its own, so Ctrl-C reaches only the parent. A second child, the guard, waits on a pipe
//! whose other end only the parent holds open. If the parent is killed, the pipe closes and the guard kills the group. The
//! kernel's parent-death signal cannot do this: it is sent when the *thread* that started the child ends.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How to start a child.
#[derive(Debug)]
pub struct ProcessSpec {
    /// Name for files and messages.
    pub name: String,
    /// The executable.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<OsString>,
    /// Directory for its output: `NAME.out` and `NAME.err`.
    pub dir: PathBuf,
    /// A listening socket that the child inherits as systemd passes one: descriptor 3, named `proxy`.
    pub socket: Option<OwnedFd>,
}

/// A running child. It is killed when dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    guard: Child,
    stdout: PathBuf,
    /// Bytes in `stdout` from earlier processes with the same name.
    stdout_offset: usize,
    stderr: PathBuf,
    exit_expected: bool,
}

/// Passes the socket that the shell has as standard output on as descriptor 3, with the environment that systemd sets.
const PASS_SOCKET: &str = r#"exec 3>&1 >>"$0"; export LISTEN_PID=$$ LISTEN_FDS=1 LISTEN_FDNAMES=proxy; exec "$@""#;

impl Process {
    /// Starts a child without the `PRISMESH_` variables of this process, which an agent would take as settings.
    pub fn start(spec: ProcessSpec) -> Result<Process> {
        let ProcessSpec { name, program, args, dir, socket } = spec;
        let stdout = dir.join(format!("{name}.out"));
        let stderr = dir.join(format!("{name}.err"));
        let out = append(&stdout)?;
        let stdout_offset = usize::try_from(out.metadata()?.len())?;
        let mut command = match socket {
            None => {
                let mut command = Command::new(&program);
                command.stdout(out);
                command
            }
            Some(socket) => {
                let mut command = Command::new("sh");
                command.arg("-c").arg(PASS_SOCKET).arg(&stdout).arg(&program).stdout(Stdio::from(socket));
                command
            }
        };
        for (variable, _) in std::env::vars_os() {
            if variable.to_str().is_some_and(|name| name.starts_with("PRISMESH_")) {
                command.env_remove(variable);
            }
        }
        let child = command
            .args(&args)
            .stdin(Stdio::piped())
            .stderr(append(&stderr)?)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {name} ({})", program.display()))?;
        let mut guard = Command::new("sh");
        guard.args(["-c", "read _; kill -s KILL -- -$0", &child.id().to_string()]).stdout(Stdio::null()).stderr(Stdio::null());
        let guard = guard.stdin(Stdio::piped()).process_group(0).spawn().context("cannot run sh")?;
        Ok(Process { name, child, guard, stdout, stdout_offset, stderr, exit_expected: false })
    }

    /// The name that it was started with.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Resident memory in KiB.
    pub fn resident_kib(&self) -> Result<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
        Ok(line.trim().trim_end_matches(" kB").parse()?)
    }

    /// Waits until the last line that it has printed is JSON. Every server of the lab prints one when it listens.
    pub async fn wait_until_ready(&mut self, timeout: Duration) -> Result<serde_json::Value> {
        let deadline = Instant::now() + timeout;
        loop {
            let printed = std::fs::read_to_string(&self.stdout).unwrap_or_default();
            let line = printed.get(self.stdout_offset..).and_then(|own| serde_json::from_str(own.lines().last()?).ok());
            if let Some(line) = line {
                return Ok(line);
            }
            if let Some(status) = self.exit_status() {
                bail!("{} exited ({status}) before it was ready:\n{}", self.name, self.output());
            }
            if Instant::now() > deadline {
                bail!("{} was not ready within {timeout:?}:\n{}", self.name, self.output());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGKILL to it and to its children, and waits for the exit.
    pub fn kill(&mut self) {
        self.exit_expected = true;
        if self.exit_status().is_none() {
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        }
        let _ = self.child.wait();
        self.exit_status();
    }

    /// Sends SIGTERM.
    pub fn terminate(&mut self) -> Result<()> {
        self.exit_expected = true;
        self.signal(Signal::TERM)
    }

    /// Sends SIGSTOP: the process hangs, while the kernel still accepts connections for it.
    pub fn suspend(&mut self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Sends SIGCONT to a suspended process.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Writes a line to its standard input.
    pub fn write_line(&mut self, line: &str) -> Result<()> {
        let stdin = self.child.stdin.as_mut().context("its standard input is closed")?;
        writeln!(stdin, "{line}").with_context(|| format!("{} does not read its standard input", self.name))
    }

    /// Sends a signal; an error if the process has exited.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if let Some(status) = self.exit_status() {
            bail!("{} has already exited ({status})", self.name);
        }
        kill_process(Pid::from_child(&self.child), signal).with_context(|| format!("cannot signal {}", self.name))
    }

    /// Its exit status; [`None`] while it runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten()?;
        // The id of the group may be given to another process now.
        let _ = self.guard.kill();
        let _ = self.guard.wait();
        Some(status)
    }

    /// Waits for the exit.
    pub async fn wait_for_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.exit_status() {
                return Ok(status);
            }
            if Instant::now() > deadline {
                bail!("{} has not exited within {timeout:?}", self.name);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The exit status of a process that was neither killed nor terminated by the lab.
    pub fn unexpected_exit(&mut self) -> Option<ExitStatus> {
        if self.exit_expected { None } else { self.exit_status() }
    }

    /// The end of its standard output, followed by the end of its standard error.
    pub fn output(&self) -> String {
        let mut text = tail(&self.stdout);
        text.push_str(&tail(&self.stderr));
        text
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs a command that ends by itself, without the variable that only the lab understands.
pub fn run_to_exit(command: &mut Command) -> Result<Output> {
    command.env_remove(crate::programs::PRISMESH_BINARY).output().with_context(|| format!("cannot run {command:?}"))
}

/// Waits for SIGINT, SIGTERM or SIGHUP, and returns the exit code that shells expect after it.
pub async fn wait_for_signal() -> Result<ExitCode> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut hung_up = signal(SignalKind::hangup())?;
    Ok(tokio::select! {
        _ = tokio::signal::ctrl_c() => ExitCode::from(130),
        _ = terminated.recv() => ExitCode::from(143),
        _ = hung_up.recv() => ExitCode::from(129),
    })
}

/// Lets this process exit when its standard input closes. To be called by children.
pub fn exit_with_stdin() {
    handle_stdin_lines(|_| ());
}

/// As [`exit_with_stdin`], and calls `handle` for each line until then.
pub fn handle_stdin_lines(mut handle: impl FnMut(&str) + Send + 'static) {
    std::thread::spawn(move || {
        std::io::stdin().lock().lines().map_while(Result::ok).for_each(|line| handle(&line));
        std::process::exit(0);
    });
}

fn append(path: &Path) -> Result<File> {
    OpenOptions::new().create(true).append(true).open(path).with_context(|| format!("cannot write {}", path.display()))
}

fn tail(path: &Path) -> String {
    const MAX_BYTES: usize = 8 * 1024;
    let bytes = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(MAX_BYTES)..]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_child_is_killed_when_its_parent_closes_the_pipe() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let (name, program, args) = ("child".into(), "sleep".into(), vec!["600".into()]);
        let mut process = Process::start(ProcessSpec { name, program, args, dir: dir.path().into(), socket: None })?;
        process.suspend()?;
        drop(process.guard.stdin.take());
        process.wait_for_exit(Duration::from_secs(30)).await.map(drop)
    }
}
