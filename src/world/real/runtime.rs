//! The async runtime of the agent and of the commands.

use anyhow::Context as _;

use super::wall::TICKS;

/// Builds a single-threaded runtime. One thread can forward more traffic than a node needs, and
/// waking a second thread costs CPU (docs/design/decisions/0010-data-path.md).
pub(crate) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let build = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
    };
    // Initialise `TICKS`, the schedule of periodic timers, right after the runtime starts, so that
    // it is aligned with tokio's timer wheel. Page faults make the first `build` too slow for that,
    // so discard the first runtime.
    drop(build());
    build()
        .inspect(|_| _ = *TICKS)
        .context("cannot start the runtime")
}
