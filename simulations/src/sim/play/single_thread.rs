//! Checks that a process runs one simulation in one thread. Only then does its seed determine a
//! run.
//!
//! A second thread would be scheduled by the kernel, and a second simulation would find the state
//! that the first one left behind. So the threads of the process are counted before a simulation
//! begins, at each step and at its end. This finds tokio's blocking threads too, because they live
//! for ten seconds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Threads that a process may have before its simulation begins: `main`, a thread that waits for
/// the parent to exit, and a thread for `--timeout`. None of them touches the simulation.
const OTHER_THREADS: usize = 3;
/// The kernel lists a thread for at most this long after it was joined.
const EXIT_TIME: Duration = Duration::from_millis(200);

static STARTED: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy, Debug)]
pub(crate) struct SingleThread {
    threads: usize,
}

impl SingleThread {
    /// To be called before the simulation's thread starts.
    ///
    /// # Panics
    /// If it is not the first simulation of this process, or there are other threads.
    pub(crate) fn begin() -> SingleThread {
        assert!(
            !STARTED.swap(true, Ordering::Relaxed),
            "a process can run one simulation, and this is its second one"
        );
        let single_thread = SingleThread {
            threads: OTHER_THREADS,
        };
        single_thread.check("before it begins");
        SingleThread {
            threads: threads().unwrap_or(OTHER_THREADS) + 1,
        }
    }

    /// # Panics
    /// If there are more threads than allowed.
    pub(crate) fn check(self, when: &str) {
        let more = || threads().filter(|there| *there > self.threads);
        for _ in 0..EXIT_TIME.as_millis() {
            if more().is_none() {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        if let Some(there) = more() {
            panic!(
                "a simulation needs a single thread, but {when} the process has {there} threads instead of {}",
                self.threads
            );
        }
    }
}

/// Number of threads of this process; [`None`] if the system has no such list.
fn threads() -> Option<usize> {
    std::fs::read_dir("/proc/self/task")
        .ok()
        .map(Iterator::count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_additional_thread_is_detected() {
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let more = std::thread::spawn(move || ended.recv());
        let detected = std::panic::catch_unwind(|| SingleThread { threads: 1 }.check("in a test"));
        drop(end);
        assert!(more.join().is_ok() && detected.is_err());
    }
}
