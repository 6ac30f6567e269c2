//! Lets a command clean up when its operator stops it.

use anyhow::{Result, bail};
use tokio::signal::unix::{SignalKind, signal};

/// Fails at Ctrl-C, at SIGTERM, and when the terminal is lost. Later signals are ignored.
pub(super) async fn unless_interrupted(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        result = work => return result,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    bail!("interrupted")
}
