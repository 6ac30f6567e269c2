//! `enable --control-plane`: keeps kubelet, kube-scheduler and kube-controller-manager (the
//! *programs*) working when the apiserver on their node fails.
//!
//! kubeadm points the programs at that apiserver's address. It cannot be redirected, because the
//! other apiservers' certificates are not valid for it. This module therefore sets `server` in the
//! programs' kubeconfigs to the cluster's endpoint, which is redirected. Unlike the agent's
//! address, that endpoint still works if the agent fails.
//!
//! Only CLI commands edit the kubeconfigs. If an edit is reverted, the root service only reports
//! it.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use self::files::ControlPlaneFiles;
use self::program::Program;
use super::node::state;
use crate::admin::Status;
use crate::config::HostPort;
use crate::engine::event::Role;
use crate::protection::verdict::Finding;
use crate::support::text::list;

mod files;
mod program;

/// The kubeconfig paths that [`point`] would change. If `endpoint` is `None`, those that
/// [`restore`] would change.
pub(crate) fn changes(endpoint: Option<&HostPort>) -> Result<Vec<String>> {
    Ok(files().plan(endpoint)?.paths())
}

/// Sets `server` to `endpoint` in the kubeconfigs of kubelet, kube-scheduler and
/// kube-controller-manager, and restarts these programs. Returns the changed paths. On failure, the
/// edits are rolled back.
pub(crate) fn point(status: &Status, endpoint: &HostPort) -> Result<Vec<String>> {
    let files = files();
    ensure!(
        status.role == Role::ControlPlane && files.are_of_control_plane()?,
        "--control-plane needs a control-plane node with kubeadm's files; give --no-control-plane"
    );
    let plan = files.plan(Some(endpoint))?;
    if plan.programs().is_empty() {
        return Ok(Vec::new());
    }
    // The redirect must be active, except on the node that holds the VIP. There it is off on
    // purpose until the VIP moves away, so `is_as_intended` accepts that state too.
    let mut redirects = status.redirects.iter();
    ensure!(
        redirects.any(|redirect| redirect.state.is_as_intended()),
        "--control-plane needs a working redirect, or this node's control plane would depend on \
         the load balancer; see `prismesh doctor`"
    );
    for program in plan.programs() {
        for process in program.processes()? {
            process.check_no_proxy(endpoint).context(program.name())?;
        }
    }
    files.apply(plan, Program::restart)
}

/// Restores the original `server` in each kubeconfig, and restarts the programs. Needs neither the
/// agent nor the API. Returns the changed paths.
pub(crate) fn restore() -> Result<Vec<String>> {
    let files = files();
    files.apply(files.plan(None)?, Program::restart)
}

/// Fails with a [`Finding`] unless the kubeconfigs of kubelet, the scheduler and the controller
/// manager point at `endpoint`, the address that is redirected to the agent.
pub(crate) fn check(endpoint: Option<&HostPort>) -> Result<()> {
    // A former control-plane node that has rejoined as a worker still has `--control-plane` saved.
    // There is nothing to check on a worker.
    if !files().are_of_control_plane()? {
        return Ok(());
    }
    let Some(endpoint) = endpoint else {
        bail!(Finding::degraded(
            "--control-plane is on, but the cluster's endpoint is not redirected",
            "run `prismesh enable` with --redirect, or with --no-control-plane",
        ));
    };
    let paths = changes(Some(endpoint))?;
    if paths.is_empty() {
        return Ok(());
    }
    bail!(Finding::degraded(
        format!(
            "--control-plane is not in effect for {}, as happens after `kubeadm upgrade`",
            list(&paths)
        ),
        "run `prismesh enable` once all apiservers have the same version",
    ))
}

/// Checks that kubelet, the scheduler and the controller manager each use a server in `covered`,
/// the addresses that lead to the agent. The error names the programs that do not. [`None`] if this
/// is not a kubeadm control-plane node.
pub(crate) fn coverage(covered: &[String]) -> Result<Option<Result<(), String>>> {
    let files = files();
    Ok(files
        .are_of_control_plane()?
        .then(|| files.coverage(covered)))
}

fn files() -> ControlPlaneFiles {
    ControlPlaneFiles {
        directory: program::DIRECTORY.into(),
        journal: Path::new(state::DIRECTORY).join("control-plane.json"),
    }
}
