//! The address at which this node's clients reach the API, and what prismesh does with it.

use serde::{Deserialize, Serialize};

use crate::config::{Host, HostPort};
use crate::protection::verdict::{Finding, Level};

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
    /// The clients use this node's apiserver. That address is not redirected, because the other
    /// apiservers' certificates may not cover it, and its health checks must reach it.
    OwnApiserver,
    /// This address is redirected from the next `enable` on: see `Enrolment::redirects_loopback`.
    #[serde(rename = "local-proxy")]
    Postponed(String),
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
    OwnApiserver,
    /// A proxy on loopback.
    Loopback,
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
) -> Result<LocatedServer, ClusterEndpoint> {
    use Location::{Listener, Loopback, OwnAddress, OwnApiserver, Remote};
    match (kubelet, published) {
        // `localhost` includes kubelet's address, as with k0s.
        (
            Some((own, Loopback)),
            Some(
                server @ (
                    HostPort {
                        host: Host::Name(_),
                        port,
                    },
                    Loopback,
                ),
            ),
        ) if port == own.port => Ok(server),
        (Some(server @ (_, Remote | Loopback)), _)
        | (_, Some(server @ (_, Remote | OwnAddress)))
        | (Some(server @ (_, OwnAddress)), _) => Ok(server),
        (Some((_, Listener)), _) | (_, Some((_, Listener))) => Err(ClusterEndpoint::Listener),
        (_, Some(server @ (_, Loopback))) => Ok(server),
        (Some((_, OwnApiserver)), _) | (_, Some((_, OwnApiserver))) => {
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

    /// What a node has while `proxy` waits for the next `enable`. It keeps any protection that it has.
    pub(super) fn until_next_enable(&self, proxy: &HostPort) -> ClusterEndpoint {
        if self.redirect().is_some() || *self == ClusterEndpoint::Listener {
            return self.clone();
        }
        ClusterEndpoint::Postponed(proxy.to_string())
    }

    /// The problem to report in the node's verdict for this kind of endpoint, if any. `has_pods`
    /// says whether `--pods` is on.
    pub(crate) fn finding(&self, has_pods: bool) -> Option<Finding> {
        use ClusterEndpoint::{
            Declined, Listener, OnlyApiserver, OwnApiserver, Postponed, Redirected, Refused,
            Unknown,
        };
        const PODS: &str =
            "give `prismesh enable` the flag --pods, or the chart the value pods=true";
        Some(match self {
            Redirected(_) | Listener => return None,
            OwnApiserver | Declined if has_pods => return None,
            OwnApiserver => Finding::warning(
                "this node's clients use its own apiserver, or that port on loopback, so nothing is redirected here, and only pods benefit",
                PODS,
            ),
            Postponed(server) => Finding::new(
                if has_pods {
                    Level::Protected
                } else {
                    Level::Unprotected
                },
                format!("the local proxy {server} is not redirected yet"),
                "run `prismesh enable`, or keep it so with `prismesh enable --no-redirect`",
            ),
            Declined => Finding::degraded(
                "the redirect is turned off, so only clients that are configured to use the agent's listener are protected",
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
                let remedy = "write kubelet's server in the setting `redirect` (the chart's config.redirect), such as \
                              127.0.0.1:6444 with k3s, or 127.0.0.1:6443 with RKE2";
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
            ("a worker", Some(Remote), Some(Remote), "kubelet:1"),
            ("kubeadm's control plane", Some(OwnApiserver), Some(Remote), "published:1"),
            ("the chart", None, Some(Remote), "published:1"),
            ("the chart on k3s", None, None, "Unknown"),
            ("the holder of a VIP", Some(OwnApiserver), Some(OwnAddress), "published:1"),
            ("a holder without kube-proxy", Some(OwnAddress), None, "kubelet:1"),
            ("the node that is the endpoint", Some(OwnApiserver), Some(OwnApiserver), "OwnApiserver"),
            ("kOps' control plane", Some(OwnApiserver), None, "OwnApiserver"),
            ("the chart on kubespray", None, Some(Loopback), "published:1"),
            ("a control plane with a local proxy", Some(OwnApiserver), Some(Loopback), "published:1"),
            ("k3s' worker", Some(Loopback), None, "kubelet:1"),
            ("a proxy for kubelet alone", Some(Loopback), Some(Remote), "kubelet:1"),
            ("a proxy for kube-proxy alone", Some(Remote), Some(Loopback), "kubelet:1"),
            ("no load balancer", Some(OwnApiserver), Some(Listener), "Listener"),
            ("a proxy that nobody uses", Some(Listener), Some(Loopback), "Listener"),
        ];
        for (case, kubelet, published, expected) in table {
            let kubelet = "kubelet:1".parse().ok().zip(kubelet);
            let published = "published:1".parse().ok().zip(published);
            let chosen = match choose(kubelet, published) {
                Ok((server, _)) => server.to_string(),
                Err(other) => format!("{other:?}"),
            };
            assert!(chosen.starts_with(expected), "{case}: {chosen}");
        }
    }

    #[test]
    fn the_name_of_a_local_proxy_is_preferred_to_one_of_its_addresses() {
        for (kubelet, published, expected) in [
            ("127.0.0.1:7443", "localhost:7443", "localhost:7443"),
            ("localhost:6443", "127.0.0.1:6443", "localhost:6443"),
            ("[::1]:6443", "127.0.0.1:6443", "[::1]:6443"),
            ("127.0.0.1:8443", "localhost:7443", "127.0.0.1:8443"),
        ] {
            let local = |server: &str| Some((server.parse().unwrap(), Loopback));
            let (chosen, _) = choose(local(kubelet), local(published)).unwrap();
            assert_eq!(chosen.to_string(), expected);
        }
    }

    #[test]
    fn an_upgrade_lowers_no_verdict_of_a_node_with_a_local_proxy() {
        let proxy = "127.0.0.1:6443".parse().unwrap();
        for before in [
            ClusterEndpoint::Listener,
            ClusterEndpoint::Redirected("lb:6443".into()),
            ClusterEndpoint::Postponed("127.0.0.1:6443".into()),
        ] {
            let after = before.until_next_enable(&proxy);
            assert_eq!(after.finding(false), before.finding(false), "{before:?}");
        }
    }
}
