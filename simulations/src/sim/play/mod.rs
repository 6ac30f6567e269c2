//! Runs a plan.

pub(crate) mod cluster;
pub(crate) mod error_capture;
mod hostile;
mod hostile_worker;
mod machine_faults;
pub(crate) mod node;
mod options;
pub(crate) mod run;
mod single_thread;
mod status_query;
mod stolen_keyring;
mod timeline;
