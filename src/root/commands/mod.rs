//! The commands that need root's files, keys or capabilities. Nothing else in `root` imports them.

use std::time::Duration;

pub(crate) mod bundle;
pub(crate) mod config_check;
pub(crate) mod doctor;
pub(crate) mod drill;
pub(crate) mod enrolment;
mod interruption;
pub(crate) mod key;
pub(crate) mod pause;

/// How often a command polls while it waits for a result.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
