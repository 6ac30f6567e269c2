//! The async runtime of the agent and of the commands.

use anyhow::Context as _;

use crate::world::real;

/// A runtime with one thread, also for the agent: one thread forwards more than a node needs, and
/// waking a second thread costs CPU (docs/design/decisions/0010-data-path.md).
pub(crate) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let build = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
    };
    // Build a throwaway runtime to page in the code, so that `TICKS` is initialised right after the
    // real runtime's timer starts.
    drop(build());
    build()
        .inspect(|_| _ = *real::TICKS)
        .context("cannot start the runtime")
}
