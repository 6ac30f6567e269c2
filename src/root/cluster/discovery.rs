//! Finds the server that this node's clients use, and decides whether it is redirected.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Result, anyhow};

use super::checks::{self, NoEndpoint};
use super::endpoint::{self, LocatedServer, Location};
use super::{Cluster, ClusterEndpoint, ClusterInputs};
use crate::config::{HostPort, Settings};
use crate::root::keys::secret::Shared;
use crate::root::node::resolve::{overlap, resolve};
use crate::root::node::state::Enrolment;
use crate::world::address::covers;
use crate::world::real::is_own_address;

impl Cluster {
    /// `kubelet` is kubelet's server, which a pod cannot see.
    pub(super) async fn find_endpoint(
        &self,
        inputs: &ClusterInputs<'_>,
        kubelet: Option<LocatedServer>,
    ) -> Result<ClusterEndpoint, NoEndpoint> {
        let ClusterInputs {
            enrolment,
            kubeconfig,
            operator,
            objects,
        } = inputs;
        // Refuse OpenShift, unless a redirect is already configured. OpenShift is detected by an
        // API group that other clusters can install too, and a false match must not end a working
        // redirect.
        let is_new = self.endpoint.redirect().is_none() && operator.redirect.is_none();
        if is_new && let Some(error) = &objects.openshift_error {
            return Err(anyhow!("cannot tell whether this is OpenShift: {error}").into());
        }
        if is_new && objects.is_openshift {
            let reason = "this is OpenShift, whose apiservers have another certificate and CA for each name, and whose \
                          nodes only its own operators may change";
            return Err(NoEndpoint::Refused((
                reason.into(),
                "do not use prismesh in this cluster",
            )));
        }
        if kubeconfig.has_proxy_url && !enrolment.choices.no_redirect {
            let reason = "kubelet's kubeconfig has a proxy-url, so its connections would bypass the redirect";
            return Err(NoEndpoint::Refused((
                reason.into(),
                "remove proxy-url, or protect only pods with --pods --no-redirect",
            )));
        }

        if let Some(setting) = &operator.redirect {
            if let Some((server, Location::Remote)) = &kubelet {
                checks::setting_covers_kubelet(setting, server).await?;
            }
            return Ok(self.follow_setting(setting, inputs)?);
        }
        if enrolment.choices.no_redirect && matches!(kubelet, Some((_, Location::Listener))) {
            return Ok(ClusterEndpoint::Listener);
        }
        let published = match kubelet.as_ref().map(|(_, location)| *location) {
            Some(Location::Remote) => None,
            location => self.published(inputs, location).await?,
        };
        match endpoint::choose(kubelet, published) {
            Ok(_) | Err(ClusterEndpoint::Unknown) if enrolment.choices.no_redirect => {
                Ok(ClusterEndpoint::Declined)
            }
            Ok((server, Location::Loopback)) if !enrolment.redirects_loopback => {
                Ok(self.endpoint.until_next_enable(&server))
            }
            Ok((server, _)) => self.approve(&server, inputs).await,
            Err(other) => Ok(other),
        }
    }

    /// All nodes can share the setting `redirect`. On loopback, it then names the local proxy of
    /// workers, but may name the apiserver of a control-plane node.
    fn follow_setting(&self, setting: &str, inputs: &ClusterInputs<'_>) -> Result<ClusterEndpoint> {
        let ports = self.own_ports(inputs.enrolment, inputs.operator)?;
        // k3s has its apiserver one port above the listed one (`APIServerPort` in its pkg/daemons/control).
        let is_own = |server: HostPort| {
            server.is_localhost()
                && (ports.contains(&server.port) || ports.contains(&(server.port - 1)))
        };
        Ok(match setting.parse().is_ok_and(is_own) {
            true => ClusterEndpoint::OwnApiserver,
            false => ClusterEndpoint::Redirected(setting.to_owned()),
        })
    }

