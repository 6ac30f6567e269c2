//! What a node knows of its cluster: the apiservers, its own role, and the endpoint to redirect.
//!
//! `enable` and the root service work this out in the same way, from kubelet's kubeconfig and the API.
//! If a value cannot be read, the last known one is used. The result is saved to disk, so that it
//! is available during an API outage.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::Result;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use self::checks::NoEndpoint;
pub(crate) use self::endpoint::ClusterEndpoint;
use self::endpoint::Location;
use super::node::resolve::resolve;
use super::node::state::{Enrolment, File};
use crate::config::{ConfiguredEndpoint, HostPort, Settings};
use crate::engine::allowlist::Allowlist;
use crate::engine::policy::MAX_SERVICE_ENDPOINTS;
use crate::protection::verdict::Finding;
use crate::root::kubernetes::objects::Objects;
use crate::root::kubernetes::{APISERVER_NAME, Kubeconfig};
use crate::support::text::list;

mod checks;
mod discovery;
mod endpoint;
mod own_apiserver;

/// How long to remember an unresponsive apiserver that the Service `kubernetes` no longer lists.
/// The Service drops an apiserver seconds after it fails, but that apiserver may be the first to
/// recover from an outage.
const MAX_SILENT_MINUTES: u32 = 60;
/// How often a node checks an apiserver that the Service no longer lists. The interval is long to
/// limit the load: even 5,000 nodes make only about eight connections a second.
const MINUTES_BETWEEN_CHECKS: u32 = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Cluster {
    /// The last list of apiservers that had an address inside `allow-cidrs`, without the others.
    pub(crate) listed: BTreeSet<SocketAddr>,
    /// The addresses of the current list that are outside `allow-cidrs`.
    pub(crate) excluded: BTreeSet<SocketAddr>,
    /// Whether the list changed while the load balancer could not be asked. An abandoned cluster
    /// may have supplied it.
    pub(crate) is_unconfirmed: bool,
    /// If the operator has set `service-endpoints`, `listed` holds that setting's addresses, and
    /// this field holds what the Service `kubernetes` really lists. Otherwise [`None`].
    pub(crate) overridden_list: Option<BTreeSet<SocketAddr>>,
    /// Apiservers that the Service `kubernetes` no longer lists, each with the minutes since it was
    /// last listed or last answered a check.
    pub(crate) departed: BTreeMap<SocketAddr, u32>,
    /// This node's apiserver; [`None`] on a worker. Stays set while the apiserver is down.
    pub(crate) own_apiserver: Option<SocketAddr>,
    /// Whether that is an external address, which NAT leads to this node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_behind_nat: bool,
    pub(crate) cluster_ip: Option<SocketAddr>,
    pub(crate) endpoint: ClusterEndpoint,
    /// The `tls-server-name` in kubelet's kubeconfig. If it changes, the apiservers' certificates
    /// are checked again.
    pub(crate) tls_server_name: Option<String>,
    /// The listed addresses that this node has too, apart from that of its own apiserver.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) shared: BTreeSet<SocketAddr>,
    /// The server in kube-proxy's ConfigMap, if its connections to that server bypass the agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stray_kube_proxy: Option<String>,
    /// kubelet's local proxy, if only other clients reach the agent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stray_kubelet: Option<String>,
    /// While nothing is redirected, a name that all apiservers' certificates cover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) common_name: Option<String>,
}

/// How a list of apiservers relates to the saved one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListChange {
    /// The lists are equal, or none is saved.
    None,
    Partial,
    /// The lists share no address. Either all apiservers have moved, or the new list is that of
    /// another etcd, such as the one that was abandoned at a restore.
    Foreign,
}

/// The inputs from which a [`Cluster`] is computed.
pub(crate) struct ClusterInputs<'a> {
    pub(crate) enrolment: &'a Enrolment,
    pub(crate) kubeconfig: &'a Kubeconfig,
    pub(crate) operator: &'a Settings,
    pub(crate) objects: &'a Objects,
}

impl Cluster {
    /// Loads the cluster state saved on disk; empty if the file is missing or damaged.
    pub(crate) fn last_known() -> Result<Cluster> {
        Ok(File::Cluster.read_unless_damaged()?.unwrap_or_default())
    }

