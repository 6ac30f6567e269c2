//! This node's way to the Secret: as a machine of a kubeadm cluster, or as a pod of the chart.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use hyper::Method;
use serde_json::{Value, json};

use super::api::{Api, Refusal, host_of, pod_file};
use super::files::{self, CONFIG, ConfigFile};
use super::secret::{SealingKey, Shared};
use crate::admin::Status;
use crate::config::{HostPort, Settings, Sources};
use crate::gossip::crypto::Keyring;
use crate::probe::Trust;
use crate::report::admin::AdminClient;
use crate::root::clients::kubelet_file;
use crate::root::kubeconfig::APISERVER_MANIFEST;
use crate::root::resolve::resolve;
use crate::world::real;

const ADMIN_KUBECONFIG: &str = "/etc/kubernetes/admin.conf";
/// All control-plane nodes of a kubeadm cluster have this key, also with an external CA.
const SERVICE_ACCOUNT_KEY: &str = "/etc/kubernetes/pki/sa.key";
/// kubeadm's annotation of the apiserver's static pod.
const ADVERTISED_ADDRESS: &str = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint";
/// Every apiserver's certificate covers this name, and that of a load balancer has no reason to.
const APISERVER_NAME: &str = "kubernetes.default.svc";
pub(super) const CONTROL_PLANE_FIRST: &str = "run `prismesh enable` on a control-plane node first";

pub(super) struct Node {
    /// [`None`] in a pod, which has a service account.
    kubeconfig: Option<PathBuf>,
    pub(super) namespace: String,
    /// The name of the Secret.
    pub(super) name: String,
    /// Only control-plane nodes have this file.
    sealing_key: Option<PathBuf>,
    pub(super) apiserver: Option<SocketAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stored {
    Unchanged,
    Written,
    /// Another node has written the Secret since it was read. The caller must read it again.
    Conflict,
}

impl Node {
    /// This machine, by the files of kubeadm.
    pub(super) fn machine() -> Result<Node> {
        let mut node = Node {
            kubeconfig: Some(kubelet_file()),
            namespace: "kube-system".to_owned(),
            name: "prismesh".to_owned(),
            sealing_key: None,
            apiserver: None,
        };
        if let Some(manifest) = files::read(APISERVER_MANIFEST)? {
            let pod: Value = serde_saphyr::from_slice(&manifest).unwrap_or_default();
            let address = pod["metadata"]["annotations"][ADVERTISED_ADDRESS].as_str();
            let address = address.and_then(|address| address.parse().ok());
            node.apiserver = Some(address.with_context(|| {
                format!("{APISERVER_MANIFEST} lacks the annotation {ADVERTISED_ADDRESS}")
            })?);
            node.become_control_plane();
        }
        Ok(node)
    }

    /// This machine, in the role that `enable` has found. kubeadm removes the apiserver's manifest
    /// for a moment during an upgrade.
    pub(super) async fn enabled_machine() -> Result<Node> {
        let file = ConfigFile::read(CONFIG)?;
        ensure!(
            file.block.is_some(),
            "this node is not enabled; run `prismesh enable`"
        );
        let mut node = Node::machine()?;
        node.apiserver = file.config().await?.apiservers.first().copied();
        match node.apiserver {
            Some(_) => node.become_control_plane(),
            None => node.sealing_key = None,
        }
        Ok(node)
    }

    fn become_control_plane(&mut self) {
        self.kubeconfig = Some(ADMIN_KUBECONFIG.into());
        self.sealing_key = Some(SERVICE_ACCOUNT_KEY.into());
    }

    pub(super) fn pod(secret: String, sealing_key: Option<PathBuf>) -> Result<Node> {
        Ok(Node {
            kubeconfig: None,
            namespace: pod_file("namespace")?.trim().to_owned(),
            name: secret,
            sealing_key,
            apiserver: None,
        })
    }

    pub(super) fn has_joined(&self) -> bool {
        self.kubeconfig.as_deref().is_none_or(Path::exists)
    }

    /// Reads the credentials anew, because certificates and tokens are renewed.
    pub(super) fn api(&self) -> Result<Api> {
        (self.kubeconfig.as_deref()).map_or_else(Api::of_pod, Api::of_kubeconfig)
    }

    pub(super) fn sealing_key(&self) -> Result<Option<SealingKey>> {
        let path = self.sealing_key.as_deref();
        path.map(SealingKey::read).transpose()
    }

    pub(super) fn secrets_path(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.namespace)
    }

    /// The Secret; `null` if there is none.
    pub(super) async fn secret(&self, api: &Api) -> Result<Value> {
        let path = format!("{}/{}", self.secrets_path(), self.name);
        let secret = api.get(&path).await;
        let (namespace, name) = (&self.namespace, &self.name);
        let secret = secret.with_context(|| format!("cannot read the Secret {namespace}/{name}"));
        Ok(secret?.unwrap_or_default())
    }

    /// The content of the Secret, which a control-plane node has repaired; [`None`] if the Secret
    /// has no keyring.
    pub(super) fn shared(&self, secret: &Value) -> Result<Option<Shared>> {
        let mut shared = Shared::parse(secret)?;
        if let (Some(shared), Some(key)) = (&mut shared, self.sealing_key()?) {
            let cluster = ConfigFile::read(CONFIG)?.value("cluster");
            shared.repair(
                &key,
                cluster.zip(files::keyring()?.filter(Keyring::is_full)),
            )?;
        }
        Ok(shared)
    }

