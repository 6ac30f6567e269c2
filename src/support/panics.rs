//! A panic ends the agent, except in gossip.
//!
//! Exiting is cheap: the redirect fails open and the supervisor restarts the agent, so clients just
//! reconnect. A panic in gossip restarts only gossip, so that one crafted datagram cannot kill the
//! agents of all nodes.

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::FutureExt as _;

use super::text::printable;

static SURVIVED: OnceLock<AtomicU64> = OnceLock::new();

thread_local! {
    static LIBRARY_TASK: Cell<Option<tokio::task::Id>> = const { Cell::new(None) };
}

tokio::task_local! {
    /// Set while [`survive`] polls its future, to tell the panic hook not to exit.
    static IS_SURVIVABLE: ();
}

/// Installs a panic hook that logs panics in gossip, and calls `exit` for all others. The hook
/// never writes to standard error directly, because a stalled reader would block the thread.
pub(crate) fn set_hook(exit: impl Fn(&str) + Send + Sync + 'static) {
    let survived = SURVIVED.get_or_init(AtomicU64::default);
    std::panic::set_hook(Box::new(move |panic| {
        // Sanitise the message, because it may quote untrusted data from another node.
        let message = printable(&panic.to_string().replace('\n', " "));
        let task = tokio::task::try_id();
        if task.is_some() && task == LIBRARY_TASK.get() || IS_SURVIVABLE.try_get().is_ok() {
            survived.fetch_add(1, Ordering::Relaxed);
            tracing::error!("gossip {message}");
        } else {
            exit(&message);
        }
    }));
}

/// How many panics this process has survived; [`None`] without [`set_hook`].
pub(crate) fn survived() -> Option<u64> {
    Some(SURVIVED.get()?.load(Ordering::Relaxed))
}

/// Runs a future until it completes or panics.
pub(crate) async fn survive(work: impl Future<Output = ()>) {
    let _ = AssertUnwindSafe(IS_SURVIVABLE.scope((), work))
        .catch_unwind()
        .await;
}

/// Makes a panic in the calling task non-fatal. Used for the task that chitchat spawns, which
/// cannot be wrapped in `survive`.
pub(crate) fn survive_in_library_task() {
    LIBRARY_TASK.set(tokio::task::try_id());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `lab::virtual_time` runs this test in its own process, so the global panic hook affects no
    /// other test.
    #[tokio::test(crate = "lab::virtual_time")]
    async fn only_a_panic_outside_gossip_ends_the_process() {
        let (exit, exits) = std::sync::mpsc::channel();
        set_hook(move |message| _ = exit.send(message.to_owned()));
        survive(async { panic!("in gossip") }).await;
        let _ = tokio::spawn(async { panic!("in a task") }).await;
        let _ = tokio::spawn(async {
            survive_in_library_task();
            panic!("in chitchat")
        })
        .await;
        drop(std::panic::take_hook());

        let exits: Vec<String> = exits.try_iter().collect();
        assert!(
            matches!(&exits[..], [exit] if exit.ends_with("in a task")),
            "{exits:?}"
        );
        assert_eq!(survived(), Some(2));
    }
}
