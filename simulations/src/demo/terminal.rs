//! The demo's output. It fits terminals of 80 columns, and narrower ones with more lines.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::time::Duration;

use lab::cluster::Cluster;
use lab::fault::{Fault, Target};
use lab::print;
use lab::status::Status;
use tokio::time::Instant;

use super::clients::{ClientGroup, Demo};
use super::script::Action;

const BOLD: &str = "1";
const DIM: &str = "2";
const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";

/// Text is not wider than this, even on a wider terminal.
const MAX_TEXT_COLUMNS: usize = 100;
/// Width of a line with the state of all endpoints and requests.
const LINE_COLUMNS: usize = 76;
const LINES_PER_HEADER: u32 = 15;
/// Indentation of text that belongs to a time.
const INDENT: usize = 7;
/// A request that takes longer is shown as waiting.
const WAITING_AFTER: Duration = Duration::from_millis(500);

/// Prints, in colour on a terminal. `NO_COLOR`, `TERM=dumb` and `COLUMNS` are respected.
pub(super) struct Terminal {
    began: Instant,
    colour: bool,
    columns: usize,
    lines: u32,
}

/// What the agents should do after an action.
#[derive(Clone, Copy)]
pub(super) enum Reaction {
    /// No node uses this endpoint for new connections.
    Unused(Target),
    /// Every node uses this endpoint again.
    InUse(Target),
}

impl Reaction {
    /// The reaction to an action; [`None`] if there is nothing to wait for.
    pub(super) fn to(action: Action) -> Option<Reaction> {
        match action {
            // The load balancer hangs before it is killed, so it is unused already.
            Action::Nothing | Action::Begin(Target::LoadBalancer, Fault::Killed) => None,
            Action::Begin(target, _) => Some(Reaction::Unused(target)),
            Action::End(target, _) => Some(Reaction::InUse(target)),
        }
    }

    /// A description, once all nodes have reacted.
    pub(super) fn describe_if_complete(
        self,
        statuses: &[Status],
        cluster: &Cluster,
    ) -> Option<String> {
        let nodes = cluster.nodes.len();
        match self {
            Reaction::Unused(target)
                if statuses.len() == nodes && nodes_using(statuses, cluster.addr(target)) == 0 =>
            {
                Some(format!(
                    "no node opens new connections to {target} any more"
                ))
            }
            Reaction::InUse(target) if nodes_using(statuses, cluster.addr(target)) == nodes => {
                Some(format!("all {nodes} nodes use {target} again"))
            }
            _ => None,
        }
    }
}

/// Number of nodes that consider an endpoint ready.
fn nodes_using(statuses: &[Status], endpoint: SocketAddr) -> usize {
    statuses
        .iter()
        .filter(|status| status.state(endpoint) == Some("ready"))
        .count()
}

impl Terminal {
    pub(super) fn new() -> Terminal {
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let colour =
            std::io::stdout().is_terminal() && !dumb && std::env::var_os("NO_COLOR").is_none();
        Terminal {
            began: Instant::now(),
            colour,
            columns: columns(),
            lines: 0,
        }
    }

    pub(super) fn columns(&self) -> usize {
        self.columns
    }

    pub(super) fn start_clock(&mut self) {
        self.began = Instant::now();
    }

    /// Prints text, wrapped.
    pub(super) fn print(&self, text: &str) {
        print(&wrap(text, self.text_columns()));
    }

    pub(super) fn error(&self, text: &str) {
        print(&self.paint(RED, &wrap(text, self.text_columns())));
    }

    /// Prints what happens at the beginning of a phase.
    pub(super) fn announce(&self, text: &str) {
        print("");
        self.print_with_clock(BOLD, text);
    }

    /// Prints how the agents have reacted, and after which time.
    pub(super) fn reaction(&self, after: Duration, text: &str) {
        self.print_with_clock(
            GREEN,
            &format!("After {:.1} s {text}.", after.as_secs_f64()),
        );
    }

    fn print_with_clock(&self, colour: &str, text: &str) {
        let text = wrap(text, self.text_columns().saturating_sub(INDENT))
            .replace('\n', &format!("\n{:INDENT$}", ""));
        print(&format!("{}  {}", self.clock(), self.paint(colour, &text)));
    }

