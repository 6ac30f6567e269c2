//! Steps that `enable` and `disable` share.

use std::fs::File;

use anyhow::{Context as _, Result};

use super::units::{AGENT, ROOT_SERVICE, stop, systemctl};
use crate::report::output::{Failure, print};
use crate::root::node::state;
use crate::root::node::user::check_is_root;
use crate::root::redirect;
use crate::root::service::hosts;
use crate::support::text::list;

/// Checks for root and systemd, and takes a lock against a concurrent `enable` or `disable`.
/// Dropping the returned file releases the lock.
pub(super) async fn begin() -> Result<File> {
    check_is_root()?;
    systemctl(&["show", "--property=Version"]).context("this command needs a running systemd")?;
    state::lock("/run/prismesh-enrolment.lock").await
}

/// Stops all units, and removes the nftables rules. The agent stops first, because its connections
/// need the rules while they drain.
pub(super) fn turn_off() -> Result<()> {
    stop(AGENT)?;
    stop(ROOT_SERVICE)?;
    redirect::unload()?;
    hosts::remove()
}

/// Prints the command's last line. Tools such as Ansible parse its first word to detect a change.
pub(super) fn report(changed: &[String], is_dry_run: bool) -> Result<(), Failure> {
    if changed.is_empty() {
        print("unchanged: this node is enabled already\n")
    } else if is_dry_run {
        print(&format!("would change: {}\n", list(changed)))
    } else {
        print(&format!("changed: {}\n", list(changed)))
    }
}