    pub(crate) fn to_json(&self) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec_pretty(self)?)
    }

    /// The current and recent endpoints of the Service `kubernetes`. They are sorted, so that the
    /// gossip seeds derived from them keep their order when an apiserver moves from `listed` to
    /// `departed`.
    pub(crate) fn apiservers(&self) -> Vec<SocketAddr> {
        let all = self.listed.iter().chain(self.departed.keys());
        let distinct: BTreeSet<SocketAddr> = all.copied().collect();
        distinct.into_iter().collect()
    }

    pub(crate) fn compare(&self, listed: &BTreeSet<SocketAddr>, operator: &Settings) -> ListChange {
        let allowlist = operator.allowlist().unwrap_or_default();
        let saved = self.overridden_list.as_ref().unwrap_or(&self.listed);
        let saved = allowed_part(saved, &allowlist);
        let new = allowed_part(listed, &allowlist);
        if saved.is_empty() || saved == new {
            ListChange::None
        } else if new.is_empty() || !new.is_disjoint(&saved) {
            ListChange::Partial
        } else {
            ListChange::Foreign
        }
    }

    /// The servers that can confirm a list of apiservers without the agent, in the order in which to ask
    /// them. `published` has those that the cluster's ConfigMaps name now.
    ///
    /// The first is usually the load balancer. It is stale after the cluster has moved, so the others are
    /// the servers that are named now. No known apiserver is among those, because it may be an abandoned one.
    pub(crate) async fn witnesses(
        &self,
        enrolment: &Enrolment,
        kubeconfig: &Kubeconfig,
        operator: &Settings,
        mut published: Vec<HostPort>,
    ) -> Result<Vec<HostPort>> {
        let (server, location) = self
            .locate(kubeconfig.server.clone(), enrolment, operator)
            .await?;
        if !enrolment.is_pod() {
            // The operator has chosen this server, and keeps it current.
            if location == Location::Remote {
                return Ok(vec![server]);
            }
            published.push(server.clone());
        }
        let mut witnesses = Vec::from_iter(self.server_without_agent(server, location, operator));
        let apiservers = self.apiservers();
        let is_known =
            |address: &SocketAddr| address.ip().is_loopback() || apiservers.contains(address);
        for server in published {
            if !witnesses.contains(&server) && !resolve(&server).await?.iter().any(is_known) {
                witnesses.push(server);
            }
        }
        Ok(witnesses)
    }

    /// What the node's clients would use without the agent, if their kubeconfig has this `server`. [`None`] if
    /// they have only the agent.
    fn server_without_agent(
        &self,
        server: HostPort,
        location: Location,
        operator: &Settings,
    ) -> Option<HostPort> {
        if let Some(redirected) = self.endpoint.server() {
            return Some(redirected);
        }
        if location != Location::Listener && self.endpoint != ClusterEndpoint::Listener {
            return Some(server);
        }
        let first = operator.load_balancers.iter().flatten().next();
        let load_balancer = first.and_then(|text| text.parse::<ConfiguredEndpoint>().ok());
        load_balancer.map(|endpoint| endpoint.address)
    }

    /// # Errors
    /// This process cannot make a check. The state is then incomplete, and must not be saved.
    pub(crate) async fn update(&mut self, inputs: &ClusterInputs<'_>) -> Result<()> {
        let before = self.apiservers();
        self.follow_list(&inputs.objects.listed, inputs.operator);
        let published = inputs.objects.servers();
        self.own_apiserver = own_apiserver::find(
            self.own_apiserver,
            &self.listed,
            &published,
            inputs.kubeconfig,
        )
        .await?;
        self.is_behind_nat = false;
        if !self.has_apiserver(inputs.operator) {
            self.own_apiserver =
                own_apiserver::find_behind_nat(&self.apiservers(), inputs.enrolment)?;
            self.is_behind_nat = self.own_apiserver.is_some();
        }
        self.shared = own_apiserver::held(self.listed.iter().copied())?;
        let announced = inputs.operator.values("apiservers");
        self.shared.retain(|address| {
            Some(*address) != self.own_apiserver && !announced.contains(&address.to_string())
        });
        self.cluster_ip = inputs.objects.cluster_ip.or(self.cluster_ip);
        let mut kubelet = None;
        if !inputs.enrolment.is_pod() {
            let server = inputs.kubeconfig.server.clone();
            kubelet = Some(
                self.locate(server, inputs.enrolment, inputs.operator)
                    .await?,
            );
        }
        self.endpoint = match self.find_endpoint(inputs, kubelet.clone()).await {
            Ok(endpoint) => endpoint,
            Err(NoEndpoint::Unchecked(error)) => return Err(error),
            Err(NoEndpoint::Refused((reason, remedy))) => ClusterEndpoint::Refused {
                reason,
                remedy: remedy.to_owned(),
            },
        };
        self.tls_server_name = inputs.kubeconfig.tls_server_name();
        self.stray_kube_proxy = self.find_stray_kube_proxy(inputs).await?;
        self.stray_kubelet = self.find_stray_kubelet(kubelet).await?;
        if self.endpoint.redirect().is_some()
            || matches!(self.endpoint, ClusterEndpoint::Refused { .. })
        {
            self.common_name = None;
        } else if self.common_name.is_none() || self.apiservers() != before {
            self.common_name = self
                .find_common_name(inputs)
                .await?
                .or(self.common_name.take());
        }
        Ok(())
    }

    /// Whether an apiserver runs on this node. Behind NAT, only the operator's settings say so.
    pub(crate) fn has_apiserver(&self, operator: &Settings) -> bool {
        self.own_apiserver.is_some() || !operator.values("apiservers").is_empty()
    }

    /// A name that the apiservers' certificates were seen to cover.
    pub(crate) fn verified_name(&self) -> Option<String> {
        let redirected = self.endpoint.server().map(|server| server.host.to_string());
        redirected.or(self.common_name.clone())
    }

    /// Lets a client reach each apiserver. kubelet may use its own, by an address that the others' certificates lack.
    pub(crate) fn with_verified_name(&self, kubeconfig: &Kubeconfig) -> Kubeconfig {
        let mut kubeconfig = kubeconfig.clone();
        kubeconfig.apiserver_names.extend(self.verified_name());
        kubeconfig
    }

    /// Fails if kubelet's connections to its local proxy bypass the agent.
    pub(crate) fn check_kubelet(&self) -> Result<(), Finding> {
        let Some(server) = &self.stray_kubelet else {
            return Ok(());
        };
        Err(Finding::warning(
            format!("kubelet uses the local proxy {server}, which is not redirected"),
            "to redirect it, remove any setting `redirect`, and run `prismesh enable`",
        ))
    }

    /// Fails if kube-proxy would lose the API with one server.
    pub(crate) fn check_kube_proxy(&self) -> Result<(), Finding> {
        let Some(server) = &self.stray_kube_proxy else {
            return Ok(());
        };
        if server
            .parse()
            .is_ok_and(|server: HostPort| server.is_localhost())
        {
            return Err(Finding::warning(
                format!("kube-proxy uses the local proxy {server}, which is not redirected"),
                "give kubelet and kube-proxy the same server",
            ));
        }
        let is_apiserver = |server: &str| {
            self.apiservers()
                .iter()
                .any(|address| address.to_string() == server)
        };
        let remedy = match self.endpoint.redirect() {
            None => "put the load balancer's address into the ConfigMaps kube-proxy and cluster-info, and restart kube-proxy; `prismesh status` on a worker prints a command".to_owned(),
            // The command would tie the kube-proxy of every node to that apiserver.
            Some(endpoint) if is_apiserver(endpoint) => format!(
                "this node's kubelet names the apiserver {endpoint}; give kubelet and kube-proxy the load balancer's address"
            ),
            // Other nodes may have no proxy there.
            Some(endpoint) if self.endpoint.server().is_some_and(|server| server.is_localhost()) => format!(
                "if all nodes have a proxy at {endpoint}, put that into the ConfigMap, and restart kube-proxy"
            ),
            Some(endpoint) => format!(
                "run `kubectl -n kube-system get configmap kube-proxy -o yaml | \
                 sed 's|server: https://[^ \\\"]*|server: https://{endpoint}|' | kubectl replace -f - && \
                 kubectl -n kube-system rollout restart daemonset kube-proxy`, or delete that ConfigMap if no kube-proxy runs"
            ),
        };
        Err(Finding::degraded(
            format!(
                "kube-proxy's ConfigMap names {server}, which is not redirected, so kube-proxy fails with that server"
            ),
            remedy,
        ))
    }

    /// Fails if this node cannot reach a listed apiserver, because it has the same address.
    pub(crate) fn check_shared(&self) -> Result<(), Finding> {
        if self.shared.is_empty() {
            return Ok(());
        }
        Err(Finding::warning(
            format!(
                "the Service `kubernetes` lists {}, which this node has itself, although no apiserver here is seen to advertise it",
                list(&self.shared)
            ),
            "if several machines share that address, as under Vagrant, give each apiserver an --advertise-address that only its machine has",
        ))
    }

    /// Updates the apiserver addresses from `listed`, the endpoints of the Service `kubernetes`,
    /// unless the setting `service-endpoints` overrides them. These addresses determine the gossip
    /// seeds and the node's role.
    fn follow_list(&mut self, listed: &BTreeSet<SocketAddr>, operator: &Settings) {
        let mut listed = listed.clone();
        self.overridden_list = None;
        if let Some(given) = &operator.service_endpoints {
            self.overridden_list = Some(listed.into_iter().take(MAX_SERVICE_ENDPOINTS).collect());
            listed = given.iter().flat_map(|address| address.parse()).collect();
        }

        // The reconcile loop reports an invalid setting.
        let allowlist = operator.allowlist().unwrap_or_default();
        let excluded = listed.iter().filter(|address| !allowlist.allows(**address));
        self.excluded = excluded.copied().take(MAX_SERVICE_ENDPOINTS).collect();
        let allowed = allowed_part(&listed, &allowlist);
        // The last apiserver empties the list when it shuts down. Keep the saved list, or this node
        // would believe whichever cluster answers next.
        if allowed.is_empty() {
            return;
        }
        self.set_listed(&allowed);
        self.departed
            .retain(|address, _| allowlist.allows(*address));
        self.own_apiserver = self.own_apiserver.filter(|own| allowlist.allows(*own));
    }

    /// Fails if the list of apiservers has addresses outside `allow-cidrs`.
    pub(crate) fn check_excluded(&self) -> Result<(), Finding> {
        if self.excluded.is_empty() {
            return Ok(());
        }
        let (reason, remedy) = checks::excluded(&self.excluded);
        Err(Finding::degraded(reason, remedy))
    }

    /// Fails if the setting `service-endpoints` is set, and the Service `kubernetes` has either no
    /// endpoints or one that the setting lacks. Pods use the Service's real endpoints regardless of
    /// the setting, so they would not be protected.
    pub(crate) fn check_pods(&self) -> Result<(), Finding> {
        match &self.overridden_list {
            Some(real) if real.is_empty() || !real.is_subset(&self.listed) => {
                Err(Finding::unprotected(
                    format!(
                        "pods are not covered: the EndpointSlice `kubernetes` lists [{}], but service-endpoints has [{}]",
                        list(real),
                        list(&self.listed)
                    ),
                    "let the apiservers list themselves (k0s: --disable-components=endpoint-reconciler), and remove the setting",
                ))
            }
            _ => Ok(()),
        }
    }

    fn set_listed(&mut self, listed: &BTreeSet<SocketAddr>) {
        self.departed
            .extend(self.listed.iter().map(|address| (*address, 0)));
        self.listed = listed.iter().copied().take(MAX_SERVICE_ENDPOINTS).collect();
        self.departed
            .retain(|address, _| !self.listed.contains(address));
        while self.listed.len() + self.departed.len() > MAX_SERVICE_ENDPOINTS {
            self.departed.pop_last();
        }
    }

    /// Ages the apiservers that the Service `kubernetes` no longer lists, and forgets those that
    /// have not answered for an hour. One to which pods are still sent, as `misrouted` says, stays.
    ///
    /// Call this once a minute while the API answers. It measures time by counting calls, so that
    /// neither an API outage nor a clock jump can expire an address.
    pub(crate) async fn count_minute(&mut self, ca: &[u8], misrouted: &BTreeSet<SocketAddr>) {
        // A check that this process cannot make must not expire an address either.
        let may_answer = async |address| {
            let certificates = checks::certificates(ca, &[address], APISERVER_NAME).await;
            misrouted.contains(&address) || !certificates.is_ok_and(|found| found.is_empty())
        };
        self.age(may_answer).await;
    }

    async fn age(&mut self, answers: impl AsyncFn(SocketAddr) -> bool) {
        if self.listed.is_empty() {
            return;
        }
        let checks = self.departed.iter_mut().map(async |(address, minutes)| {
            *minutes += 1;
            if minutes.is_multiple_of(MINUTES_BETWEEN_CHECKS) && answers(*address).await {
                *minutes = 0;
            }
        });
        join_all(checks).await;
        self.departed
            .retain(|_, minutes| *minutes < MAX_SILENT_MINUTES);
    }
}

