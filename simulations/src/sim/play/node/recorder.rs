//! Event logs of simulated agents, one file per node, in the format of `prismesh run --record`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prismesh::internal::agent::policy_engine::EventLogEntry;
use prismesh::internal::engine::{Effect, EngineSettings, Event, Moment};

use crate::sim::model::state::MachineId;

#[derive(Clone)]
pub(crate) struct Recorder {
    dir: PathBuf,
    names: Arc<[String]>,
    files: Arc<Mutex<BTreeMap<MachineId, Recording>>>,
}

/// One node's log. After a restart of the agent, the log continues with a new identity entry.
#[derive(Clone)]
pub(crate) struct Recording(Arc<Mutex<LogFile>>);

struct LogFile {
    file: BufWriter<File>,
    /// Number of the agent's processes so far.
    processes: u64,
}

/// Writes one step of an engine.
pub(crate) type StepWriter = Arc<dyn Fn(Moment, &Event, &[Effect]) + Send + Sync>;

impl Recorder {
    pub(crate) fn new(dir: PathBuf, names: Vec<String>) -> Recorder {
        Recorder {
            dir,
            names: names.into(),
            files: Arc::default(),
        }
    }

    pub(crate) fn of(&self, machine: MachineId) -> Recording {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let open = || {
            let path = self.dir.join(format!("{}.jsonl", self.names[machine]));
            let file = File::create(&path)
                .unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
            Recording(Arc::new(Mutex::new(LogFile {
                file: BufWriter::new(file),
                processes: 0,
            })))
        };
        files.entry(machine).or_insert_with(open).clone()
    }
}

impl Recording {
    /// A process of the agent begins. Earlier processes write nothing from now on.
    pub(crate) fn begin(&self, settings: &EngineSettings) -> StepWriter {
        let mut lines = self.lines();
        lines.processes += 1;
        let process = lines.processes;
        lines.write(&EventLogEntry::Settings(settings.clone()));
        drop(lines);
        let recording = self.clone();
        Arc::new(move |at, event, effects| {
            let mut lines = recording.lines();
            if lines.processes == process {
                lines.write(&EventLogEntry::Step {
                    at,
                    event: event.clone(),
                    effects: effects.to_vec(),
                });
            }
        })
    }

    fn lines(&self) -> MutexGuard<'_, LogFile> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LogFile {
    fn write(&mut self, entry: &EventLogEntry) {
        let line = serde_json::to_writer(&mut self.file, entry).map_err(std::io::Error::from);
        let written = line.and_then(|()| self.file.write_all(b"\n"));
        assert!(written.is_ok(), "cannot write the event log");
    }
}
