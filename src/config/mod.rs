//! The configuration of an agent.
//!
//! Values come as text from the [`Sources`]: flags, environment, file, what the root service has
//! found, and defaults. Each source is one [`Settings`]. The sources are merged setting by setting
//! and then parsed once into a [`Config`]. Its types are valid by
//! construction, so no other module checks the values again. An error is reported before any port
//! is bound, as one line with the place, the problem and how to fix it.
//!
//! A running agent loads the same sources again; [`Config::reload`] says which changes the agent
//! can apply.

pub(crate) mod access;
mod bundle;
mod error;
mod files;
mod load;
mod parse;
pub(crate) mod redirect;
mod reload;
mod settings;
mod snapshot;
mod sources;
mod types;
mod validate;
mod yaml;

pub(crate) use bundle::{Bundle, to_pem};
pub use error::ConfigError;
pub(crate) use files::{DEFAULT_CA, MAX_FILE_BYTES, MissingFile, is_roots_file, read_ca};
pub use load::Loaded;
pub(crate) use load::Start;
pub(crate) use reload::Reload;
pub use settings::{Setting, Settings};
pub use snapshot::Snapshot;
pub use sources::Sources;
pub(crate) use sources::{AGENT_FILE, ConfigOptions, OPERATOR_FILE};
pub use types::{Config, Listen, LogFormat};
pub(crate) use types::{ConfiguredEndpoint, Host, HostPort};

#[cfg(test)]
mod tests;
