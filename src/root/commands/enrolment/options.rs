//! The arguments of `prismesh enable`, and how they are merged with the options that an earlier
//! `enable` has saved.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::config::HostPort;
use crate::root::node::choices::{Choices, KEPT, absolute};

const JOIN: &str = "Before the node has joined (as for `kubeadm join`)";

#[derive(Debug, Default, Args)]
pub(crate) struct Options {
    /// Print what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Admin kubeconfig, used once to create the Secret and the RBAC roles [default: the installer's,
    /// such as admin.conf]
    #[arg(long, value_name = "FILE")]
    pub(super) admin_kubeconfig: Option<PathBuf>,
    /// An apiserver to ask while the load balancer is down
    #[arg(long, value_name = "IP:PORT")]
    pub(super) apiserver: Option<SocketAddr>,

    #[command(flatten)]
    pub(super) given: Choices,
    /// Undo --pods
    #[arg(long, help_heading = KEPT)]
    no_pods: bool,
    /// Undo --control-plane
    #[arg(long, help_heading = KEPT)]
    no_control_plane: bool,
    /// Undo --no-redirect
    #[arg(long, help_heading = KEPT)]
    redirect: bool,
    /// The server to protect, its CA, and the root service's credentials [default: kubelet's, at the
    /// installer's path]
    #[arg(long, value_name = "FILE", value_parser = absolute, help_heading = KEPT)]
    pub(super) kubeconfig: Option<PathBuf>,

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
        let given = self.given.clone();
        Choices {
            no_redirect: (old.no_redirect || given.no_redirect) && !self.redirect,
            pods: (old.pods || given.pods) && !self.no_pods,
            control_plane: (old.control_plane || given.control_plane) && !self.no_control_plane,
            dedicated_port: old.dedicated_port || given.dedicated_port,
            service_account_key: given.service_account_key.or(old.service_account_key),
            node: None,
        }
    }
}

fn host_port(text: &str) -> Result<HostPort, &'static str> {
    text.parse().map_err(|_| "write HOST:PORT")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_that_is_left_out_keeps_its_value() {
        let all = Choices {
            node: None,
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
