//! The configuration of an agent.
//!
//! [`Settings`] are the text that a person or the root service has written. [`Sources::read`] puts
//! the flags on top of the file, and adds the content of the CA, keyring and token files. The result
//! is parsed once into a [`Config`], which is valid by its types, so no other module reads those files
//! or checks a value again. An error is one line with the place, the problem and the remedy.
//!
//! The root service loads the configuration in the same way, and writes it for the agent as one
//! file with the CA, keyring and token inlined. The agent therefore never sees a partial update.

pub(crate) mod access;
pub(crate) mod ca;
mod error;
mod files;
pub(crate) mod keyring;
mod parse;
pub(crate) mod redirect;
mod settings;
mod sources;
mod types;
mod validate;
mod yaml;

pub(crate) use ca::to_pem;
pub use error::ConfigError;
pub(crate) use files::DEFAULT_CA;
pub use files::MAX_FILE_BYTES;
pub(crate) use parse::log_filter;
pub use settings::Settings;
pub use sources::Sources;
pub(crate) use sources::{ConfigOptions, OPERATOR_FILE};
pub use types::Config;
pub(crate) use types::{ConfiguredEndpoint, Host, HostPort, Listen, LogFormat};
pub(crate) use yaml::AGENT_FILE;

#[cfg(test)]
mod tests;
