//! Panics: each is counted and logged, and the task that panicked is restarted, or the process ends
//! so that it is restarted.
//!
//! | task | after its end or a panic |
//! |---|---|
//! | [`Supervised`]: gossip, name resolution, admin port, state directory, watch over connections | it restarts after a pause |
//! | [`Essential`]: the engine's driver, the accept loops | the process ends with the reason |
//! | one client's connection, one probe | only that connection or probe ends |

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::pin::pin;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::support::mutex::Mutex;
use crate::support::text::printable;

/// Backoff before the first restart. The backoff doubles with each further failure in a row.
const MIN_RESTART_DELAY: Duration = Duration::from_secs(1);
/// Maximum backoff. A task that ran for this long before its failure starts again with the minimum
/// backoff.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);
/// How long `status` shows a failure.
const NOTE_LIFETIME: Duration = Duration::from_secs(600);

static HOOKED: AtomicBool = AtomicBool::new(false);
static PANICS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Whether this thread polls a future in [`catch_panic`].
    static CATCHING: Cell<bool> = const { Cell::new(false) };
    /// The panic that the hook saw during that poll, with its location.
    static CAUGHT: RefCell<Option<Panic>> = const { RefCell::new(None) };
}

/// Counts all panics of this process from now on, and writes them to the log instead of standard
/// error, where a stalled reader would block the thread. A panic in [`catch_panic`] is not logged
/// here: the caller of that function logs the panic.
pub(crate) fn hook_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        std::panic::set_hook(Box::new(|panic| {
            PANICS.fetch_add(1, Ordering::Relaxed);
            let description = Panic::new(panic.payload(), panic.location());
            if CATCHING.get() {
                CAUGHT.set(Some(description));
            } else {
                let thread = std::thread::current();
                tracing::error!(thread = thread.name().unwrap_or_default(), "{description}");
            }
            tracing::debug!(
                "backtrace of the panic: {}",
                std::backtrace::Backtrace::capture()
            );
        }));
        HOOKED.store(true, Ordering::Relaxed);
    });
}

/// Panics of this process since [`hook_panics`]; [`None`] if that was not called.
pub(crate) fn panics() -> Option<u64> {
    HOOKED
        .load(Ordering::Relaxed)
        .then(|| PANICS.load(Ordering::Relaxed))
}

/// A panic that was caught.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("panicked: {message}{location}")]
pub(crate) struct Panic {
    message: String,
    /// ` (FILE:LINE)`. Empty without [`hook_panics`], because only a hook learns the location.
    location: String,
}

impl Panic {
    fn new(payload: &(dyn Any + Send), location: Option<&Location<'_>>) -> Panic {
        let text = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        let location = location.map(|at| format!(" ({}:{})", at.file(), at.line()));
        Panic {
            // A library may quote what another node has sent.
            message: printable(&text.unwrap_or("without a message").replace('\n', " ")),
            location: location.unwrap_or_default(),
        }
    }
}

/// Runs a future, and returns its panic as an error.
pub(crate) async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Panic> {
    let mut work = pin!(work);
    poll_fn(|cx| {
        // Calls may nest, so the flag is restored and not cleared.
        let outer = CATCHING.replace(true);
        let polled = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx)));
        CATCHING.set(outer);
        match polled {
            Ok(polled) => polled.map(Ok),
            Err(payload) => Poll::Ready(Err(CAUGHT
                .take()
                .unwrap_or_else(|| Panic::new(&*payload, None)))),
        }
    })
    .await
}

/// A task that restarts when it ends, and the record of its failures.
#[derive(Debug)]
pub(crate) struct Supervised {
    name: &'static str,
    restarts: AtomicU64,
    panics: AtomicU64,
    history: Mutex<History>,
}

#[derive(Debug)]
struct History {
    started: Instant,
    /// Failures in a row.
    failures: u32,
    /// When the task last failed, and why.
    last_failure: Option<(Instant, String)>,
}

impl Supervised {
    /// The record of a task that starts now. The name appears in the log, in `status` and in
    /// metrics.
    pub(crate) fn new(name: &'static str) -> Supervised {
        let history = Mutex::new(History {
            started: Instant::now(),
            failures: 0,
            last_failure: None,
        });
        Supervised {
            name,
            restarts: AtomicU64::new(0),
            panics: AtomicU64::new(0),
            history,
        }
    }

    /// Runs `work` until it returns, and again after each panic.
    pub(crate) async fn run<F: Future<Output = ()>>(&self, mut work: impl FnMut() -> F) {
        while let Err(reason) = catch_panic(work()).await {
            self.panicked(&reason).await;
        }
    }

    /// Records a panic of the task, and completes when the task may restart.
    pub(crate) async fn panicked(&self, panic: impl Display) {
        self.count_panic();
        sleep(self.failed(&panic)).await;
        self.restarted();
    }

    /// Records the end of the task, and returns the backoff before its restart. Only the first of
    /// several failures in a row is logged as an error.
    pub(crate) fn failed(&self, reason: &dyn Display) -> Duration {
        let (now, reason) = (Instant::now(), reason.to_string());
        let mut history = self.history.lock();
        if now >= history.started + MAX_RESTART_DELAY {
            history.failures = 0;
        }
        let delay = MIN_RESTART_DELAY
            .saturating_mul(2_u32.saturating_pow(history.failures))
            .min(MAX_RESTART_DELAY);
        if history.failures == 0 {
            tracing::error!(
                task = self.name,
                reason,
                "the task has ended and will restart"
            );
        } else {
            tracing::debug!(
                task = self.name,
                reason,
                delay_s = delay.as_secs_f64(),
                "the task has ended again"
            );
        }
        history.failures = history.failures.saturating_add(1);
        history.last_failure = Some((now, reason));
        delay
    }

