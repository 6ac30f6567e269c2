//! The flags of `enable` that are saved on the node and configure the root service.

use std::path::{self, PathBuf};

use clap::Args;
use serde::{Deserialize, Serialize};

pub(crate) const KEPT: &str = "Choices (a flag that is left out keeps its value)";

#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Choices {
    /// Also protect pods: during a fault, steer their new connections to a ready apiserver, and reset
    /// those to the failed apiserver. Gives the root service the right to enter their networks
    #[arg(long, overrides_with = "no_pods", help_heading = KEPT)]
    pub(crate) pods: bool,
    /// Also protect kubeadm's kubelet, scheduler and controller manager on this control-plane node.
    /// Changes their kubeconfigs and restarts them; during an upgrade they can reach an older apiserver.
    /// With `evict: false`, first give the apiservers --shutdown-watch-termination-grace-period, or a
    /// reboot can make all nodes NotReady
    #[arg(long, overrides_with = "no_control_plane", help_heading = KEPT)]
    pub(crate) control_plane: bool,
    /// Do not redirect the address of the load balancer, or of kubelet's local proxy
    #[arg(long, overrides_with = "redirect", help_heading = KEPT)]
    pub(crate) no_redirect: bool,
    /// Confirm that the load balancer's port 443 serves no other site, except by SNI
    #[arg(long, conflicts_with = "no_redirect", help_heading = KEPT)]
    pub(crate) dedicated_port: bool,
    /// On control-plane nodes: the apiserver's --service-account-signing-key-file, which opens the signing
    /// keyring [default: the installer's, such as /etc/kubernetes/pki/sa.key]
    #[arg(long, value_name = "FILE", value_parser = absolute, help_heading = KEPT)]
    pub(crate) service_account_key: Option<PathBuf>,
    /// The name of the Node object. Set only when prismesh runs in a pod of the Helm chart.
    #[arg(skip)]
    pub(crate) node: Option<String>,
}

pub(crate) fn absolute(text: &str) -> std::io::Result<PathBuf> {
    path::absolute(text)
}
