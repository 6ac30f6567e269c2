//! The demo's output: a description of each event, and on a terminal also a line for each second.

use std::io::IsTerminal;
use std::time::Duration;

use anyhow::Result;
use lab::print;
use tokio::time::Instant;

use super::clients::{ClientGroup, Demo};

const BOLD: &str = "1";
const DIM: &str = "2";
const RED: &str = "31";
const GREEN: &str = "32";
const YELLOW: &str = "33";

/// Text is not wider than this, even on a wider terminal.
const MAX_TEXT_COLUMNS: usize = 100;
/// Width of a line of the live picture, which a narrower terminal does not get.
const LINE_COLUMNS: usize = 76;
const LINES_PER_HEADER: u32 = 15;
/// Indentation that aligns text with the text after a timestamp.
const INDENT: usize = 7;
/// A request that takes longer is shown as waiting.
const WAITING_AFTER: Duration = Duration::from_millis(500);

/// Prints, in colour on a terminal. `NO_COLOR`, `TERM=dumb` and `COLUMNS` are respected.
pub(super) struct Terminal {
    began: Instant,
    colour: bool,
    columns: usize,
    lines: u32,
    /// [`Demo::connections`] at the time of the last line.
    connections: Vec<f64>,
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
            connections: Vec::new(),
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

    /// Prints the lines of a table, indented like the text of a phase.
    pub(super) fn table(&self, lines: &[String]) {
        print("");
        for line in lines {
            print(&format!("{:INDENT$}{line}", ""));
        }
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

    /// On a terminal, prints where the agents have connected since the last call, and the requests
    /// of the last second. The first call only stores the counters, and prints nothing.
    pub(super) async fn second(&mut self, demo: &Demo) -> Result<()> {
        if !std::io::stdout().is_terminal() || self.columns < LINE_COLUMNS {
            return Ok(());
        }
        let now = demo.connections(&demo.cluster.nodes).await?;
        let before = std::mem::replace(&mut self.connections, now);
        if before.is_empty() {
            return Ok(());
        }
        if self.lines.is_multiple_of(LINES_PER_HEADER) {
            let title = "agents' new connections";
            let names: Vec<String> = demo
                .endpoints()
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
        let opened: Vec<String> = std::iter::zip(&self.connections, before)
            .map(|(now, before)| (now - before).max(0.0))
            .map(|count| {
                self.paint(
                    if count > 0.0 { GREEN } else { DIM },
                    &format!("{count:>5}"),
                )
            })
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
            opened.join(" ")
        ));
        Ok(())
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
