//! `prismesh status`: this node and its endpoints, best first.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;

use crate::admin;
use crate::engine::event::HealthState;
use crate::engine::{Explanation, Source};
use crate::protection::verdict::{CONFIRMATION_TIME, EXCLUSION, Level};
use crate::report::admin::StatusOptions;
use crate::report::output::{Failure, Span, Text, Tone, print, print_json, print_raw};
use crate::report::table::{load_and_spare, milliseconds, optional, state, table};
use crate::support::text::{list, takes_escapes};

#[derive(Debug, Args)]
pub(crate) struct StatusCommand {
    #[command(flatten)]
    options: StatusOptions,

    /// Show it again every second, until Ctrl-C. With --json, one line each time
    #[arg(short, long)]
    watch: bool,

    #[command(flatten)]
    cluster: crate::report::cluster::ClusterOptions,
}

impl StatusCommand {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        if self.cluster.is_chosen {
            return self.cluster.execute(&self.options);
        }
        if self.watch {
            return self.watch();
        }
        let mut answer = self.options.status()?;
        for _ in 0..CONFIRMATION_TIME.as_secs() {
            if !answer.verdict.needs_confirmation() {
                break;
            }
            std::thread::sleep(Duration::from_secs(1));
            answer = self.options.status()?;
        }
        let printed = if self.options.json {
            print_json(&answer)
        } else {
            text(&answer).print()
        };
        match answer.verdict.level {
            Level::Protected | Level::Degraded => printed,
            Level::Unprotected => Err(Failure::Reported(1)),
        }
    }

    /// Prints the status every second. Keeps going if the agent is unreachable, as in a restart.
    fn watch(&self) -> Result<(), Failure> {
        const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
        let separator = if takes_escapes(&std::io::stdout()) {
            CLEAR_SCREEN
        } else {
            "\n"
        };
        loop {
            let answer = self.options.status();
            if !self.options.json && !matches!(answer, Err(Failure::Config(_))) {
                print_raw(separator)?;
            }
            match answer {
                Err(error @ Failure::Config(_)) => Err(error),
                Ok(answer) if self.options.json => {
                    print(&format!("{}\n", serde_json::json!(answer)))
                }
                Err(error) if self.options.json => print(&format!(
                    "{}\n",
                    serde_json::json!({"error": error.to_string()})
                )),
                Ok(answer) => text(&answer).print(),
                Err(error) => Text::from(error.to_string()).print(),
            }?;
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

fn text(status: &admin::Status) -> Text {
    let mut text = Text::default();
    let mut field = |name: Span, value: String| text.item(name, 9, &value);
    let (node, role, version) = (&status.node, status.role.as_str(), &status.version);
    field(
        "node".into(),
        format!("{node} ({role}), prismesh {version}"),
    );
    let (cluster, size) = (&status.cluster, status.cluster_size);
    let plural = if size == 1 { "" } else { "s" };
    field("cluster".into(), format!("{cluster}, {size} node{plural}"));
    field("listen".into(), list(&status.listen));
    field("admin".into(), status.admin.to_string());
    field(
        "gossip".into(),
        status
            .gossip
            .map_or("off".into(), |gossip| gossip.to_string()),
    );
    // List only healthy redirects here. The verdict already reports the others.
    for redirect in status
        .redirects
        .iter()
        .filter(|redirect| redirect.state.is_as_intended())
    {
        field("redirect".into(), redirect.to_string());
    }
    if let Some(pods) = &status.pods {
        field("pods".into(), pods.to_string());
    }
    if let Some(cpu) = cpu_of_apiservers(status) {
        field("cpu".into(), cpu);
    }
    let tone = match status.verdict.level {
        Level::Protected => Tone::Good,
        Level::Degraded => Tone::Warning,
        Level::Unprotected => Tone::Bad,
    };
    field(tone.paint("verdict"), status.verdict.headline());
    for (label, line) in status.verdict.details() {
        field(Tone::Warning.paint(label), line);
    }
    text.paragraph("");
    let row = |upstream: &Explanation| -> [Span; 7] {
        let (mark, endpoint) = (
            if upstream.preferred { '*' } else { ' ' },
            upstream.endpoint,
        );
        let is_fine = upstream.state == HealthState::Ready && upstream.eligible;
        let reason = (!is_fine).then_some(&upstream.reason);
        [
            format!("{mark} {endpoint}").into(),
            node_of(status, endpoint.addr())
                .map_or_else(|| format!("({})", sources(upstream)).into(), Span::from),
            state(upstream.state),
            milliseconds(upstream.rtt_ms).into(),
            milliseconds(upstream.rtt_via_peer_ms).into(),
            upstream.connections.into(),
            optional(reason).into(),
        ]
    };
    let rows: Vec<_> = status.upstreams.iter().map(row).collect();
    let heading = [
        "  ENDPOINT",
        "NODE",
        "STATE",
        "RTT",
        "RTT VIA PEER",
        "CONNS",
        "REASON",
    ];
    text.append(match rows[..] {
        [] => no_endpoint(status).into(),
        _ => table(heading, &rows),
    });
    text
}

/// [`None`] if this node has the figures of no apiserver.
fn cpu_of_apiservers(status: &admin::Status) -> Option<String> {
    let measured = status
        .upstreams
        .iter()
        .filter(|upstream| upstream.cpu.is_some());
    let describe = |upstream: &Explanation| {
        let addr = upstream.endpoint.addr();
        let name = node_of(status, addr).map_or(addr.to_string(), String::clone);
        format!("{name} {}", load_and_spare(upstream.cpu))
    };
    let all = BTreeSet::from_iter(measured.map(describe));
    (!all.is_empty()).then(|| format!("load/spare cores: {}", list(all)))
}

fn sources(upstream: &Explanation) -> String {
    list(upstream.sources.iter().map(|source| source.as_str()))
}

/// The name of the control-plane node whose apiserver has this address.
pub(crate) fn node_of(status: &admin::Status, addr: SocketAddr) -> Option<&String> {
    let is_own = |upstream: &Explanation| {
        upstream.endpoint.addr() == addr && upstream.sources.contains(&Source::Local)
    };
    if status.upstreams.iter().any(is_own) {
        return Some(&status.node);
    }
    // Prefer a live peer, because a dead node's address may have been reassigned.
    let owners = status.peers.iter().filter(|peer| {
        peer.endpoints
            .iter()
            .any(|endpoint| endpoint.addr() == addr)
    });
    owners.max_by_key(|peer| peer.alive).map(|peer| &peer.name)
}

/// Formats an endpoint as `address (node)`, or as just the address if its node is unknown.
pub(crate) fn named(status: Option<&admin::Status>, addr: SocketAddr) -> String {
    let node = status.and_then(|status| node_of(status, addr));
    node.map_or(addr.to_string(), |node| format!("{addr} ({node})"))
}

/// What is printed instead of endpoints if none is known.
fn no_endpoint(status: &admin::Status) -> &'static str {
    if status.verdict.reason.starts_with(EXCLUSION) {
        "No endpoint is known.\n"
    } else if status.seeds.is_empty() {
        "No endpoint is known: give --seed, --load-balancer or --static-endpoint.\n"
    } else {
        "No endpoint is known, and no control-plane node answers.\n"
    }
}
