//! A process that gets only a small share of the time, as on a host that is short of CPU or memory.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};

use crate::process::Process;

/// Stops and continues a process, until this value is dropped. The process must outlive this value.
#[must_use = "the process runs freely when this is dropped"]
pub struct Starvation {
    end: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Starvation {
    /// Lets the process run for `slice` at the end of each `period`.
    pub fn start(process: &Process, slice: Duration, period: Duration) -> Result<Starvation> {
        let pid = Pid::from_raw(process.pid().try_into()?).context("no process id")?;
        let (end, ended) = mpsc::channel();
        // Use a thread. An async task could be held up by the clients on the same runtime, and the
        // process would then run for longer than `slice`.
        let thread = thread::spawn(move || {
            for (signal, time) in [(Signal::STOP, period - slice), (Signal::CONT, slice)]
                .into_iter()
                .cycle()
            {
                let _ = kill_process(pid, signal);
                if ended.recv_timeout(time) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            let _ = kill_process(pid, Signal::CONT);
        });
        Ok(Starvation {
            end,
            thread: Some(thread),
        })
    }
}

impl Drop for Starvation {
    fn drop(&mut self) {
        let _ = self.end.send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
