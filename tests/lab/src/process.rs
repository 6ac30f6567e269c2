//! Child processes of the lab. They are always reaped, and they end when their parent does.
//!
//! Each child leads a process group of its own, so Ctrl-C reaches only the parent. A second child,
//! the guard, waits on a pipe whose other end only the parent holds open. If the parent is killed,
//! the pipe closes and the guard kills the group. The kernel's parent-death signal cannot do this:
//! it is sent when the *thread* that started the child ends.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::io::retry_on_intr;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid,
};
use tokio::signal::unix::{SignalKind, signal};

use crate::procfs::load_in_words;
use crate::time::{START_TIMEOUT, allowed, time_until};

/// A running child. It is killed when dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    /// Kills the group of `child` when this process ends.
    guard: Child,
    stdout: PathBuf,
    /// Bytes in `stdout` from earlier processes with the same name.
    stdout_offset: usize,
    stderr: PathBuf,
    exit_expected: bool,
}

impl Process {
    /// Starts a child whose output is appended to `NAME.out` and `NAME.err` in `dir`.
    pub fn start(name: &str, dir: &Path, command: Command) -> Result<Process> {
        Process::start_with(name, dir, command, None, None)
    }

    /// As [`Process::start`]. These descriptors replace the pipe of its standard input, and the
    /// file of its standard output.
    pub(crate) fn start_with(
        name: &str,
        dir: &Path,
        mut command: Command,
        input: Option<OwnedFd>,
        output: Option<OwnedFd>,
    ) -> Result<Process> {
        let [stdout, stderr] = ["out", "err"].map(|suffix| dir.join(format!("{name}.{suffix}")));
        let out = append(&stdout)?;
        let stdout_offset = usize::try_from(out.metadata()?.len())?;
        command
            .stdin(input.map_or_else(Stdio::piped, Stdio::from))
            .stdout(output.unwrap_or(out.into()))
            .stderr(append(&stderr)?);
        let child = command
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {name}: {command:?}"))?;
        let mut guard = Command::new("sh");
        guard
            .args(["-c", "read _; kill -s KILL -- -$0", &child.id().to_string()])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let guard = guard
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .context("cannot run sh")?;
        Ok(Process {
            name: name.to_owned(),
            child,
            guard,
            stdout,
            stdout_offset,
            stderr,
            exit_expected: false,
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn resident_kib(&self) -> Result<f64> {
        Ok(crate::procfs::memory(self.pid())?.resident as f64 / 1024.0)
    }

    /// Repeats a check until it succeeds. Fails with the last error and the output if the process
    /// exits or the time is over.
    pub async fn wait_until(
        &mut self,
        timeout: Duration,
        check: impl AsyncFn() -> Result<()>,
    ) -> Result<()> {
        let mut result = Ok(());
        let is_over = async || {
            result = check().await;
            result.is_ok() || self.exit_status().is_some()
        };
        let timeout = allowed(timeout);
        time_until(timeout, is_over).await;
        let state = match self.exit_status() {
            Some(status) => format!("exited ({status})"),
            None => format!("is not ready after {timeout:?}, at {}", load_in_words()),
        };
        result.with_context(|| format!("{} {state}:\n{}", self.name, self.output()))
    }

    /// Waits for a line of JSON, which every server of the lab prints when it listens.
    pub async fn wait_until_listening(&mut self) -> Result<()> {
        let (stdout, offset) = (self.stdout.clone(), self.stdout_offset);
        let has_printed = async || {
            ensure!(
                std::fs::read(&stdout)?[offset..].ends_with(b"}\n"),
                "it does not listen"
            );
            Ok(())
        };
        self.wait_until(START_TIMEOUT, has_printed).await
    }

    /// As [`Process::wait_until_listening`], for a chain of calls.
    pub async fn listening(mut self) -> Result<Process> {
        self.wait_until_listening().await.map(|()| self)
    }

    /// Sends SIGKILL to the process and to its children, and waits for the exit.
    pub fn kill(&mut self) {
        self.exit_expected = true;
        if self.exit_status().is_none() {
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        }
        let _ = self.child.wait();
        // Called for its side effect: `exit_status` kills the `guard` process.
        self.exit_status();
    }

    /// Sends SIGTERM.
    pub fn terminate(&mut self) -> Result<()> {
        self.exit_expected = true;
        self.signal(Signal::TERM)
    }

    /// Sends SIGSTOP and waits until the process hangs. The kernel still accepts connections for
    /// the process.
    pub fn suspend(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        // One thread receives the signal and then stops the others. On a busy machine, they can
        // answer a whole request before that thread runs.
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let child = Pid::from_child(&self.child);
        retry_on_intr(|| waitid(WaitId::Pid(child), stopped))?;
        Ok(())
    }

    /// Sends SIGCONT to a suspended process.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Writes a line to the standard input of the process.
    pub fn write_line(&mut self, line: &str) -> Result<()> {
        let stdin = self
            .child
            .stdin
            .as_mut()
            .context("its standard input is closed")?;
        writeln!(stdin, "{line}")
            .with_context(|| format!("{} does not read its standard input", self.name))
    }

    /// Sends a signal; an error if the process has exited.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if let Some(status) = self.exit_status() {
            bail!("{} has already exited ({status})", self.name);
        }
        kill_process(Pid::from_child(&self.child), signal)
            .with_context(|| format!("cannot signal {}", self.name))
    }

    /// [`None`] while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten()?;
        // The child is gone, so its group ID may be reused. End the guard, which could otherwise
        // kill an unrelated group later.
        let _ = self.guard.kill();
        let _ = self.guard.wait();
        Some(status)
    }