/// The addresses of a list that a node uses.
fn allowed_part(listed: &BTreeSet<SocketAddr>, allowlist: &Allowlist) -> BTreeSet<SocketAddr> {
    let allowed = listed.iter().filter(|address| allowlist.allows(**address));
    allowed.copied().take(MAX_SERVICE_ENDPOINTS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 6443))
    }

    #[tokio::test]
    async fn an_unlisted_address_stays_until_it_has_been_silent_for_an_hour() {
        // Columns: the hosts that the Service lists, the minutes that pass, and the hosts that
        // remain known. Only host 2 answers checks.
        let table: [(&[u8], u32, &[u8]); 4] = [
            (&[1], 59, &[1, 2, 3]),
            (&[1], 60, &[1, 2]),
            (&[4], 600, &[2, 4]),
            (&[], 600, &[1, 2, 3]),
        ];
        for (listed, minutes, expected) in table {
            let mut cluster = Cluster::default();
            cluster.set_listed(&[1, 2, 3].map(at).into());
            for _ in 0..minutes {
                cluster.set_listed(&listed.iter().copied().map(at).collect());
                cluster.age(async |address| address == at(2)).await;
                cluster = serde_json::from_slice(&cluster.to_json().unwrap()).unwrap();
            }
            assert_eq!(
                cluster.apiservers(),
                expected.iter().copied().map(at).collect::<Vec<_>>()
            );
        }
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn departed_addresses_are_checked_all_at_once() {
        const SILENCE: std::time::Duration = std::time::Duration::from_secs(5);
        let mut cluster = Cluster {
            listed: [at(1)].into(),
            departed: (2..33).map(|host| (at(host), 9)).collect(),
            ..Cluster::default()
        };
        let began = tokio::time::Instant::now();
        let is_silent = async |_| {
            tokio::time::sleep(SILENCE).await;
            false
        };
        cluster.age(is_silent).await;
        assert_eq!(began.elapsed().as_secs(), SILENCE.as_secs());
    }

    #[test]
    fn departed_addresses_never_displace_a_listed_address() {
        let mut cluster = Cluster::default();
        cluster.set_listed(&(1..100).map(at).collect());
        cluster.set_listed(&[at(200)].into());
        assert_eq!(cluster.apiservers().len(), MAX_SERVICE_ENDPOINTS);
        assert!(cluster.apiservers().contains(&at(200)));
    }

    #[test]
    fn a_list_is_foreign_if_it_shares_no_address_with_the_last_one() {
        let table: [(&[u8], ListChange); 5] = [
            (&[1, 2], ListChange::None),
            (&[1, 2, 3], ListChange::Partial),
            (&[2, 3], ListChange::Partial),
            (&[], ListChange::Partial),
            (&[3], ListChange::Foreign),
        ];
        let operator = Settings::default();
        let mut cluster = Cluster::default();
        cluster.follow_list(&[at(1), at(2)].into(), &operator);
        cluster.follow_list(&BTreeSet::new(), &operator);
        for (hosts, expected) in table {
            let listed = hosts.iter().copied().map(at).collect();
            assert_eq!(cluster.compare(&listed, &operator), expected, "{hosts:?}");
        }
    }

    #[test]
    fn allow_cidrs_removes_a_relay_on_a_node_port_from_every_role() {
        let relay = SocketAddr::new(at(1).ip(), 30443);
        let operator = Settings {
            allow_cidrs: Some(vec!["10.0.0.0/24".into()]),
            ..Settings::default()
        };
        let mut cluster = Cluster {
            listed: [relay].into(),
            own_apiserver: Some(relay),
            ..Cluster::default()
        };
        cluster.follow_list(&[relay, at(2)].into(), &operator);
        assert_eq!(cluster.apiservers(), [at(2)]);
        assert_eq!(cluster.own_apiserver, None);
        let finding = cluster.check_excluded().unwrap_err();
        assert!(finding.reason.contains("10.0.0.1:30443"));

        cluster.follow_list(&[at(2)].into(), &operator);
        assert_eq!(cluster.check_excluded(), Ok(()));
    }

    #[test]
    fn a_setting_does_not_hide_that_pods_use_the_load_balancer() {
        let operator = Settings {
            service_endpoints: Some(vec![at(1).to_string(), at(2).to_string()]),
            ..Settings::default()
        };
        // Columns: the endpoints of the Service `kubernetes`, and whether pods are protected. Host
        // 10 is the load balancer.
        let table: [(&[u8], bool); 4] = [
            (&[10], false),
            (&[], false),
            (&[1, 10], false),
            (&[1], true),
        ];
        for (listed, is_covered) in table {
            let (mut cluster, listed) =
                (Cluster::default(), listed.iter().copied().map(at).collect());
            cluster.follow_list(&listed, &operator);
            assert_eq!(cluster.check_pods().is_ok(), is_covered, "{listed:?}");
            cluster.follow_list(&listed, &Settings::default());
            assert_eq!(cluster.check_pods(), Ok(()));
        }
    }
}
