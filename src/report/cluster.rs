//! `prismesh status --cluster`: the whole cluster on one screen, at any size.

use std::time::Duration;

use clap::Args;
use tokio::time::Instant;

use crate::admin::Status;
use crate::admin::cluster::{Apiserver, ClusterFinding, ClusterView, MAX_NAMES, Nodes};
use crate::admin::events::ClusterEvent;
use crate::engine::event::HealthState;
use crate::protection::verdict::CONFIRMATION_TIME;
use crate::report::admin::StatusOptions;
use crate::report::output::{Failure, Span, Text, Tone, WIDTH, print_error, print_json};
use crate::report::table::{duration, load_and_spare, state, table};
use crate::support::duration::seconds;

/// Maximum height of the report: a 24-line terminal, minus one line for the shell prompt.
const MAX_LINES: usize = 23;
/// The report's fixed lines: the verdict, two blank lines and the "more entries" footer.
const FRAME_LINES: usize = 4;
/// The lines reserved for the table of apiservers, however many findings there are.
const MIN_TABLE_LINES: usize = 10;
/// The maximum length of a Linux host name.
const MAX_NAME: usize = 64;
/// Names longer than `MAX_NAME` are shortened to this length, so that a table row fits one line.
const CUT_NAME: usize = 40;
/// The column at which a finding's text begins, after its label.
const INDENT: usize = 9;
/// Events of this age are mentioned.
const RECENT_SECONDS: f64 = 600.0;

#[derive(Debug, Args)]
pub(crate) struct ClusterOptions {
    /// Show the whole cluster, on a control-plane node. Exits with 1 unless it is all right
    #[arg(long = "cluster", conflicts_with = "watch")]
    pub(crate) is_chosen: bool,

    /// With --cluster: wait until the cluster is all right
    #[arg(long, requires = "is_chosen")]
    wait: bool,

    /// With --cluster: the cluster is all right only if at least N nodes are live. If exactly N are,
    /// silent nodes count as deleted
    #[arg(long, requires = "is_chosen", value_name = "N")]
    nodes: Option<usize>,

    /// How long --wait waits, such as 90s or 10m
    #[arg(long, requires = "wait", value_name = "DURATION", default_value = "2m", value_parser = seconds)]
    timeout: u32,
}

impl ClusterOptions {
    pub(crate) fn execute(&self, options: &StatusOptions) -> Result<(), Failure> {
        let (began, mut last_reason) = (Instant::now(), String::new());
        let patience = if self.wait {
            Duration::from_secs(self.timeout.into())
        } else {
            CONFIRMATION_TIME
        };
        let view = loop {
            let answer = options.get::<ClusterView>("/cluster.json");
            let answer = answer.map(|view| view.expecting(self.nodes));
            let reason = match &answer {
                _ if began.elapsed() >= patience => None,
                Err(_) if !self.wait => None,
                Ok(view) if !self.wait && has_lasting_fault(view) => None,
                Ok(view) => view
                    .findings
                    .iter()
                    .find_map(|finding| finding.is_problem().then(|| finding.text.clone())),
                Err(Failure::Config(_)) => None,
                Err(_) if options.status().is_ok_and(|status| has_no_view(&status)) => None,
                // Keep waiting after other errors, because the agent may be restarting.
                Err(error) => Some(error.to_string()),
            };
            let Some(reason) = reason else { break answer? };
            if self.wait && reason != last_reason {
                print_error(&format!("waiting: {reason}"));
                last_reason = reason;
            }
            std::thread::sleep(Duration::from_secs(1));
        };
        let printed = if options.json {
            print_json(&view)
        } else {
            text(&view).print()
        };
        if view.all_right {
            printed
        } else {
            Err(Failure::Reported(1))
        }
    }
}

/// Whether an apiserver has already been unready for `CONFIRMATION_TIME`. If so, the command
/// reports at once, instead of waiting to see whether the fault is brief.
fn has_lasting_fault(view: &ClusterView) -> bool {
    let has_lasted = |apiserver: &Apiserver| apiserver.since_s >= CONFIRMATION_TIME.as_secs();
    view.apiservers
        .iter()
        .any(|apiserver| apiserver.state != HealthState::Ready && has_lasted(apiserver))
}

