//! The modelled world.

pub(crate) mod history;
pub(crate) mod log;
pub(crate) mod mutator;
pub(crate) mod programs;
pub(crate) mod state;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod wire;
pub(crate) mod world;
