//! `prismesh explain`: the state and rank of each endpoint, with the evidence for it.

use clap::Args;

use crate::admin::Status;
use crate::report::admin::{StatusOptions, parse};
use crate::report::output::{Failure, Text, Tone, print_json};
use crate::report::status::{named, no_endpoint, sources};
use crate::report::table::state;

#[derive(Debug, Args)]
pub(crate) struct Explain {
    #[command(flatten)]
    options: StatusOptions,
}

impl Explain {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let answer = self.options.status()?;
        if self.options.json {
            return print_json(&answer.json["upstreams"]);
        }
        text(&answer.parsed).print()
    }
}

/// What `prismesh explain` prints for an agent that answers `/status` with this body.
///
/// # Errors
///
/// The body is not a status.
pub fn explanation(status: &[u8]) -> anyhow::Result<String> {
    Ok(text(&parse(status)?.parsed).to_string())
}

fn text(status: &Status) -> Text {
    let mut text = Text::default();
    if status.upstreams.is_empty() {
        text = no_endpoint(status).into();
    }
    for (rank, upstream) in (1..).zip(&status.upstreams) {
        let name = named(Some(status), upstream.endpoint.addr());
        let best = if upstream.best { ", best" } else { "" };
        text.item(format!("{rank}. "), 3, &name);
        text.line(["   ".into(), state(upstream.state), best.into()]);
        let known = format!("known from {}", sources(upstream));
        for reason in upstream.reasons.iter().chain([&known]) {
            text.item("   -", 5, reason);
        }
    }
    // A finding may explain why a configured endpoint is missing above.
    for finding in &status.verdict.findings {
        text.item(Tone::Warning.paint(finding.label()), 8, &finding.reason);
    }
    text
}