fn has_no_view(status: &Status) -> bool {
    !status.is_control_plane() || status.gossip.is_none()
}

fn text(view: &ClusterView) -> Text {
    let mut text = Text::default();
    let tone = if view.all_right {
        Tone::Good
    } else {
        Tone::Bad
    };
    text.line([
        tone.paint(&view.verdict),
        format!(": {}", view.summary).into(),
    ]);
    text.paragraph("");
    let mut findings: Vec<_> = view.findings.iter().map(finding).collect();
    findings.extend(recent_events(view).as_ref().map(finding));
    let count = findings.len();
    let other_lines = FRAME_LINES + findings.iter().map(Text::height).sum::<usize>();
    let capacity = MAX_LINES.saturating_sub(other_lines).max(MIN_TABLE_LINES);
    let mut apiservers: Vec<_> = view.apiservers.iter().collect();
    while apiserver_table(&apiservers).height() > capacity {
        apiservers.sort_by_key(|apiserver| apiserver.state == HealthState::Ready);
        apiservers.truncate(capacity.min(apiservers.len() - 1));
    }
    text.append(apiserver_table(&apiservers));
    let mut left_out = view.apiservers.len() - apiservers.len();
    if !findings.is_empty() {
        text.paragraph("");
    }
    for (place, lines) in findings.into_iter().enumerate() {
        if text.height() + lines.height() >= MAX_LINES {
            left_out += count - place;
            break;
        }
        text.append(lines);
    }
    if left_out > 0 {
        text.paragraph(&format!(
            "{left_out} more entries do not fit; --json has all."
        ));
    }
    text
}

/// A note about the last ten minutes. It quotes the last thing that nodes have done, if there is one.
fn recent_events(view: &ClusterView) -> Option<ClusterFinding> {
    let recent = Vec::from_iter(
        view.events
            .iter()
            .filter(|event| event.latest_ago_s <= RECENT_SECONDS),
    );
    let is_action = |event: &&&ClusterEvent| {
        !["ready", "not_ready", "silent", "returned"].contains(&event.kind.as_str())
    };
    let event = recent.iter().find(is_action).or(recent.first())?;
    let more = match recent.len() {
        1 => "",
        _ => ". `prismesh events --since 10m` has more",
    };
    let (age, text) = (duration(event.ago_s), event.marked_text());
    Some(ClusterFinding::note(format!("{age} ago, {text}{more}")))
}

fn apiserver_table(apiservers: &[&Apiserver]) -> Text {
    let row = |apiserver: &&Apiserver| -> [Span; 5] {
        [
            cut(&apiserver.name).into(),
            state(apiserver.state),
            duration(apiserver.since_s as f64).into(),
            format!("{:3}% ({})", apiserver.share, apiserver.connections).into(),
            load_and_spare(apiserver.cpu).into(),
        ]
    };
    let rows: Vec<_> = apiservers.iter().map(row).collect();
    table(
        [
            "APISERVER",
            "STATE",
            "FOR",
            "REPORTED SHARE",
            "LOAD/SPARE CORES",
        ],
        &rows,
    )
}

fn finding(finding: &ClusterFinding) -> Text {
    let label = if finding.is_problem() {
        Tone::Bad.paint("problem")
    } else {
        Tone::Warning.paint("note")
    };
    let mut text = Text::default();
    let words: Vec<_> = finding.text.split(' ').map(cut).collect();
    text.item(label, INDENT, &words.join(" "));
    if finding.nodes.count > 0 {
        text.item("", INDENT, &names(&finding.nodes));
    }
    text
}

/// Lists as many node names as fit on one line (at least one), and counts the rest.
fn names(nodes: &Nodes) -> String {
    let names: Vec<_> = nodes
        .names
        .iter()
        .take(MAX_NAMES)
        .map(|name| cut(name))
        .collect();
    let prefix = if nodes.reported { "reported by " } else { "" };
    let line = |shown: usize| match (names[..shown].join(", "), nodes.count.saturating_sub(shown)) {
        (names, 0) => format!("{prefix}{names}"),
        (names, more) => format!("{prefix}{names} and {more} more"),
    };
    let fits = |shown: &usize| *shown == 1 || INDENT + line(*shown).len() <= WIDTH;
    (1..=names.len()).rfind(fits).map(line).unwrap_or_default()
}

