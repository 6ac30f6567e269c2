//! The API clients on a control-plane node (scheduler, controller manager and kubelet), and how to
//! restart each of them.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::report::output::print_error;
use crate::root::node::clients::{Process, has_systemd};

/// Where kubeadm puts the kubeconfig files, on the node and in its static pods.
pub(super) const DIRECTORY: &str = "/etc/kubernetes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Program {
    Scheduler,
    ControllerManager,
    Kubelet,
}

impl Program {
    /// In restart order. kubelet is last, because restarting it clears the crash-loop backoff that
    /// could delay the scheduler and the controller manager.
    pub(super) const ALL: [Program; 3] = [
        Program::Scheduler,
        Program::ControllerManager,
        Program::Kubelet,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Program::Scheduler => "kube-scheduler",
            Program::ControllerManager => "kube-controller-manager",
            Program::Kubelet => "kubelet",
        }
    }

    pub(super) fn file_name(self) -> String {
        format!("{}.conf", self.name().trim_start_matches("kube-"))
    }

    pub(super) fn processes(self) -> Result<Vec<Process>> {
        match self {
            Program::Kubelet => Ok(Vec::from_iter(Process::kubelet()?)),
            _ => Process::in_static_pod(self.name(), &format!("{DIRECTORY}/{}", self.file_name())),
        }
    }

    /// Restarts the program if it is running. Returns without waiting for it to become ready.
    pub(super) fn restart(self) -> Result<()> {
        print_error(&format!("restarting {}", self.name()));
        if self == Program::Kubelet {
            return restart_kubelet();
        }
        let processes = self.processes()?;
        if processes.is_empty() {
            print_error(&format!(
                "found no static pod of {}; if the program runs in another way, restart it",
                self.name()
            ));
        }
        // Terminating is enough: kubelet starts a new container, which mounts the edited
        // kubeconfig.
        processes.iter().try_for_each(Process::terminate)
    }
}

fn restart_kubelet() -> Result<()> {
    if !has_systemd()? {
        return Ok(());
    }
    let status = Command::new("systemctl")
        .args(["try-restart", "kubelet.service"])
        .status()
        .context("cannot run systemctl")?;
    ensure!(status.success(), "systemctl has failed");
    Ok(())
}
