//! The policy engine as its driver sees it, and decorators that stand between the engine and the
//! driver.
//!
//! Everything that an agent decides passes through [`PolicyEngine::handle`] as data. A decorator
//! can record that data ([`RecordingEngine`]), observe it, or inject faults in a simulation.
//! Neither the engine nor the driver notices.

use serde::{Deserialize, Serialize};

use crate::engine::{Effect, Engine, EngineSettings, Event, Moment};

/// An [`Engine`], or a decorator around one.
pub trait PolicyEngine: Send {
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect>;

    /// A decorator with timers of its own may ask to be woken earlier than the engine.
    fn next_deadline(&self) -> Option<Moment> {
        self.inner().next_deadline()
    }

    /// The engine inside all decorators, for questions that change nothing.
    fn inner(&self) -> &Engine;
}

impl PolicyEngine for Engine {
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        Engine::handle(self, now, event)
    }

    fn inner(&self) -> &Engine {
        self
    }
}

/// One line of an event log. The first entry is the engine's settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventLogEntry {
    /// An engine started with these settings.
    Settings(EngineSettings),
    Step {
        at: Moment,
        event: Event,
        effects: Vec<Effect>,
    },
}

/// An engine that records all events and effects. Another engine with the same settings returns the
/// same effects for the same events.
pub struct RecordingEngine<W> {
    engine: Engine,
    write: W,
}

impl<W: FnMut(&EventLogEntry) + Send> RecordingEngine<W> {
    /// Calls `write` with each entry, first with the engine's settings.
    pub fn new(engine: Engine, mut write: W) -> RecordingEngine<W> {
        write(&EventLogEntry::Settings(engine.settings().clone()));
        RecordingEngine { engine, write }
    }
}

impl<W: FnMut(&EventLogEntry) + Send> PolicyEngine for RecordingEngine<W> {
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        let effects = self.engine.handle(now, event.clone());
        (self.write)(&EventLogEntry::Step {
            at: now,
            event,
            effects: effects.clone(),
        });
        effects
    }

    fn inner(&self) -> &Engine {
        &self.engine
    }
}
