//! Unprivileged commands, which query the agent's admin port and print the response. All
//! commands share `output`.

pub(crate) mod admin;
pub(crate) mod cluster;
pub(crate) mod events;
pub(crate) mod output;
pub(crate) mod peers;
pub(crate) mod status;
pub(crate) mod table;
pub(crate) mod user;
