//! All code that has credentials or capabilities. Only `cli` imports this module.

pub(crate) mod bundle;
pub(crate) mod clients;
pub(crate) mod config_check;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod enable;
pub(crate) mod forget;
pub(crate) mod key;
pub(crate) mod kubeconfig;
pub(crate) mod redirect;
pub(crate) mod resolve;
pub(crate) mod signing;
mod user;
