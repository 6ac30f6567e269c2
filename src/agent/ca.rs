//! The state of the cluster's CA, and a marker on disk that a CA was in force.
//!
//! Without a CA an agent trusts every server that speaks TLS. So the agent must not mistake an
//! unreadable CA file for a CA that was never configured, not even after a restart. The marker in
//! the state directory tells the two apart. To run without a CA again, delete the marker.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use tracing::{error, info, warn};

use crate::config::Config;
use crate::probe::{PreviousCa, Trust};
use crate::world::Store;

/// How often a missing CA file is looked for.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The marker's name in the state directory.
const MARKER: &str = "ca-in-force";
/// Maximum size of the marker in bytes.
const MAX_MARKER: usize = 4096;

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

/// Whether a CA was in force in an earlier run. If that is unknown, the safe answer is yes.
pub(super) async fn previous(store: &dyn Store, config: &Config) -> PreviousCa<'static> {
    let path = marker(config);
    match store.read(&path, MAX_MARKER).await {
        Err(error) if error.kind() == ErrorKind::NotFound => PreviousCa::Never,
        Ok(_) => PreviousCa::EarlierRun,
        Err(error) => {
            warn!(path = %path.display(), %error, "cannot read whether a CA was in force before; prismesh assumes that one was");
            PreviousCa::EarlierRun
        }
    }
}

/// Writes the marker once a CA is in force.
pub(super) async fn remember(store: &dyn Store, config: &Config, trust: &Trust) {
    let path = marker(config);
    if !trust.has_ca() || store.read(&path, MAX_MARKER).await.is_ok() {
        return;
    }
    let text = "A CA was in force here. While this file exists, an agent that cannot read its CA trusts configured endpoints only.\n";
    if let Err(error) = store.write(&path, text.as_bytes()).await {
        warn!(
            path = %path.display(), %error,
            "cannot record that a CA is in force: after a restart without the CA file, prismesh would trust every server"
        );
    }
}

/// The file that says that a CA was in force.
pub(crate) fn marker(config: &Config) -> PathBuf {
    config.state_dir.join(MARKER)
}
