//! A trait for the policy engine, so that tests and simulations can wrap it in decorators.
//!
//! Everything that an agent decides passes through [`PolicyEngine::handle`] as data. A decorator
//! can observe that data, or inject faults in a simulation.
//! Neither the engine nor the driver notices.

use crate::engine::{Effect, Engine, Event, Moment};

/// An [`Engine`], or a decorator around one.
pub trait PolicyEngine: Send {
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect>;

    /// When the engine next needs to be woken. A decorator with timers of its own may return an
    /// earlier time.
    fn next_deadline(&self) -> Moment {
        self.inner().next_deadline()
    }

    /// The underlying engine, for read-only queries.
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
