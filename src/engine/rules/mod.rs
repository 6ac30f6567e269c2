//! The rules about all endpoints together, one subject in each file. Each file extends
//! [`Engine`](super::Engine).
//!
//! An event changes what the engine knows. [`Engine::reconcile`](super::Engine::reconcile) then
//! compares that with what the driver was told, and returns the difference as effects.

mod capacity;
mod evidence;
mod inheritance;
mod membership;
mod moves;
mod own_listeners;
mod pods;
mod publishing;
mod reconcile;
mod resets;
mod service;
mod state;
mod termination;
mod trust;
mod turns;

pub(super) use state::{LeftOut, Moves, OwnListeners, Published, Turn};