    /// The ports at which this node may have an apiserver, even if that is down or was never seen.
    fn own_ports(&self, enrolment: &Enrolment, operator: &Settings) -> Result<BTreeSet<u16>> {
        let given = [
            operator.values("apiservers"),
            operator.values("local-apiserver"),
        ]
        .concat();
        let mut own: Vec<SocketAddr> = given.iter().flat_map(|address| address.parse()).collect();
        own.extend(self.own_apiserver);
        if own.is_empty() && enrolment.is_of_control_plane()? {
            own = self.apiservers();
        }
        Ok(own.iter().map(SocketAddr::port).collect())
    }

    /// The cluster-wide API address: from kube-proxy's ConfigMap, else from `cluster-info`, else
    /// the last known endpoint. `kubelet` is where kubelet's server is, if that is known.
    async fn published(
        &self,
        inputs: &ClusterInputs<'_>,
        kubelet: Option<Location>,
    ) -> Result<Option<LocatedServer>> {
        // Without kubelet's server, a useless address is better than none: its check says what is wrong.
        let mut last_resort = None;
        if let Some(server) = inputs.objects.kube_proxy_server() {
            let kube_proxy = self
                .locate(server, inputs.enrolment, inputs.operator)
                .await?;
            // If kube-proxy points at the agent's listener, look for the load balancer's address in
            // `cluster-info` instead, because other clients may still use it. With `--no-redirect`,
            // that is needed only in a pod, where prismesh cannot see kubelet's server.
            let points_all = inputs.enrolment.choices.no_redirect && !inputs.enrolment.is_pod();
            if self.is_one_apiserver(&kube_proxy.0, inputs).await? {
                last_resort = kubelet.is_none().then_some(kube_proxy);
            } else if kube_proxy.1 != Location::Listener || points_all {
                return Ok(Some(kube_proxy));
            }
        }
        // An apiserver can take the port of the proxy that kubelet has used until then.
        let last =
            (self.endpoint.server()).filter(|last| kubelet.is_none() || !last.is_localhost());
        let Some(server) = inputs.objects.cluster_info_server().or(last) else {
            return Ok(last_resort);
        };
        // If kubelet's server is on loopback and `server` is an apiserver's own address, ignore
        // `server`. kubespray sets up clusters like that: it writes its first apiserver into
        // `cluster-info`, but no client uses that address.
        if kubelet.is_some()
            && is_on_loopback(&inputs.kubeconfig.server).await?
            && resolve(&server)
                .await?
                .iter()
                .any(|address| self.apiservers().contains(address))
        {
            return Ok(None);
        }
        if kubelet.is_some() && self.is_one_apiserver(&server, inputs).await? {
            return Ok(None);
        }
        Ok(Some(
            self.locate(server, inputs.enrolment, inputs.operator)
                .await?,
        ))
    }

    /// Whether `server` is the address of one apiserver, for which the others cannot stand in. The
    /// ConfigMaps keep such an address if the cluster has got its load balancer later.
    async fn is_one_apiserver(
        &self,
        server: &HostPort,
        inputs: &ClusterInputs<'_>,
    ) -> Result<bool> {
        if self.endpoint.server().as_ref() == Some(server) {
            return Ok(false);
        }
        // Keep an earlier finding, also while that apiserver is the only one that answers, or has left.
        if self.endpoint.redirect().is_some() && self.stray_kube_proxy == Some(server.to_string()) {
            return Ok(true);
        }
        let (apiservers, ca, name) = (
            self.apiservers(),
            &inputs.kubeconfig.ca,
            server.host.to_string(),
        );
        let [address] = resolve(server).await?[..] else {
            return Ok(false);
        };
        // A dead apiserver leaves the list. A dead load balancer differs from it in the certificates.
        if !apiservers.contains(&address)
            && (address.ip().is_loopback()
                || !checks::certificates(ca, &[address], &name)
                    .await?
                    .is_empty())
        {
            return Ok(false);
        }
        let certificates = checks::certificates(ca, &apiservers, &name).await?;
        Ok(certificates
            .iter()
            .any(|certificate| certificate.rejection.is_some()))
    }