    /// Prints the endpoints in use, and the requests of the last second.
    pub(super) fn second(&mut self, demo: &Demo, statuses: &[Status]) {
        let nodes = demo.cluster.nodes.len();
        let mut endpoints: Vec<(&str, SocketAddr)> = demo
            .cluster
            .apiservers
            .iter()
            .map(|apiserver| (apiserver.name.as_str(), apiserver.listen))
            .collect();
        endpoints.push(("LB", demo.cluster.addr(Target::LoadBalancer)));
        let in_use = endpoints
            .iter()
            .map(|(name, addr)| (*name, nodes_using(statuses, *addr)));
        if self.columns < LINE_COLUMNS {
            let in_use: Vec<String> = in_use
                .map(|(name, using)| format!("{name} {using}/{nodes}"))
                .collect();
            let [with, without] = [&demo.prismesh, &demo.load_balancer].map(|group| {
                let [ok, failed, waiting] = last_second(group);
                format!("{ok} ok, {failed} failed, {waiting} waiting")
            });
            self.print_with_clock(
                DIM,
                &format!(
                    "{}\nwith prismesh: {with}\nwithout: {without}",
                    in_use.join("  ")
                ),
            );
            return;
        }
        if self.lines.is_multiple_of(LINES_PER_HEADER) {
            let title = format!("nodes using it, of {nodes}");
            let names: Vec<String> = endpoints
                .iter()
                .map(|(name, _)| format!("{name:>5}"))
                .collect();
            let requests = "    ok failed waiting";
            print(&self.paint(
                DIM,
                &format!(
                    "{:INDENT$}{title:<23}  {:<21}  {}",
                    "", "   with prismesh", "   without prismesh"
                ),
            ));
            print(&self.paint(
                DIM,
                &format!("{:INDENT$}{}  {requests}  {requests}", "", names.join(" ")),
            ));
        }
        self.lines += 1;
        let in_use: Vec<String> = in_use
            .map(|(_, using)| self.paint(usage_colour(using, nodes), &format!("{using:>5}")))
            .collect();
        let [with, without] = [&demo.prismesh, &demo.load_balancer].map(|group| {
            let [ok, failed, waiting] = last_second(group);
            let failed = self.paint(if failed == 0 { DIM } else { RED }, &format!("{failed:>6}"));
            let waiting = self.paint(
                if waiting == 0 { DIM } else { YELLOW },
                &format!("{waiting:>7}"),
            );
            format!("{ok:>6} {failed} {waiting}")
        });
        print(&format!(
            "{}  {}  {with}  {without}",
            self.clock(),
            in_use.join(" ")
        ));
    }

    fn text_columns(&self) -> usize {
        self.columns.min(MAX_TEXT_COLUMNS)
    }

    /// The time since [`Terminal::start_clock`], in five columns.
    fn clock(&self) -> String {
        let seconds = self.began.elapsed().as_secs();
        self.paint(DIM, &format!("{:>2}:{:02}", seconds / 60, seconds % 60))
    }

    fn paint(&self, code: &str, text: &str) -> String {
        if self.colour {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
}

fn usage_colour(using: usize, nodes: usize) -> &'static str {
    match using {
        0 => RED,
        some if some < nodes => YELLOW,
        _ => GREEN,
    }
}

/// Successful, failed and waiting requests.
fn last_second(group: &ClientGroup) -> [usize; 3] {
    let now = Instant::now();
    let (ok, failed) = group.log.ended_between(now - Duration::from_secs(1), now);
    [ok, failed, group.log.pending_longer_than(WAITING_AFTER)]
}

/// The value of `COLUMNS`, or else the width of the terminal, or else 80.
fn columns() -> usize {
    let set = std::env::var("COLUMNS")
        .ok()
        .and_then(|columns| columns.parse().ok());
    let reported = || {
        rustix::termios::tcgetwinsize(std::io::stdout())
            .ok()
            .map(|size| usize::from(size.ws_col))
    };
    set.or_else(reported)
        .filter(|columns| *columns > 0)
        .unwrap_or(80)
}

/// Breaks lines at spaces, so that only single words can be longer than `columns`. Continuation
/// lines keep the indentation.
fn wrap(text: &str, columns: usize) -> String {
    let mut wrapped = Vec::new();
    for line in text.split('\n') {
        let indent = " ".repeat(line.len() - line.trim_start().len());
        let mut current = indent.clone();
        for word in line.split_whitespace() {
            if current.len() > indent.len()
                && current.chars().count() + 1 + word.chars().count() > columns
            {
                wrapped.push(std::mem::replace(&mut current, indent.clone()));
            }
            if current.len() > indent.len() {
                current.push(' ');
            }
            current.push_str(word);
        }
        wrapped.push(current);
    }
    wrapped.join("\n")
}

#[cfg(test)]
mod tests {
    use super::wrap;

    #[test]
    fn text_is_wrapped_at_spaces_and_keeps_its_indentation() {
        assert_eq!(wrap("one two three", 7), "one two\nthree");
        assert_eq!(wrap("  one two three", 9), "  one two\n  three");
        assert_eq!(wrap("a\n\nb", 1), "a\n\nb");
        assert_eq!(wrap("unbreakable", 4), "unbreakable");
    }
}
