//! `replay`: checks that the engine still makes the decisions of an event log.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use prismesh::internal::agent::policy_engine::EventLogEntry;
use prismesh::internal::engine::{Effect, Engine, Event, Moment};
use serde::Serialize;

use crate::sim::model::state::Ms;
use crate::span;

#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Event logs of `prismesh run --record FILE` or `simulations run --record DIR`.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Write only the events of one log to this file, for a test of the engine.
    #[arg(long, value_name = "FILE")]
    events: Option<PathBuf>,
    /// Write events until this time, such as 12.5s.
    #[arg(long, value_name = "TIME", requires = "events", value_parser = span::parse)]
    until: Option<Ms>,
}

#[derive(Debug)]
enum Replayed {
    Same {
        steps: usize,
        /// The last line is incomplete.
        cut: bool,
    },
    Different(Box<Different>),
}

#[derive(Debug)]
struct Different {
    line: usize,
    step: usize,
    at: Moment,
    event: Event,
    then: Vec<Effect>,
    now: Vec<Effect>,
}

impl ReplayArgs {
    pub(crate) fn execute(&self) -> anyhow::Result<bool> {
        if let Some(events) = &self.events {
            let [log] = self.files.as_slice() else {
                anyhow::bail!("--events takes one log at a time")
            };
            return self.extract(log, events);
        }
        let mut same = true;
        for path in &self.files {
            match replay(path)? {
                Replayed::Same { steps, cut } => {
                    say!("{}: {steps} steps agree", path.display());
                    if cut {
                        say!(
                            "  the last line is incomplete and was ignored; the agent was probably killed"
                        );
                    }
                }
                Replayed::Different(different) => {
                    different.print(path)?;
                    same = false;
                }
            }
        }
        Ok(same)
    }

    /// Writes the settings and one line per event with its time, until the agent restarted.
    fn extract(&self, log: &Path, events: &Path) -> anyhow::Result<bool> {
        let text = std::fs::read_to_string(log)
            .with_context(|| format!("cannot read {}", log.display()))?;
        let until = self.until.map_or(Duration::MAX, Duration::from_millis);
        let (mut lines, mut begun) = (String::new(), false);
        for (place, line) in text.lines().enumerate() {
            let entry = serde_json::from_str(line);
            let written = match entry
                .map_err(|error| no_entry(&format!("{}:{}", log.display(), place + 1), &error))?
            {
                EventLogEntry::Settings(settings) if !begun => serde_json::to_string(&settings)?,
                EventLogEntry::Step { at, event, .. } if at.since(Moment::START) <= until => {
                    serde_json::to_string(&(at, event))?
                }
                _ => break,
            };
            lines.extend([written.as_str(), "\n"]);
            begun = true;
        }
        std::fs::write(events, &lines)
            .with_context(|| format!("cannot write {}", events.display()))?;
        say!(
            "{}: {} events, {} bytes",
            events.display(),
            lines.lines().count().saturating_sub(1),
            lines.len()
        );
        Ok(true)
    }
}

fn no_entry(place: &str, error: &serde_json::Error) -> anyhow::Error {
    let error = error.to_string();
    let what = error.split(" at line ").next().unwrap_or_default();
    anyhow::anyhow!("{place}: not an entry of an event log, as `--record` writes them: {what}")
}

/// Feeds every event to an engine. Each entry with settings starts a new engine, as after a restart
/// of the agent.
fn replay(path: &Path) -> anyhow::Result<Replayed> {
    anyhow::ensure!(
        !path.is_dir(),
        "{} is a directory; name its files, one per node",
        path.display()
    );
    let mut file = BufReader::new(
        File::open(path).with_context(|| format!("cannot read {}", path.display()))?,
    );
    let mut engine: Option<Engine> = None;
    let (mut steps, mut number, mut line) = (0, 0, Vec::new());
    let cut = loop {
        number += 1;
        line.clear();
        let place = || format!("{}:{number}", path.display());
        if file.read_until(b'\n', &mut line).with_context(place)? == 0 {
            break false;
        }
        let entry = match serde_json::from_slice(&line) {
            Ok(entry) => entry,
            // Only the last line can be incomplete.
            Err(error) if error.is_eof() && line.last() != Some(&b'\n') && engine.is_some() => {
                break true;
            }
            Err(error) => return Err(no_entry(&place(), &error)),
        };
        match (entry, &mut engine) {
            (EventLogEntry::Settings(settings), engine) => *engine = Some(Engine::new(settings)),
            (EventLogEntry::Step { .. }, None) => {
                anyhow::bail!("{}: a step before the settings of its engine", place())
            }
            (
                EventLogEntry::Step {
                    at,
                    event,
                    effects: then,
                },
                Some(engine),
            ) => {
                steps += 1;
                let now = engine.handle(at, event.clone());
                if now != then {
                    return Ok(Replayed::Different(Box::new(Different {
                        line: number,
                        step: steps,
                        at,
                        event,
                        then,
                        now,
                    })));
                }
            }
        }
    };
    anyhow::ensure!(engine.is_some(), "{} is empty", path.display());
    Ok(Replayed::Same { steps, cut })
}

impl Different {
    fn print(&self, path: &Path) -> anyhow::Result<()> {
        say!(
            "{}:{}: step {} differs",
            path.display(),
            self.line,
            self.step
        );
        say!("event at {}", serde_json::to_string(&self.at)?);
        say!("{}", pretty(&self.event)?);
        let same = self
            .then
            .iter()
            .zip(&self.now)
            .take_while(|(then, now)| then == now)
            .count();
        if same > 0 {
            say!("the first {same} effects agree");
        }
        for (label, effects) in [("recorded effects", &self.then), ("effects now", &self.now)] {
            say!("{label}");
            match effects.get(same..) {
                None | Some([]) => say!("  none"),
                Some(effects) => say!("{}", pretty(effects)?),
            }
        }
        Ok(())
    }
}

fn pretty<T: Serialize + ?Sized>(value: &T) -> anyhow::Result<String> {
    let text = serde_json::to_string_pretty(value)?;
    Ok(text
        .lines()
        .map(|line| format!("  {line}"))
        .collect::<Vec<_>>()
        .join("\n"))
}