    /// kubelet's server, if that is a local proxy, and only other clients reach the agent.
    pub(super) async fn find_stray_kubelet(
        &self,
        kubelet: Option<LocatedServer>,
    ) -> Result<Option<String>> {
        let Some((server, Location::Loopback)) = kubelet else {
            return Ok(None);
        };
        let is_stray = match self.endpoint.server() {
            Some(redirected) => overlap(&server, &redirected).await? == Some(false),
            None => self.endpoint == ClusterEndpoint::Listener,
        };
        Ok(is_stray.then(|| server.to_string()))
    }

    /// kube-proxy's server, unless that leads to the agent, or is this node's apiserver on loopback.
    pub(super) async fn find_stray_kube_proxy(
        &self,
        inputs: &ClusterInputs<'_>,
    ) -> Result<Option<String>> {
        let Some(server) = inputs.objects.kube_proxy_server() else {
            return Ok(None);
        };
        let is_stray = match self.endpoint.server() {
            Some(redirected) if redirected == server => false,
            Some(redirected) => match overlap(&server, &redirected).await? {
                // While a name does not resolve, nothing new is seen.
                None => self.stray_kube_proxy == Some(server.to_string()),
                Some(true) => false,
                Some(false) if is_on_loopback(&server).await? => {
                    let located = self.locate(server.clone(), inputs.enrolment, inputs.operator);
                    located.await?.1 == Location::Loopback
                }
                Some(false) => true,
            },
            None => {
                self.endpoint == ClusterEndpoint::OwnApiserver
                    && self.is_one_apiserver(&server, inputs).await?
            }
        };
        Ok(is_stray.then(|| server.to_string()))
    }

    /// A name for the agent to verify while nothing is redirected: its default, or else one that
    /// clients verify. [`None`] if the apiservers' certificates have no such name in common.
    pub(super) async fn find_common_name(
        &self,
        inputs: &ClusterInputs<'_>,
    ) -> Result<Option<String>> {
        let mut names = Vec::from_iter(Settings::fixed_defaults().server_name);
        let certificates =
            checks::certificates(&inputs.kubeconfig.ca, &self.apiservers(), &names[0]).await?;
        if certificates.is_empty() {
            return Ok(None);
        }
        names.extend(self.cluster_ip.map(|address| address.ip().to_string()));
        names.extend(
            inputs
                .objects
                .servers()
                .iter()
                .map(|server| server.host.to_string()),
        );
        names.extend(inputs.kubeconfig.apiserver_names.clone());
        let is_common = |name: &String| {
            certificates
                .iter()
                .all(|certificate| certificate.names.contains(name))
        };
        Ok(names.into_iter().find(is_common))
    }

    pub(super) async fn locate(
        &self,
        server: HostPort,
        enrolment: &Enrolment,
        operator: &Settings,
    ) -> Result<LocatedServer> {
        let addresses = resolve(&server).await?;
        let listeners = Settings::fixed_defaults()
            .overlay(operator)
            .values("listen");
        let mut listeners = listeners.iter().flat_map(|listener| listener.parse());
        let location = match addresses[..] {
            [first, ..] if first.ip().is_loopback() => {
                if listeners.any(|listener| covers(listener, first)) {
                    Location::Listener
                } else if self.own_ports(enrolment, operator)?.contains(&first.port()) {
                    Location::OwnApiserver
                } else {
                    Location::Loopback
                }
            }
            [only] if Some(only) == self.own_apiserver => Location::OwnApiserver,
            [only] if is_own_address(only)? => Location::OwnAddress,
            _ => Location::Remote,
        };
        Ok((server, location))
    }

