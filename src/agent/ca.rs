//! The state of the cluster's CA, and its last good copy on disk.
//!
//! Without a CA an agent trusts every server that speaks TLS. So the agent must not mistake an
//! unreadable CA file for a CA that was never configured, not even after a restart. The copy in the
//! state directory tells the two apart, and verifies endpoints until the file can be read again. To
//! run without a CA again, delete the copy.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use tracing::{error, info, warn};

use super::state_files;
use crate::config::Config;
use crate::probe::Trust;
use crate::world::Store;

/// How often a missing CA file is looked for.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the cluster's CA.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaStatus {
    /// Certificates are verified.
    pub in_force: bool,
    /// Why the file of a CA that is configured, or was in force, cannot be read.
    pub problem: Option<String>,
}

impl CaStatus {
    /// The state of the CA that probes use.
    pub fn of(trust: &Trust) -> CaStatus {
        CaStatus {
            in_force: trust.has_ca(),
            problem: trust.problem().map(str::to_owned),
        }
    }

    /// A sentence for the operator, if there is a problem.
    pub(super) fn note(&self) -> Option<String> {
        match (&self.problem, self.in_force) {
            (Some(problem), true) => Some(format!(
                "{problem}; the CA that was read before stays in force"
            )),
            (Some(problem), false) => Some(format!(
                "{problem}; nothing can be verified: only configured endpoints receive connections, and probes send no token"
            )),
            (None, true) => None,
            (None, false) => Some("no CA is configured: apiservers cannot be verified".to_owned()),
        }
    }

    /// Logs a change from `before`.
    pub(super) fn log_change(&self, before: &CaStatus) {
        match &self.problem {
            Some(_) if self.problem != before.problem => {
                let note = self.note().unwrap_or_default();
                error!(
                    retry_s = RETRY_INTERVAL.as_secs(),
                    "{note}; prismesh tries again until the file can be read"
                );
            }
            None if before.problem.is_some() && self.in_force => {
                info!("the CA was read and is in force");
            }
            _ => {}
        }
    }
}

/// The CA of an earlier run; [`None`] if there was none. If that is unknown, the safe answer is an
/// empty copy, which verifies nothing.
pub(super) async fn previous(config: &Config) -> Option<Vec<u8>> {
    let path = copy_path(config);
    match state_files::read(&path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Ok(pem) => Some(pem),
        Err(error) => {
            warn!(path = %path.display(), %error, "cannot read whether a CA was in force before; prismesh assumes that one was");
            Some(Vec::new())
        }
    }
}

/// Writes the copy if a CA is in force.
pub(super) async fn remember(store: &dyn Store, config: &Config, trust: &Trust) {
    if let Some(pem) = trust.ca_pem() {
        state_files::write(store, &copy_path(config), pem.as_bytes()).await;
    }
}

pub(crate) fn copy_path(config: &Config) -> PathBuf {
    config.state_dir.join(state_files::CA)
}
