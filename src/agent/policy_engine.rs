//! The policy engine as its driver sees it, and what can stand between the two.
//!
//! Everything that an agent decides passes through [`PolicyEngine::handle`] as data. A decorator can record it
//! ([`RecordingEngine`]), watch it, or inject faults in a simulation. Neither the engine nor the driver notices.

use serde::{Deserialize, Serialize};

use crate::engine::{Effect, Endpoint, Engine, EngineSettings, Event, Explanation, Moment, Source};

/// An [`Engine`], or a decorator around one.
pub trait PolicyEngine: Send {
    /// See [`Engine::handle`].
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect>;

    /// See [`Engine::next_deadline`].
    fn next_deadline(&self) -> Option<Moment>;

    /// See [`Engine::explain`].
    fn explain(&self, now: Moment) -> Vec<Explanation>;

    /// See [`Engine::cluster_size`].
    fn cluster_size(&self) -> u32;

    /// See [`Engine::ignored_listeners`].
    fn ignored_listeners(&self) -> Vec<(Endpoint, Source)>;
}

impl PolicyEngine for Engine {
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        Engine::handle(self, now, event)
    }

    fn next_deadline(&self) -> Option<Moment> {
        Engine::next_deadline(self)
    }

    fn explain(&self, now: Moment) -> Vec<Explanation> {
        Engine::explain(self, now)
    }

    fn cluster_size(&self) -> u32 {
        Engine::cluster_size(self)
    }

    fn ignored_listeners(&self) -> Vec<(Endpoint, Source)> {
        Engine::ignored_listeners(self)
    }
}

/// One line of an event log. The first entry is the engine's settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventLogEntry {
    /// An engine started with these settings.
    Settings(EngineSettings),
    /// The engine handled an event.
    Step {
        /// The time of the event.
        at: Moment,
        /// The event.
        event: Event,
        /// The effects that the engine returned.
        effects: Vec<Effect>,
    },
}

/// An engine that records all events and effects. Another engine with the same settings returns the same effects for the same
/// events.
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
        (self.write)(&EventLogEntry::Step { at: now, event, effects: effects.clone() });
        effects
    }

    fn next_deadline(&self) -> Option<Moment> {
        self.engine.next_deadline()
    }

    fn explain(&self, now: Moment) -> Vec<Explanation> {
        self.engine.explain(now)
    }

    fn cluster_size(&self) -> u32 {
        self.engine.cluster_size()
    }

    fn ignored_listeners(&self) -> Vec<(Endpoint, Source)> {
        self.engine.ignored_listeners()
    }
}