    pub async fn wait_for_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let timeout = allowed(timeout);
        time_until(timeout, async || self.exit_status().is_some()).await;
        self.exit_status().with_context(|| {
            let load = load_in_words();
            format!("{} has not exited within {timeout:?}, at {load}", self.name)
        })
    }

    /// Whether the process runs, and was not told to stop.
    pub fn keeps_running(&mut self) -> bool {
        !self.exit_expected && self.exit_status().is_none()
    }

    /// Fails if the process has exited although the lab did not end it.
    pub fn check_running(&mut self) -> Result<()> {
        let Some(status) = self.exit_status().filter(|_| !self.exit_expected) else {
            return Ok(());
        };
        bail!(
            "{} exited unexpectedly ({status}):\n{}",
            self.name,
            self.output()
        )
    }

    /// The whole standard error, with that of earlier processes of the same name.
    pub fn stderr(&self) -> String {
        // Panic if the log is unreadable. With an empty string instead, every check that something
        // was not logged would pass.
        let bytes = std::fs::read(&self.stderr).expect("the log of a process is readable");
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The end of the standard output, followed by the end of the standard error.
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

/// A command without the `PRISMESH_` variables of this process, which an agent would take as
/// settings.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PRISMESH_"))
    {
        command.env_remove(name);
    }
    command
}

/// Runs a command that must succeed, and returns its standard output.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// As [`output`], for a script that ends at its first error.
pub fn shell(script: &str) -> Result<String> {
    output(command("sh").args(["-ec", script]))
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
        std::io::stdin()
            .lock()
            .lines()
            .map_while(Result::ok)
            .for_each(|line| handle(&line));
        std::process::exit(0);
    });
}

fn append(path: &Path) -> Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .with_context(|| format!("cannot write {}", path.display()))
}

fn tail(path: &Path) -> String {
    const MAX_BYTES: usize = 8 * 1024;
    let bytes = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(MAX_BYTES)..]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspended_process_has_stopped_when_the_call_returns() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut sleep = command("sleep");
        sleep.arg("600");
        let mut process = Process::start("child", dir.path(), sleep)?;
        for _ in 0..100 {
            process.suspend()?;
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid()))?;
            ensure!(status.contains("T (stopped)"), "{status}");
            process.resume()?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_child_is_killed_when_its_parent_closes_the_pipe() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut sleep = command("sleep");
        sleep.arg("600");
        let mut process = Process::start("child", dir.path(), sleep)?;
        process.suspend()?;
        drop(process.guard.stdin.take());
        process
            .wait_for_exit(Duration::from_secs(30))
            .await
            .map(drop)
    }
}
