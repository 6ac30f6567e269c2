//! The objects that a node reads from the API. Each is read by its name, so the node does not need
//! the RBAC verb `list`.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use hyper::StatusCode;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{WatchEvent, WatchParams};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::client::{Client, explain, is_refused};
use super::cluster_info::cluster_in;
use crate::config::HostPort;
use crate::root::node::state::ApiAccess;

/// The namespace and name of the Secret with the gossip keys, unless prismesh is installed with
/// Helm.
pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const NAME: &str = "prismesh";
/// The range of a watch's random timeout, in seconds. The jitter spreads the nodes' reconnects.
const WATCH_SECONDS: Range<u32> = 1_200..1_800;
/// The time for reading all objects. Without it, a relay could pass a response on for hours.
const FETCH_TIMEOUT: Duration = Duration::from_mins(1);

/// The API objects that a node reads. An object is [`None`] if RBAC forbids reading it, and empty
/// if it does not exist.
#[derive(Default)]
pub(crate) struct Objects {
    /// The apiservers that the Service `kubernetes` lists now.
    pub(crate) listed: BTreeSet<SocketAddr>,
    pub(crate) cluster_ip: Option<SocketAddr>,
    pub(crate) secret: Option<Secret>,
    pub(crate) is_openshift: bool,
    /// Why `is_openshift` is not known. That matters only to a node without a redirect.
    pub(crate) openshift_error: Option<String>,
    /// k0s may write only the Endpoints object, which Kubernetes mirrors to a slice with a random name.
    slice: Option<EndpointSlice>,
    probe_token: Option<Secret>,
    kube_proxy: Option<ConfigMap>,
    cluster_info: Option<ConfigMap>,
}

/// The new content of a watched Kubernetes object.
pub(crate) enum ObjectUpdate {
    Slice(EndpointSlice),
    Secret(Secret),
    ProbeToken(Secret),
    KubeProxy(ConfigMap),
}

impl Objects {
    pub(crate) async fn fetch(client: &Client, access: &ApiAccess) -> Result<Objects> {
        let objects = timeout(FETCH_TIMEOUT, Objects::get_each(client, access)).await;
        objects.ok().context("the API answers too slowly")?
    }

    async fn get_each(client: &Client, access: &ApiAccess) -> Result<Objects> {
        let slice: Option<EndpointSlice> = get(&client.api("default"), "kubernetes").await?;
        let listed = match &slice {
            Some(slice) if exists(slice) => addresses_in_slice(slice),
            Some(_) => get_endpoints(client).await?,
            // RBAC forbids reading the slice. Fall back to the deprecated Endpoints, which every
            // kubelet may get but not watch.
            None => {
                let endpoints = client
                    .api("default")
                    .get_opt("kubernetes")
                    .await
                    .map_err(explain);
                addresses_in_endpoints(
                    &endpoints
                        .context("cannot read the list of apiservers")?
                        .unwrap_or_default(),
                )
            }
        };
        let (secrets, name) = secrets(client, access);
        let is_openshift = client.is_openshift().await;
        Ok(Objects {
            listed,
            slice,
            cluster_ip: get(&client.api("default"), "kubernetes")
                .await?
                .and_then(cluster_ip),
            secret: get(&secrets, &name).await?,
            probe_token: get(&secrets, &format!("{name}-probe")).await?,
            kube_proxy: get(&client.api("kube-system"), "kube-proxy").await?,
            cluster_info: get(&client.api("kube-public"), "cluster-info").await?,
            is_openshift: matches!(is_openshift, Ok(true)),
            openshift_error: is_openshift.err().map(|error| format!("{error:#}")),
        })
    }

    /// Whether an administrator has granted the RBAC permissions for [`Objects::watch`].
    pub(crate) fn has_rbac(&self) -> bool {
        self.slice.is_some() && self.secret.is_some()
    }

