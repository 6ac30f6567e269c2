//! Captures the errors that are logged during a run, and panics. Either fails the run.

use std::fmt::Write as _;
use std::sync::{Mutex, Once, PoisonError};

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

use crate::sim::model::world::last_now;

/// Maximum number of entries.
const MAX_CAPTURED: usize = 100;

static CAPTURED: Mutex<Vec<String>> = Mutex::new(Vec::new());
static INSTALLED: Once = Once::new();

/// Starts to capture in this process. Messages that the filter `log` selects are also printed to
/// standard error.
pub(crate) fn install(log: Option<&str>) {
    INSTALLED.call_once(|| {
        let shown = log.map(|log| {
            fmt::layer()
                .with_writer(std::io::stderr)
                .without_time()
                .with_filter(EnvFilter::new(log))
        });
        // A test may have set up logging already.
        let _ = tracing_subscriber::registry()
            .with(Errors)
            .with(shown)
            .try_init();
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            capture(&format!("panic: {panic}"));
            usual(panic);
        }));
    });
}

fn capture(what: &str) {
    let mut captured = CAPTURED.lock().unwrap_or_else(PoisonError::into_inner);
    if captured.len() < MAX_CAPTURED {
        captured.push(format!("at {} ms: {what}", last_now()));
    }
}

pub(crate) fn captured() -> Vec<String> {
    CAPTURED
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone()
}

struct Errors;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Errors {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() == Level::ERROR {
            let mut text = FieldText(String::new());
            event.record(&mut text);
            // Many faults cut a node off from all apiservers. The invariants judge whether its
            // clients had to fail.
            if !text.0.contains("no apiserver can be reached") {
                capture(&format!(
                    "{}: {}",
                    event.metadata().target(),
                    text.0.trim_end()
                ));
            }
        }
    }
}

struct FieldText(String);

impl Visit for FieldText {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?} "),
            name => write!(self.0, "{name}={value:?} "),
        };
    }
}