    /// Records that the task restarts now.
    pub(crate) fn restarted(&self) {
        self.restarts.fetch_add(1, Ordering::Relaxed);
        self.history.lock().started = Instant::now();
    }

    /// Counts a panic of the task, or of a part of it.
    pub(crate) fn count_panic(&self) {
        self.panics.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn restarts(&self) -> u64 {
        self.restarts.load(Ordering::Relaxed)
    }

    /// How often the task, or a part of it, has panicked.
    pub(crate) fn panics(&self) -> u64 {
        self.panics.load(Ordering::Relaxed)
    }

    /// A sentence for the operator, if the task failed within the last ten minutes.
    pub(crate) fn note(&self) -> Option<String> {
        let history = self.history.lock();
        let (at, reason) = history
            .last_failure
            .as_ref()
            .filter(|(at, _)| at.elapsed() < NOTE_LIFETIME)?;
        let (name, ago, restarts) = (self.name, at.elapsed().as_secs(), self.restarts());
        Some(format!(
            "{name} ended {ago} s ago and restarts ({restarts} restarts so far): {reason}"
        ))
    }
}

/// Runs tasks without which the agent is of no use. [`Ended`] reports the first task that ends, for
/// whatever reason.
#[derive(Debug)]
pub(crate) struct Essential {
    ended: watch::Sender<Option<String>>,
}

/// Reports that a task of an [`Essential`] has ended.
#[derive(Clone, Debug)]
pub(crate) struct Ended(watch::Receiver<Option<String>>);

impl Essential {
    /// Returns a runner without tasks, and the handle that learns when a task ends.
    pub(crate) fn new() -> (Essential, Ended) {
        let (sender, receiver) = watch::channel(None);
        (Essential { ended: sender }, Ended(receiver))
    }

    /// Runs a task. `name` appears in the reported reason.
    pub(crate) fn run<F: Future<Output = ()>>(
        &self,
        name: &'static str,
        work: F,
    ) -> impl Future<Output = ()> + use<F> {
        let guard = EndGuard {
            name,
            ended: self.ended.clone(),
        };
        async move {
            match catch_panic(work).await {
                Ok(()) => guard.report("it returned"),
                Err(panic) => guard.report(panic),
            }
        }
    }
}

/// Reports the end of one task, also if the task is aborted.
struct EndGuard {
    name: &'static str,
    ended: watch::Sender<Option<String>>,
}

impl EndGuard {
    fn report(&self, reason: impl Display) {
        self.ended.send_if_modified(|ended| {
            let first = ended.is_none();
            ended.get_or_insert_with(|| format!("{} has ended: {reason}", self.name));
            first
        });
    }
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.report("its task was dropped");
    }
}

impl Ended {
    /// Completes when a task has ended, and returns its name and the reason.
    pub(crate) async fn reason(mut self) -> String {
        match self.0.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "all tasks have ended".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_task_restarts_after_each_panic_until_it_returns() {
        let task = Supervised::new("panicking");
        let starts = Cell::new(0);
        task.run(|| {
            starts.set(starts.get() + 1);
            let panics = starts.get() < 3;
            async move { assert!(!panics, "as it was told to") }
        })
        .await;
        assert_eq!((starts.get(), task.panics(), task.restarts()), (3, 2, 2));
        assert!(
            task.note()
                .is_some_and(|note| note.contains("panicking ended")),
            "{:?}",
            task.note()
        );
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn pauses_between_restarts_double_up_to_a_minute() {
        let task = Supervised::new("names");
        assert_eq!((task.note(), task.restarts()), (None, 0));
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let failed = Instant::now();
            task.panicked("panicked: why").await;
            pauses.push(failed.elapsed().as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!((task.restarts(), task.panics()), (8, 8));
        assert!(
            task.note()
                .unwrap()
                .contains("names ended 60 s ago and restarts (8 restarts so far): panicked: why")
        );
        sleep(MAX_RESTART_DELAY).await;
        let pause = task.failed(&"the socket is gone");
        assert_eq!(
            pause, MIN_RESTART_DELAY,
            "after a run of a minute the pauses begin with the minimum"
        );
        sleep(NOTE_LIFETIME).await;
        assert_eq!(task.note(), None);
    }

    #[tokio::test]
    async fn a_panic_becomes_an_error_with_its_message() {
        assert_eq!(catch_panic(async { 7 }).await, Ok(7));
        let number = 7;
        let error = catch_panic(async { panic!("no {number}") })
            .await
            .map(|(): ()| ())
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("panicked: no 7"), "{error}");
        let error = catch_panic(async { std::panic::panic_any(7) })
            .await
            .map(|(): ()| ())
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("panicked: without a message"), "{error}");
    }

    #[tokio::test]
    async fn the_first_essential_task_that_ends_is_reported_with_its_reason() {
        let (essential, ended) = Essential::new();
        let driver = essential.run("the driver", std::future::pending());
        tokio::spawn(essential.run("an accept loop", async { panic!("of a bug") }))
            .await
            .unwrap();
        drop((driver, essential));
        let reason = ended.reason().await;
        assert!(
            reason.starts_with("an accept loop has ended: panicked: of a bug"),
            "{reason}"
        );
    }

    #[tokio::test]
    async fn an_aborted_essential_task_is_reported() {
        let (essential, ended) = Essential::new();
        tokio::spawn(essential.run("the driver", std::future::pending())).abort();
        assert_eq!(
            ended.reason().await,
            "the driver has ended: its task was dropped"
        );
    }
}
