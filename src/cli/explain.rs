//! `prismesh explain`: the state and rank of each endpoint, with the evidence for it.

use std::fmt::Write as _;

use clap::Args;

use super::admin::{StatusOptions, parse};
use super::output::{Failure, print, printable};
use super::status::{no_endpoint, sources};
use super::table::milliseconds;
use crate::admin::Status;

#[derive(Debug, Args)]
pub(super) struct Explain {
    #[command(flatten)]
    options: StatusOptions,
}

impl Explain {
    pub(super) fn execute(self) -> Result<(), Failure> {
        let answer = self.options.status()?;
        if self.options.json {
            return print(&format!("{:#}\n", answer.json["upstreams"]));
        }
        print(&text(&answer.parsed))
    }
}

/// What `prismesh explain` prints for an agent that answers `/status` with this body.
///
/// # Errors
///
/// The body is not a status.
pub fn explanation(status: &[u8]) -> anyhow::Result<String> {
    Ok(text(&parse(status)?.parsed))
}

fn text(status: &Status) -> String {
    let mut text = String::new();
    if status.upstreams.is_empty() {
        text.push_str(no_endpoint(status));
    }
    for (rank, upstream) in (1..).zip(&status.upstreams) {
        let best = if upstream.best { ", best" } else { "" };
        let _ = writeln!(
            text,
            "{rank}. {}  {}{best}",
            upstream.endpoint,
            upstream.state.as_str()
        );
        let _ = writeln!(
            text,
            "     known from {}, round trip {}",
            sources(upstream, ", "),
            milliseconds(upstream.rtt_ms)
        );
        for reason in &upstream.reasons {
            let _ = writeln!(text, "   - {}", printable(reason));
        }
    }
    // A note may explain why a configured endpoint is missing above.
    for note in &status.notes {
        let _ = writeln!(text, "Note: {}", printable(note));
    }
    text
}
