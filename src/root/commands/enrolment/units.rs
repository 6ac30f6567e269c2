//! Starts and stops prismesh's systemd units.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

pub(super) const AGENT: &str = "prismesh.service";
pub(super) const SOCKET: &str = "prismesh.socket";
pub(super) const ROOT_SERVICE: &str = "prismesh-root.service";

pub(super) fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", unit]).is_ok()
}

/// Whether the agent starts at boot. Its unit also starts `SOCKET` and `ROOT_SERVICE`.
pub(super) fn is_enabled() -> bool {
    systemctl(&["is-enabled", AGENT]).is_ok()
}

pub(super) fn set_enabled(is_wanted: bool) -> Result<()> {
    if is_enabled() == is_wanted {
        return Ok(());
    }
    systemctl(&[if is_wanted { "enable" } else { "disable" }, AGENT])
}

/// Stops a unit. A unit that does not exist counts as stopped.
pub(super) fn stop(unit: &str) -> Result<()> {
    let stopped = match unit {
        // Stop the socket unit too, or socket activation would start the agent again.
        AGENT => systemctl(&["stop", SOCKET, AGENT]),
        _ => systemctl(&["stop", unit]),
    };
    if is_active(unit) { stopped } else { Ok(()) }
}

pub(super) fn systemctl(arguments: &[&str]) -> Result<()> {
    run("systemctl", arguments)
}

pub(super) fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    ensure!(
        output.status.success(),
        "`{program} {}` has failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
            .trim()
            .replace('\n', " ")
    );
    Ok(())
}