/// Shortens a name longer than `MAX_NAME` by replacing its middle with `..`.
fn cut(name: &str) -> String {
    let characters: Vec<char> = name.chars().collect();
    if characters.len() <= MAX_NAME {
        return name.to_owned();
    }
    let (start, end) = (
        &characters[..CUT_NAME / 2],
        &characters[characters.len() + 2 - CUT_NAME / 2..],
    );
    start.iter().chain(&['.', '.']).chain(end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::reporting::cluster_view::tests::{Cluster, troubled};
    use crate::engine::explain::Cores;

    #[test]
    fn the_verdict_comes_first_then_apiservers_then_findings() {
        let mut cluster = Cluster::new(3, 3);
        cluster.set_state(1, HealthState::Down);
        cluster.nodes[4].record.observations[1].state = HealthState::Ready;
        cluster.nodes[5].away = Some(Duration::from_secs(900));
        let mut view = cluster.view();
        view.apiservers[0].cpu = Some(Cores {
            used: 1.0,
            load: 1.25,
            spare: 0.5,
        });
        view.apiservers[1].cpu = None;
        assert_eq!(
            text(&view).to_string(),
            "\
Needs attention: 2 of 3 apiservers ready, 5 of 6 nodes live

APISERVER  STATE  FOR     REPORTED SHARE  LOAD/SPARE CORES
cp-1       ready  10 min   33% (10)       1.25/0.50
cp-2       down   10 min   33% (10)       -
cp-3       ready  10 min   33% (10)       0.00/0.00

problem  cp-2 is down: the reason
problem  1 of 5 nodes can use cp-2
         reported by worker-2
problem  No gossip from 1 node. If deleted, give --nodes N
         worker-3
"
        );
    }

    #[test]
    fn an_entry_is_recent_as_long_as_its_last_action_is() {
        for (latest_ago_s, is_recent) in [(590.0, true), (610.0, false)] {
            let mut view = Cluster::new(3, 3).view();
            view.events.push(ClusterEvent {
                time: String::new(),
                ago_s: 800.0,
                latest_ago_s,
                kind: "crashed".into(),
                apiserver: None,
                load_balancer: false,
                reason: None,
                text: "the crashes".into(),
                nodes: Nodes::default(),
                connections: 0,
                in_pods: 0,
            });
            assert_eq!(text(&view).to_string().contains("the crashes"), is_recent);
        }
    }

    #[test]
    fn long_host_names_stay_whole_because_they_may_differ_anywhere() {
        let long =
            |name: &str| format!("kubernetes-production-main-{name}.eu-central-1.example.com");
        let mut cluster = Cluster::new(5, 3);
        for node in &mut cluster.nodes {
            node.record.name = long(&node.record.name);
        }
        cluster.set_state(1, HealthState::Down);
        cluster.nodes[6].record.observations[1].state = HealthState::Ready;
        let text = text(&cluster.view()).to_string();
        for (name, times) in [("cp-1", 1), ("cp-2", 3), ("cp-5", 1), ("worker-2", 1)] {
            assert_eq!(text.matches(&long(name)).count(), times, "{name}: {text}");
        }
    }

    #[test]
    fn five_thousand_nodes_with_all_problems_fit_one_screen() {
        for (apiservers, suffix) in [(3, 0), (5, 30), (5, 48), (16, 0), (16, 240)] {
            let mut cluster = troubled(apiservers, 5_000);
            for node in &mut cluster.nodes {
                node.record.name += &"x".repeat(suffix);
            }
            let text = text(&cluster.view()).to_string();
            assert!(text.lines().count() < 24, "{text}");
            assert!(text.lines().all(|line| line.len() <= 80), "{text}");
            assert!(text.starts_with("Needs attention: ") && text.contains("reported by worker-"));
            assert!(text.ends_with("--json has all.\n"), "{text}");
        }
    }
}
