//! The address at which this node's clients reach the API, and what prismesh does with it.

use serde::{Deserialize, Serialize};

use crate::config::HostPort;
use crate::protection::verdict::Finding;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ClusterEndpoint {
    #[default]
    Unknown,
    Redirected(String),
    /// The API address that clients use is redirected to the agent. But it is the address of the
    /// only apiserver that the Service `kubernetes` lists, so there is none to fail over to.
    OnlyApiserver(String),
    /// The clients' kubeconfig already names the agent's listener, so nothing needs redirecting.
    Listener,
    /// The clients use this node's apiserver. That address cannot be redirected, because the other
    /// apiservers' certificates do not cover it.
    OwnApiserver,
    LocalProxy(String),
    /// `--no-redirect` is given.
    Declined,
    Refused {
        reason: String,
        remedy: String,
    },
}

/// What a kubeconfig's server address points to, as seen from this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    Listener,
    Loopback,
    OwnApiserver,
    /// An address of this node that is none of the above, such as a VIP that the node holds now.
    OwnAddress,
    Remote,
}

pub(super) type LocatedServer = (HostPort, Location);

/// Chooses the server address to redirect, or returns why there is none. `kubelet` is kubelet's
/// server, which is unknown when prismesh runs in a pod. `published` is the server in kube-proxy's
/// ConfigMap or in `cluster-info`.
pub(super) fn choose(
    kubelet: Option<LocatedServer>,
    published: Option<LocatedServer>,
    is_control_plane: bool,
) -> Result<HostPort, ClusterEndpoint> {
    use Location::{Listener, Loopback, OwnAddress, OwnApiserver, Remote};
    match (kubelet, published) {
        (Some((server, Remote)), _)
        | (_, Some((server, Remote | OwnAddress)))
        | (Some((server, OwnAddress)), _) => Ok(server),
        (Some((_, Listener)), _) | (_, Some((_, Listener))) => Err(ClusterEndpoint::Listener),
        // kube-proxy's ConfigMap and `cluster-info` apply to all nodes. A loopback address there
        // can work only if each worker runs a local proxy.
        (_, Some((server, Loopback))) => Err(ClusterEndpoint::LocalProxy(server.to_string())),
        (Some((server, Loopback)), _) if !is_control_plane => {
            Err(ClusterEndpoint::LocalProxy(server.to_string()))
        }
        (Some((_, Loopback | OwnApiserver)), _) | (_, Some((_, OwnApiserver))) => {
            Err(ClusterEndpoint::OwnApiserver)
        }
        (None, None) => Err(ClusterEndpoint::Unknown),
    }
}

impl ClusterEndpoint {
    /// The value of the setting `redirect`.
    pub(crate) fn redirect(&self) -> Option<&str> {
        match self {
            ClusterEndpoint::Redirected(server) | ClusterEndpoint::OnlyApiserver(server) => {
                Some(server)
            }
            _ => None,
        }
    }

    pub(crate) fn server(&self) -> Option<HostPort> {
        self.redirect()?.parse().ok()
    }

    /// The problem to report in the node's verdict for this kind of endpoint, if any. `has_pods`
    /// says whether `--pods` is on.
    pub(crate) fn finding(&self, has_pods: bool) -> Option<Finding> {
        use ClusterEndpoint::{
            Declined, Listener, LocalProxy, OnlyApiserver, OwnApiserver, Redirected, Refused,
            Unknown,
        };
        const PODS: &str =
            "give `prismesh enable` the flag --pods, or the chart the value pods=true";
        Some(match self {
            Redirected(_) | Listener => return None,
            OwnApiserver | LocalProxy(_) | Declined if has_pods => return None,
            OwnApiserver => Finding::warning(
                "this node's clients use a server on the node itself, such as its own apiserver, so nothing is redirected here, and only pods benefit",
                PODS,
            ),
            LocalProxy(server) => Finding::unprotected(
                format!(
                    "this node's clients have a local proxy at {server} already, so only pods benefit"
                ),
                PODS,
            ),
            Declined => Finding::degraded(
                "the redirect is turned off, so only clients that are pointed at the agent's listener are protected",
                "run `prismesh enable --redirect`, or give the chart the value redirect=true",
            ),
            OnlyApiserver(server) => Finding::degraded(
                format!(
                    "the Service `kubernetes` lists only the endpoint {server} itself, so clients have nowhere else to go"
                ),
                "add a control-plane node, or name the apiservers in the setting service-endpoints",
            ),
            Refused { reason, remedy } => Finding::unprotected(reason, remedy),
            Unknown => {
                let reason = "the cluster's endpoint is unknown: neither kube-proxy's ConfigMap nor cluster-info has named it";
                let remedy = "write kubelet's server in the setting `redirect` (the chart's config.redirect). If kubelet has a \
                              local proxy, only pods benefit: use --pods --no-redirect (pods=true, redirect=false)";
                if has_pods {
                    Finding::degraded(reason, remedy)
                } else {
                    Finding::unprotected(reason, remedy)
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Location::*;
    use super::*;

    #[test]
    fn kubelet_says_what_to_protect_unless_its_server_is_on_this_node() {
        #[rustfmt::skip]
        let table = [
            ("a worker", Some(Remote), Some(Remote), false, "kubelet:1"),
            ("kubeadm's control plane", Some(OwnApiserver), Some(Remote), true, "published:1"),
            ("the chart", None, Some(Remote), false, "published:1"),
            ("the chart on k3s", None, None, false, "Unknown"),
            ("the holder of a VIP", Some(OwnApiserver), Some(OwnAddress), true, "published:1"),
            ("a holder without kube-proxy", Some(OwnAddress), None, true, "kubelet:1"),
            ("the node that is the endpoint", Some(OwnApiserver), Some(OwnApiserver), true, "OwnApiserver"),
            ("kOps' control plane", Some(Loopback), None, true, "OwnApiserver"),
            ("kubespray's control plane", Some(Loopback), Some(Loopback), true, "LocalProxy"),
            ("k3s' worker", Some(Loopback), None, false, "LocalProxy"),
            ("a proxy for kubelet alone", Some(Loopback), Some(Remote), false, "published:1"),
            ("no load balancer", Some(OwnApiserver), Some(Listener), true, "Listener"),
        ];
        for (case, kubelet, published, is_control_plane, expected) in table {
            let kubelet = "kubelet:1".parse().ok().zip(kubelet);
            let published = "published:1".parse().ok().zip(published);
            let chosen = match choose(kubelet, published, is_control_plane) {
                Ok(server) => server.to_string(),
                Err(other) => format!("{other:?}"),
            };
            assert!(chosen.starts_with(expected), "{case}: {chosen}");
        }
    }
}