    /// Watches the objects that the node may read. The stream yields [`None`] when one of the
    /// watches has ended.
    pub(crate) async fn watch(
        &self,
        client: &Client,
        access: &ApiAccess,
    ) -> Result<impl Stream<Item = Result<Option<ObjectUpdate>>> + use<>> {
        let (secrets, name) = secrets(client, access);
        let slices = client.api("default");
        let mut watches = vec![
            watch(
                slices,
                "kubernetes",
                self.slice.as_ref(),
                ObjectUpdate::Slice,
            )
            .await?,
            watch(
                secrets.clone(),
                &name,
                self.secret.as_ref(),
                ObjectUpdate::Secret,
            )
            .await?,
        ];
        if let read @ Some(_) = self.probe_token.as_ref() {
            watches.push(
                watch(
                    secrets,
                    &format!("{name}-probe"),
                    read,
                    ObjectUpdate::ProbeToken,
                )
                .await?,
            );
        }
        if let read @ Some(_) = self.kube_proxy.as_ref() {
            let config_maps = client.api("kube-system");
            watches.push(watch(config_maps, "kube-proxy", read, ObjectUpdate::KubeProxy).await?);
        }
        Ok(stream::select_all(watches))
    }

    /// Reads the list again if it comes from the Endpoints object, which a node may not watch.
    pub(crate) async fn poll_endpoints(&mut self, client: &Client) -> Result<()> {
        if !self.slice.as_ref().is_some_and(exists) {
            let listed = timeout(FETCH_TIMEOUT, get_endpoints(client)).await;
            self.listed = listed.ok().context("the API answers too slowly")??;
        }
        Ok(())
    }

    pub(crate) fn apply(&mut self, change: ObjectUpdate) {
        match change {
            ObjectUpdate::Slice(slice) => {
                self.listed = addresses_in_slice(&slice);
                self.slice = Some(slice);
            }
            ObjectUpdate::Secret(secret) => self.secret = Some(secret),
            ObjectUpdate::ProbeToken(secret) => self.probe_token = Some(secret),
            ObjectUpdate::KubeProxy(config_map) => self.kube_proxy = Some(config_map),
        }
    }

    pub(crate) fn kube_proxy_server(&self) -> Option<HostPort> {
        server_in(self.kube_proxy.as_ref()?)
    }

    /// The API address in the ConfigMap `cluster-info`. The address in kube-proxy's ConfigMap takes
    /// precedence and might differ, so this returns [`None`] if RBAC forbids reading that
    /// ConfigMap.
    pub(crate) fn cluster_info_server(&self) -> Option<HostPort> {
        self.kube_proxy.as_ref()?;
        server_in(self.cluster_info.as_ref()?)
    }

    /// The servers that both ConfigMaps name.
    pub(crate) fn servers(&self) -> Vec<HostPort> {
        let both = [self.kube_proxy_server(), self.cluster_info_server()];
        both.into_iter().flatten().collect()
    }

    /// The ServiceAccount token for health probes; [`None`] until the controller manager has issued
    /// it.
    pub(crate) fn probe_token(&self) -> Option<String> {
        const MAX_TOKEN_BYTES: usize = 8 << 10;
        let token = &self.probe_token.as_ref()?.data.as_ref()?.get("token")?.0;
        // Drop a token that is not a valid HTTP header value, or the agent would reject its whole
        // configuration.
        let is_valid =
            (1..=MAX_TOKEN_BYTES).contains(&token.len()) && token.iter().all(u8::is_ascii_graphic);
        is_valid.then(|| String::from_utf8_lossy(token).into_owned())
    }
}

/// The API handle and the name of the Secret that holds the gossip keys.
pub(crate) fn secrets(client: &Client, access: &ApiAccess) -> (Api<Secret>, String) {
    match access {
        ApiAccess::Machine { .. } => (client.api(NAMESPACE), NAME.to_owned()),
        ApiAccess::Pod { secret, .. } => (client.api(client.namespace()), secret.clone()),
    }
}

