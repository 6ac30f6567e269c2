//! `prismesh status`: this node and its endpoints, best first.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;

use super::admin::StatusOptions;
use super::output::{Failure, print, print_raw, printable};
use super::table::{milliseconds, optional, table};
use crate::admin;
use crate::engine::Source;
use crate::engine::event::HealthState;
use crate::log::list;

#[derive(Debug, Args)]
pub(super) struct Status {
    #[command(flatten)]
    options: StatusOptions,

    /// Show it again every second, until Ctrl-C. With --json, one line each time
    #[arg(short, long)]
    watch: bool,
}

impl Status {
    pub(super) fn execute(self) -> Result<(), Failure> {
        if self.watch {
            return self.watch();
        }
        let answer = self.options.status()?;
        let printed = print(&if self.options.json {
            format!("{:#}\n", answer.json)
        } else {
            text(&answer.parsed)
        });
        if answer.parsed.can_serve() {
            printed
        } else {
            Err(anyhow!("no endpoint can take connections").into())
        }
    }

    /// Continues while the agent does not answer, so that a restart can be watched.
    fn watch(&self) -> Result<(), Failure> {
        const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
        let can_clear = std::io::stdout().is_terminal()
            && std::env::var_os("TERM").is_some_and(|name| name != "dumb");
        let separator = if can_clear { CLEAR_SCREEN } else { "\n" };
        loop {
            let answer = self.options.status();
            if !self.options.json && !matches!(answer, Err(Failure::Config(_))) {
                print_raw(separator)?;
            }
            print(&match answer {
                Err(error @ Failure::Config(_)) => return Err(error),
                Ok(answer) if self.options.json => format!("{}\n", answer.json),
                Err(error) if self.options.json => {
                    format!("{}\n", serde_json::json!({"error": error.to_string()}))
                }
                Ok(answer) => text(&answer.parsed),
                Err(error) => format!("{error}\n"),
            })?;
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

fn text(status: &admin::Status) -> String {
    let nodes = if status.cluster_size == 1 {
        "node"
    } else {
        "nodes"
    };
    let gossip = status
        .gossip
        .map_or_else(|| "off".to_owned(), |gossip| gossip.to_string());
    let mut head = vec![
        (
            "node",
            format!(
                "{} ({}), prismesh {}",
                status.node,
                status.role.as_str(),
                status.version
            ),
        ),
        (
            "cluster",
            format!("{}, {} {nodes}", status.cluster, status.cluster_size),
        ),
        ("listen", list(&status.listen)),
        ("admin", status.admin.to_string()),
        ("gossip", gossip),
    ];
    let redirects = status.redirects.iter().filter(|one| one.note().is_none());
    head.extend(redirects.map(|redirect| ("redirect", redirect.to_string())));
    let drains = status.drains.iter().filter(|drain| drain.seconds_left > 0);
    head.extend(drains.map(|drain| {
        let (name, seconds, left) = (&drain.name, drain.seconds_left, drain.connections);
        (
            "drained",
            format!("{name}, for another {seconds} s; connections left in the cluster: {left}"),
        )
    }));
    head.extend(status.notes.iter().map(|note| ("note", note.clone())));
    let head: String = head
        .iter()
        .map(|(name, value)| format!("{name:8} {}\n", printable(value)))
        .collect();
    if status.upstreams.is_empty() {
        return format!("{head}\n{}", no_endpoint(status));
    }
    let rows: Vec<_> = status
        .upstreams
        .iter()
        .map(|upstream| {
            [
                if upstream.best { "*" } else { "" }.to_owned(),
                upstream.endpoint.to_string(),
                upstream.state.as_str().to_owned(),
                sources(upstream, ","),
                milliseconds(upstream.rtt_ms),
                upstream.connections.to_string(),
                optional(upstream.cluster_connections),
                optional(
                    (upstream.state != HealthState::Ready || upstream.unreachable)
                        .then_some(&*upstream.reason)
                        .or(upstream.drained.then_some("drained by an administrator")),
                ),
            ]
        })
        .collect();
    format!(
        "{head}\n{}",
        table(
            [
                "",
                "ENDPOINT",
                "STATE",
                "SOURCE",
                "RTT",
                "CONNECTIONS",
                "CLUSTER",
                "REASON"
            ],
            &rows
        )
    )
}

pub(super) fn sources(upstream: &admin::status::UpstreamStatus, separator: &str) -> String {
    upstream
        .sources
        .iter()
        .copied()
        .map(Source::as_str)
        .collect::<Vec<_>>()
        .join(separator)
}

/// What is printed instead of endpoints if none is known.
pub(super) fn no_endpoint(status: &admin::Status) -> &'static str {
    if status.seeds.is_empty() {
        "No endpoint is known: give --seed, --load-balancer or --static-endpoint.\n"
    } else {
        "No endpoint is known yet: no control-plane node has answered.\n"
    }
}
