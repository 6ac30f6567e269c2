//! What any user may run: commands that ask an agent's admin port, and print the answer.

pub(crate) mod admin;
pub(crate) mod cluster;
pub(crate) mod output;
pub(crate) mod peers;
pub(crate) mod status;
pub(crate) mod table;
pub(crate) mod user;