async fn get<K>(api: &Api<K>, name: &str) -> Result<Option<K>>
where
    K: Clone + Debug + Default + DeserializeOwned,
{
    match api.get_opt(name).await.map_err(explain) {
        Ok(object) => Ok(Some(object.unwrap_or_default())),
        Err(error) if is_refused(&error, StatusCode::FORBIDDEN) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn get_endpoints(client: &Client) -> Result<BTreeSet<SocketAddr>> {
    let endpoints = get(&client.api("default"), "kubernetes").await?;
    Ok(addresses_in_endpoints(&endpoints.unwrap_or_default()))
}

fn exists(slice: &EndpointSlice) -> bool {
    slice.metadata.name.is_some()
}

/// Watches the object `name`, which has just been `read`.
async fn watch<K>(
    api: Api<K>,
    name: &str,
    read: Option<&K>,
    change: fn(K) -> ObjectUpdate,
) -> Result<LocalBoxStream<'static, Result<Option<ObjectUpdate>>>>
where
    K: Resource + Clone + Debug + Default + DeserializeOwned + 'static,
{
    let seconds = rand::random_range(WATCH_SECONDS);
    let parameters = WatchParams::default()
        .fields(&format!("metadata.name={name}"))
        .timeout(seconds)
        .disable_bookmarks();
    // An empty resource version would wait for the apiserver's cache, which cannot catch up with etcd
    // before 3.4.31 or 3.5.13. "0" starts with whatever that cache has, which may be stale.
    let events = api.watch(&parameters, "0").await.map_err(explain)?;
    let (read, name) = (read.and_then(version), name.to_owned());
    let changes = events.map_err(explain).try_filter_map(move |event| {
        let (api, name) = (api.clone(), name.clone());
        async move {
            let (seen, new) = match event {
                WatchEvent::Added(new) | WatchEvent::Modified(new) => (version(&new), new),
                WatchEvent::Deleted(old) => (version(&old), K::default()),
                WatchEvent::Bookmark(_) => return Ok(None),
                WatchEvent::Error(status) => return Err(explain(kube::Error::Api(status))),
            };
            Ok(match (read, seen) {
                (Some(read), Some(seen)) if seen < read => None,
                // The object did not exist, so only another read can tell its creation from a stale copy.
                (None, Some(_)) => get(&api, &name).await?.map(change),
                _ => Some(change(new)),
            })
        }
    });
    // Do not wait for the apiserver to end the watch: a relay can hold back that end, and with it
    // the repair of a forged list.
    Ok(changes
        .take_until(sleep(Duration::from_secs(seconds.into())))
        .map_ok(Some)
        .chain(stream::iter([Ok(None)]))
        .boxed_local())
}

/// The resource versions of one kind of object are etcd's revisions, and so ordered.
fn version(object: &impl Resource) -> Option<u64> {
    object.meta().resource_version.as_ref()?.parse().ok()
}

/// The server address of the kubeconfig in a ConfigMap. All other fields are ignored, because an
/// `exec` plugin there would run as root.
fn server_in(config_map: &ConfigMap) -> Option<HostPort> {
    cluster_in(config_map)?.address().ok()
}

fn addresses_in_slice(slice: &EndpointSlice) -> BTreeSet<SocketAddr> {
    let Some(port) = slice.ports.iter().flatten().find_map(|port| port.port) else {
        return BTreeSet::new();
    };
    let ips = slice
        .endpoints
        .iter()
        .flat_map(|endpoint| &endpoint.addresses);
    ips.filter_map(|ip| address(ip, port)).collect()
}

fn addresses_in_endpoints(endpoints: &Endpoints) -> BTreeSet<SocketAddr> {
    let mut addresses = BTreeSet::new();
    for subset in endpoints.subsets.iter().flatten() {
        if let Some(port) = subset.ports.iter().flatten().next() {
            let listed = subset.addresses.iter().flatten();
            addresses.extend(listed.filter_map(|listed| address(&listed.ip, port.port)));
        }
    }
    addresses
}

fn cluster_ip(service: Service) -> Option<SocketAddr> {
    let spec = service.spec?;
    address(&spec.cluster_ip?, spec.ports?.first()?.port)
}

/// Builds a socket address. Returns [`None`] for one that would make the agent's configuration
/// invalid, such as a loopback address.
fn address(ip: &str, port: i32) -> Option<SocketAddr> {
    let address = SocketAddr::new(ip.parse().ok()?, port.try_into().ok()?);
    let is_valid = address.to_string().parse::<HostPort>().is_ok() && !address.ip().is_loopback();
    is_valid.then_some(address)
}
