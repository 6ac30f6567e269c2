//! Shows on a terminal how far the runs have come.

use std::sync::Once;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::sim::plan::Plan;

/// An optimised build takes several minutes, and then runs about ten times as fast.
const WORTH_OPTIMISING: Duration = Duration::from_mins(10);
/// The estimate of the time left is poor before this.
const WARM_UP: Duration = Duration::from_secs(10);

/// Counts the simulated seconds of all agents, because the runs without prismesh take little time.
pub(super) struct Progress {
    bar: ProgressBar,
    advice: Once,
}

impl Progress {
    pub(super) fn new() -> Progress {
        let style = ProgressStyle::with_template("{wide_bar} {percent:>3}%, {eta} left")
            .expect("a valid template");
        Progress {
            bar: ProgressBar::new(0)
                .with_style(style)
                .with_finish(ProgressFinish::AndClear),
            advice: Once::new(),
        }
    }

    pub(super) fn expect(&self, plan: &Plan, seeds: usize) {
        self.bar
            .inc_length(plan.lasts / 1_000 * (plan.cluster.expand().len() * seeds) as u64);
    }

    /// So many agents have run for another second.
    #[expect(clippy::print_stderr, reason = "a command-line program")]
    pub(super) fn advance(&self, agents: usize) {
        self.bar.inc(agents as u64);
        if cfg!(debug_assertions)
            && self.bar.elapsed() > WARM_UP
            && self.bar.eta() > WORTH_OPTIMISING
        {
            let advice =
                "this will take long; `cargo run --release` would save time, despite its build";
            self.advice
                .call_once(|| self.hidden(|| eprintln!("note: {advice}")));
        }
    }

    /// Lets `print` write to the terminal.
    pub(super) fn hidden(&self, print: impl FnOnce()) {
        self.bar.suspend(print);
    }

    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
