//! The units of the package.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

pub(super) const AGENT: &str = "prismesh.service";
pub(super) const SOCKET: &str = "prismesh.socket";
pub(super) const SYNC: &str = "prismesh-sync.service";

/// Whether a unit starts with the machine, and whether it runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct UnitState {
    is_enabled: bool,
    pub(super) is_active: bool,
}

impl UnitState {
    pub(super) const ON: UnitState = UnitState {
        is_enabled: true,
        is_active: true,
    };
    pub(super) const OFF: UnitState = UnitState {
        is_enabled: false,
        is_active: false,
    };

    pub(super) fn of(unit: &str) -> UnitState {
        UnitState {
            is_enabled: systemctl(&["is-enabled", unit]).is_ok(),
            is_active: systemctl(&["is-active", unit]).is_ok(),
        }
    }

    /// Brings a unit into this state. A restart hands the agent's connections over.
    pub(super) fn apply(self, unit: &str, needs_restart: bool) -> Result<()> {
        if UnitState::of(unit).is_enabled != self.is_enabled {
            systemctl(&[if self.is_enabled { "enable" } else { "disable" }, unit])?;
        }
        match (self.is_active, needs_restart) {
            (true, true) => systemctl(&["restart", unit]),
            (true, false) => systemctl(&["start", unit]),
            // The socket would start the agent again.
            (false, _) if unit == AGENT => systemctl(&["stop", SOCKET, unit]),
            (false, _) => systemctl(&["stop", unit]),
        }
    }
}

pub(super) fn systemctl(arguments: &[&str]) -> Result<()> {
    let mut command = Command::new("systemctl");
    let output = command.args(arguments).stdin(Stdio::null()).output();
    let output = output.context("cannot run systemctl")?;
    ensure!(
        output.status.success(),
        "`systemctl {}` has failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
            .trim()
            .replace('\n', " ")
    );
    Ok(())
}