    /// Decides whether connections to `server` may be redirected to the agent.
    async fn approve(
        &self,
        server: &HostPort,
        inputs: &ClusterInputs<'_>,
    ) -> Result<ClusterEndpoint, NoEndpoint> {
        let (addresses, apiservers) = (resolve(server).await?, self.apiservers());
        let operator = inputs.operator;
        let relies_on_list = operator.static_endpoints.is_none();
        if relies_on_list && apiservers.is_empty() && !self.excluded.is_empty() {
            return Err(checks::excluded(&self.excluded).into());
        }
        // Hosted control planes are unsupported, and are refused below. A cluster is certainly not
        // hosted if this node runs an apiserver, if the operator has set `service-endpoints`, or if
        // the Secret has gossip keys, which only a control-plane node can create.
        let is_self_managed = self.own_apiserver.is_some()
            || operator.service_endpoints.is_some()
            || matches!(
                inputs.objects.secret.as_ref().map(Shared::parse),
                Some(Ok(Some(_)))
            );
        let lists_only_endpoint =
            relies_on_list && apiservers.iter().all(|address| addresses.contains(address));

        let tls_server_name = inputs.kubeconfig.tls_server_name();
        if self.endpoint.redirect() != Some(&server.to_string())
            || self.tls_server_name != tls_server_name
        {
            if relies_on_list && !is_self_managed {
                checks::is_not_hosted(server)?;
            }
            if lists_only_endpoint && apiservers.len() == 1 && !is_self_managed {
                let reason = format!(
                    "the Service `kubernetes` lists only the endpoint {server} itself, as with a hosted control plane or \
                     a single apiserver, so clients have nowhere else to go"
                );
                return Err(NoEndpoint::Refused((reason, checks::LIST_APISERVERS)));
            }
            let (ca, mut certificates) = (&inputs.kubeconfig.ca, Vec::new());
            if relies_on_list {
                certificates =
                    checks::apiservers(ca, server, &server.host.to_string(), &apiservers).await?;
                // kubelet may name an address of `localhost`.
                let used = &inputs.kubeconfig.server;
                let is_same_proxy =
                    used.is_localhost() && server.is_localhost() && used.port == server.port;
                let name = tls_server_name.unwrap_or(used.host.to_string());
                if (used == server || is_same_proxy) && name != server.host.to_string() {
                    checks::apiservers(ca, server, &name, &apiservers).await?;
                }
            }
            if server.port == 443 && !inputs.enrolment.choices.dedicated_port {
                let reason = format!(
                    "other sites may share port 443 of {server}, and their clients on this node would depend on the \
                     agent, or reach an apiserver if they send no SNI"
                );
                return Err(NoEndpoint::Refused((
                    reason,
                    "if there are no such sites, or all their clients send a name, give --dedicated-port (the chart's dedicatedPort)",
                )));
            }
            let has_answered = checks::load_balancer(ca, server, &addresses, &certificates).await?;
            // A load balancer that does not answer cannot be checked. Accept it anyway, so that
            // `prismesh enable` works during an outage. But if an earlier check refused the
            // redirect, keep refusing.
            if !has_answered && matches!(self.endpoint, ClusterEndpoint::Refused { .. }) {
                let reason = format!("{server} does not answer, and cannot be checked");
                return Err(NoEndpoint::Refused((
                    reason,
                    "repair it, or run `prismesh enable`, or replace the chart's pod",
                )));
            }
        }
        if lists_only_endpoint && (apiservers.len() == 1 || !is_self_managed) {
            return Ok(ClusterEndpoint::OnlyApiserver(server.to_string()));
        }
        Ok(ClusterEndpoint::Redirected(server.to_string()))
    }
}

async fn is_on_loopback(server: &HostPort) -> Result<bool> {
    let addresses = resolve(server).await?;
    Ok(addresses.iter().any(|address| address.ip().is_loopback()))
}
