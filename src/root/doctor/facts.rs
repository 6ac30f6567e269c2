//! The inputs of the checks. A check is skipped if one of its inputs is missing.

use std::net::IpAddr;

use super::diagnosis::{Problem, skipped};
use crate::admin::{PeerStatus, Status};
use crate::config::Config;
use crate::gossip::Keyring;
use crate::probe::Trust;
use crate::report::user::Setup;

/// What the checks have found out so far.
#[derive(Default)]
pub(super) struct Facts {
    pub(super) setup: Setup,
    /// The users whose sockets may be those of the agent.
    pub(super) agent_users: [u32; 3],
    pub(super) config: Option<Config>,
    pub(super) keyring: Option<Keyring>,
    pub(super) trust: Option<Trust>,
    pub(super) status: Option<Status>,
    /// All other nodes that are live.
    pub(super) peers: Vec<PeerStatus>,
}

impl Facts {
    pub(super) fn config(&self) -> Result<&Config, Problem> {
        self.skip_for_daemon_set()?;
        self.config
            .as_ref()
            .ok_or_else(|| skipped("needs a valid configuration"))
    }

    /// On its node, the files of a DaemonSet's agent are not available.
    pub(super) fn skip_for_daemon_set(&self) -> Result<(), Problem> {
        match self.setup {
            Setup::DaemonSet(_) => Err(skipped("the agent runs as a DaemonSet")),
            _ => Ok(()),
        }
    }

    /// Whether the control-plane node with this address may have left the cluster.
    pub(super) fn may_be_removed(&self, ip: IpAddr) -> bool {
        let mut known = self.status.iter().flat_map(|status| &status.upstreams);
        known.any(|one| one.endpoint.addr().ip() == ip && one.may_be_removed())
    }

    pub(super) fn status(&self) -> Result<&Status, Problem> {
        self.status
            .as_ref()
            .ok_or_else(|| skipped("needs a running agent"))
    }
}
