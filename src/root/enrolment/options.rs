//! The arguments of `enable`, and how they change what an earlier `enable` has recorded.

use std::net::SocketAddr;
use std::path::{self, PathBuf};

use clap::Args;

use crate::config::HostPort;
use crate::root::state::Choices;

const KEPT: &str = "Choices (a flag that is left out keeps its value)";
const JOIN: &str = "Before the node has joined (as for `kubeadm join`)";

#[derive(Debug, Default, Args)]
pub(super) struct Options {
    /// Print what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// With which to create the Secret and the Roles, once for the cluster [default: the installer's,
    /// such as admin.conf]
    #[arg(long, value_name = "FILE")]
    pub(super) admin_kubeconfig: Option<PathBuf>,
    /// An apiserver to ask while the load balancer is down
    #[arg(long, value_name = "IP:PORT")]
    pub(super) apiserver: Option<SocketAddr>,

    /// Also protect pods: during a fault, steer their new connections to a ready apiserver, and reset
    /// those to the failed apiserver. Gives the root service the right to enter their networks
    #[arg(long, overrides_with = "no_pods", help_heading = KEPT)]
    pods: bool,
    /// Undo --pods
    #[arg(long, help_heading = KEPT)]
    no_pods: bool,
    /// Also protect kubeadm's kubelet, scheduler and controller manager on this control-plane node.
    /// Changes their kubeconfigs and restarts them; during an upgrade they can reach an older apiserver
    #[arg(long, overrides_with = "no_control_plane", help_heading = KEPT)]
    pub(super) control_plane: bool,
    /// Undo --control-plane
    #[arg(long, help_heading = KEPT)]
    no_control_plane: bool,
    /// Do not redirect the load balancer's address
    #[arg(long, overrides_with = "redirect", help_heading = KEPT)]
    no_redirect: bool,
    /// Undo --no-redirect
    #[arg(long, help_heading = KEPT)]
    redirect: bool,
    /// Confirm that the load balancer's port 443 serves no other site, except by TLS name
    #[arg(long, conflicts_with = "no_redirect", help_heading = KEPT)]
    dedicated_port: bool,
    /// The server to protect, its CA, and the root service's credentials [default: kubelet's]
    #[arg(long, value_name = "FILE", value_parser = absolute, help_heading = KEPT)]
    pub(super) kubeconfig: Option<PathBuf>,
    /// On control-plane nodes: the apiserver's --service-account-signing-key-file, which opens the full
    /// keyring [default: the installer's, such as /etc/kubernetes/pki/sa.key]
    #[arg(long, value_name = "FILE", value_parser = absolute, help_heading = KEPT)]
    service_account_key: Option<PathBuf>,

    /// The load balancer
    #[arg(value_name = "HOST:PORT", requires = "pins", requires = "token", value_parser = host_port, help_heading = JOIN)]
    pub(super) endpoint: Option<HostPort>,
    /// A bootstrap token
    #[arg(long, requires = "endpoint", help_heading = JOIN)]
    pub(super) token: Option<String>,
    /// The hash of the CA's public key; repeatable
    #[arg(long = "discovery-token-ca-cert-hash", value_name = "sha256:HEX", requires = "endpoint", help_heading = JOIN)]
    pub(super) pins: Vec<String>,
}

impl Options {
    pub(super) fn choices(&self, old: Choices) -> Choices {
        Choices {
            no_redirect: (old.no_redirect || self.no_redirect) && !self.redirect,
            pods: (old.pods || self.pods) && !self.no_pods,
            control_plane: (old.control_plane || self.control_plane) && !self.no_control_plane,
            dedicated_port: old.dedicated_port || self.dedicated_port,
            service_account_key: self.service_account_key.clone().or(old.service_account_key),
        }
    }
}

fn host_port(text: &str) -> Result<HostPort, &'static str> {
    text.parse().map_err(|_| "write HOST:PORT")
}

fn absolute(text: &str) -> std::io::Result<PathBuf> {
    path::absolute(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_that_is_left_out_keeps_its_value() {
        let all = Choices {
            no_redirect: true,
            pods: true,
            dedicated_port: true,
            control_plane: true,
            service_account_key: Some("/sa.key".into()),
        };
        let no_pods = Options {
            no_pods: true,
            ..Options::default()
        };
        assert_eq!(Options::default().choices(all.clone()), all);
        assert_eq!(no_pods.choices(all.clone()), Choices { pods: false, ..all });
    }
}
