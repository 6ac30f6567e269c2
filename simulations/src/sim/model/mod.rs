//! The modelled world.

pub(crate) mod addresses;
pub(crate) mod draw;
pub(crate) mod history;
pub(crate) mod log;
pub(crate) mod programs;
pub(crate) mod state;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod trace;
pub(crate) mod wire;
pub(crate) mod world;