    /// The content of a new Secret, with `keyring` if that is a full keyring, or else with new keys.
    pub(super) fn new_shared(&self, file: &ConfigFile, keyring: Option<Keyring>) -> Result<Shared> {
        let (Some(key), Some(apiserver)) = (self.sealing_key()?, self.apiserver) else {
            bail!("{CONTROL_PLANE_FIRST}");
        };
        let keyring = keyring
            .filter(Keyring::is_full)
            .unwrap_or_else(Keyring::random);
        let cluster = file.value("cluster");
        let mut shared = Shared::new(cluster.as_deref(), &keyring, &key)?;
        let seed = |gossip: SocketAddr| SocketAddr::new(apiserver.ip(), gossip.port());
        (shared.seeds).extend(
            Settings::fixed_defaults()
                .values("gossip-listen")
                .iter()
                .flat_map(|text| text.parse())
                .map(seed),
        );
        Ok(shared)
    }

    pub(super) fn is_pod(&self) -> bool {
        self.kubeconfig.is_none()
    }

    /// Writes `shared` unless `secret` has that content.
    pub(super) async fn store(&self, api: &Api, secret: &Value, shared: &Shared) -> Result<Stored> {
        if Shared::parse(secret)?.as_ref() == Some(shared) {
            return Ok(Stored::Unchanged);
        }
        let (method, path, mut secret) = if secret.is_null() {
            let new = json!({"metadata": {"name": self.name}});
            (Method::POST, self.secrets_path(), new)
        } else {
            let path = format!("{}/{}", self.secrets_path(), self.name);
            (Method::PUT, path, secret.clone())
        };
        secret["data"] = shared.to_data();
        match api.request(method, &path, Some(&secret)).await {
            Ok(_) => Ok(Stored::Written),
            Err(error) if Refusal::is_conflict(&error) => Ok(Stored::Conflict),
            Err(error) => Err(error.context("cannot write the Secret")),
        }
    }

    /// Says why the clients of `endpoint` need no redirect, or [`None`] if they can be redirected.
    ///
    /// # Errors
    /// The redirect could break clients.
    pub(super) async fn check_redirect(
        &self,
        ca: &[u8],
        endpoint: &HostPort,
        is_dedicated: bool,
    ) -> Result<Option<&'static str>> {
        let addresses = resolve(endpoint).await;
        if addresses.iter().any(|address| address.ip().is_loopback()) {
            return Ok(Some("it is a loopback address"));
        }
        if self.apiserver.is_some_and(|own| addresses == [own]) {
            return Ok(Some("it is this node's apiserver"));
        }
        ensure!(
            endpoint.port != 443 || is_dedicated,
            "other sites may share port 443 of {endpoint}, and their clients on this node would reach an apiserver. \
             If the address serves only this cluster, give --dedicated-port"
        );
        let trust = trust(ca, endpoint)?;
        let mut inspection = Err(anyhow::anyhow!("its name cannot be resolved"));
        for address in addresses {
            if inspection.is_err() {
                inspection = trust.inspect(&real::RealNet, address, None).await;
            }
        }
        let inspection = inspection.with_context(|| {
            format!("the load balancer {endpoint} must work, so that it can be checked")
        })?;
        ensure!(
            inspection.names.contains(APISERVER_NAME),
            "the certificate at {endpoint} is not an apiserver's, so the load balancer terminates TLS. Redirected \
             clients would get another certificate, and lose what the load balancer adds to requests"
        );
        if let Some(problem) = inspection.rejection {
            bail!("the certificate at {endpoint} is rejected: {problem}");
        }
        Ok(None)
    }
}

/// Fails if a client of `endpoint` would reject one of these apiservers of the cluster.
pub(super) async fn check_certificates(
    ca: &[u8],
    endpoint: &HostPort,
    apiservers: &[SocketAddr],
) -> Result<()> {
    let trust = &trust(ca, endpoint)?;
    let check = async |&address| {
        let rejection = async |name| {
            Some(
                trust
                    .inspect(&real::RealNet, address, name)
                    .await
                    .ok()?
                    .rejection,
            )
        };
        // A server that is down, or belongs to another cluster, gets no clients anyway.
        if let Some(Some(problem)) = rejection(None).await
            && rejection(Some(APISERVER_NAME)).await == Some(None)
        {
            bail!(
                "clients of {endpoint} would reject the apiserver at {address}: {problem}. Add the name to its \
                 certificate, or give --no-redirect"
            );
        }
        Ok(())
    };
    try_join_all(apiservers.iter().map(check)).await.map(drop)
}

/// What a client of `endpoint` accepts.
fn trust(ca: &[u8], endpoint: &HostPort) -> Result<Trust> {
    let (clock, name) = (Arc::new(real::SystemClock), host_of(endpoint));
    Ok(Trust::of_client(
        clock,
        "the cluster's CA".as_ref(),
        ca,
        None,
        &name,
    )?)
}

/// The status of this node's agent.
pub(super) async fn agent_status() -> Result<Status> {
    let sources = Sources::from_process(Some(CONFIG.into()), Settings::default());
    Ok(AdminClient::new(sources).status().await?.parsed)
}

/// The gossip addresses of the core members that run, by the agent's knowledge.
pub(super) fn live_core_members(status: &Status) -> BTreeSet<SocketAddr> {
    let peers = status.peers.iter().filter(|peer| peer.core && peer.alive);
    (peers.map(|peer| peer.address).chain(own_seed(status))).collect()
}

/// The agent's gossip address; [`None`] while the agent knows only the wildcard on which it listens.
pub(super) fn own_seed(status: &Status) -> Option<SocketAddr> {
    status.gossip.filter(|own| !own.ip().is_unspecified())
}
