//! What all readers of YAML share.

use serde_saphyr::{Error, Options};

/// Twice the limit of a file, so that a kubeconfig may repeat its certificates through aliases.
const MAX_EXPANDED_BYTES: usize = 2 << 20;
/// The values that aliases may add. Each costs memory, however short it is.
const MAX_REPEATED_EVENTS: usize = 50_000;

/// Options under which aliases cannot make a small file expensive. Errors quote no text.
pub fn options() -> Options {
    serde_saphyr::options! {
        with_snippet: false,
        budget: serde_saphyr::budget! {
            max_total_scalar_bytes: MAX_EXPANDED_BYTES,
            max_recorded_anchor_bytes: MAX_EXPANDED_BYTES,
            max_recorded_anchor_events: MAX_REPEATED_EVENTS,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: MAX_REPEATED_EVENTS,
        },
    }
}

/// The line of a mistake in `text`. For a tab in the indentation, the parser names the value before it.
pub(crate) fn error_line(text: &str, error: &Error) -> u64 {
    let line = error.location().map_or(1, |at| at.line().max(1));
    let is_tab =
        matches!(error, Error::ExternalMessage { msg, .. } if msg.ends_with("found a tab"));
    let has_tab = |(number, text): &(u64, &str)| {
        *number >= line && text.trim_start_matches(' ').starts_with('\t')
    };
    let with_tab = (1..).zip(text.lines()).find(has_tab).filter(|_| is_tab);
    with_tab.map_or(line, |(number, _)| number)
}

pub const OVER_BUDGET: &str =
    "too many, too large or too deeply nested values, counting what aliases repeat";

/// Whether a limit of [`options`] has caused the error.
pub fn is_over_budget(error: &Error) -> bool {
    match error {
        Error::AliasError { error, .. } => is_over_budget(error),
        Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. } => true,
        _ => false,
    }
}
