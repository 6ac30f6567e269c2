//! Starts and stops prismesh's systemd units.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

pub(super) const AGENT: &str = "prismesh.service";
pub(super) const SOCKET: &str = "prismesh.socket";
pub(super) const ROOT_SERVICE: &str = "prismesh-root.service";

pub(super) fn is_active(unit: &str) -> Result<bool> {
    let state = property(unit, "ActiveState")?;
    Ok(matches!(
        state.as_str(),
        "active" | "reloading" | "refreshing"
    ))
}

/// A unit that is starting, stopping or waiting for its restart is neither active nor stopped.
pub(super) fn is_stopped(unit: &str) -> Result<bool> {
    let state = property(unit, "ActiveState")?;
    Ok(matches!(state.as_str(), "inactive" | "failed"))
}

/// Whether the agent starts at boot. Its unit also starts `SOCKET` and `ROOT_SERVICE`.
pub(super) fn is_enabled() -> Result<bool> {
    let state = property(AGENT, "UnitFileState")?;
    Ok(!matches!(
        state.as_str(),
        "" | "disabled" | "linked" | "linked-runtime" | "masked" | "masked-runtime" | "bad"
    ))
}

/// Unlike `systemctl is-active`, this fails only if systemd does not answer, also for a missing unit.
fn property(unit: &str, name: &str) -> Result<String> {
    run("systemctl", &["show", "--value", "--property", name, unit])
}

pub(super) fn set_enabled(is_wanted: bool) -> Result<()> {
    if is_enabled()? == is_wanted {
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
    if stopped.is_err() && is_stopped(unit)? {
        Ok(())
    } else {
        stopped
    }
}

pub(super) fn systemctl(arguments: &[&str]) -> Result<()> {
    run("systemctl", arguments).map(drop)
}

/// Returns the program's output.
pub(super) fn run(program: &str, arguments: &[&str]) -> Result<String> {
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
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
