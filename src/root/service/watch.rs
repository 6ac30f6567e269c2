//! Watches the Kubernetes API, and saves the cluster state, the gossip keys and the probe token to
//! files.
//!
//! A *session* reads the API objects that prismesh needs, and then watches them for 20 to 30
//! minutes. If RBAC forbids watching, the session ends after the reads, and the next one begins
//! within a minute.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::TryStreamExt as _;
use hyper::StatusCode;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::inputs::Reloads;
use super::pod;
use super::problems::{Problems, Topic};
use crate::config::OPERATOR_FILE;
use crate::engine::policy::RETRY_INTERVAL;
use crate::engine::verdict::Finding;
use crate::report::output::print_error;
use crate::root::cluster::{Cluster, ClusterEndpoint, ClusterInputs};
use crate::root::keys::store::{self, SecretStore};
use crate::root::kubernetes::objects::Objects;
use crate::root::kubernetes::{API_TIMEOUT, Backoff, Client, Kubeconfig, is_refused};
use crate::root::on_own_thread;
use crate::root::state::{self, ApiAccess, Enrolment, File, Writer};
use crate::root::user::Account;
use crate::support::text::list;

/// How often the stored cluster state is recomputed without a watch event. This must be one minute,
/// because [`Cluster::count_minute`] measures time by counting its calls.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// The time for a repair of the Secrets, during which the watches are not read.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(
    node: &Enrolment,
    agent: Account,
    problems: &Problems,
    mut reloads: Reloads,
) -> Infallible {
    let mut watcher = Watcher {
        node,
        agent,
        problems,
        next_check: Instant::now() + CHECK_INTERVAL,
    };
    loop {
        // Restart the watches at once if the server, the CA, the credentials or a setting changes.
        let before = local_inputs(node);
        let changed = async {
            while local_inputs(node) == before {
                reloads.changed().await.expect("the reconciles never end");
            }
        };
        tokio::select! {
            () = changed => {}
            never = watcher.repeat_sessions() => match never {},
        }
    }
}

/// The local data whose change restarts the API watches: the CA, the operator's settings, the
/// marker that the node has joined, and the kubeconfig.
fn local_inputs(node: &Enrolment) -> Vec<Option<Vec<u8>>> {
    let ca = Kubeconfig::of(&node.access).ok().map(|usable| usable.ca);
    let mut inputs = vec![
        ca,
        File::Accepted.read().ok().flatten(),
        File::Joined.read().ok().flatten(),
    ];
    if let ApiAccess::Machine { kubeconfig } = &node.access {
        inputs.push(state::read(&kubeconfig.to_string_lossy()).ok().flatten());
    }
    inputs
}

struct Watcher<'a> {
    node: &'a Enrolment,
    agent: Account,
    problems: &'a Problems,
    next_check: Instant,
}

impl Watcher<'_> {
    async fn repeat_sessions(&mut self) -> Infallible {
        if !self.node.has_credentials() && !File::Joined.exists() {
            print_error("waiting until this node has joined a cluster");
            for topic in [Topic::Membership, Topic::Api, Topic::Rbac, Topic::Secret] {
                self.problems.update(topic, &Ok(()));
            }
            return pending().await;
        }
        let mut backoff = Backoff::default();
        loop {
            let began = Instant::now();
            let kubeconfig = Kubeconfig::of(&self.node.access);
            self.problems.update(Topic::Membership, &kubeconfig);
            let ended = match kubeconfig {
                Ok(kubeconfig) => self.session(&kubeconfig, &mut backoff).await,
                Err(_) => Ok(()),
            };
            if let Err(error) = ended {
                // Use the longest backoff after a 403. If only one watch is forbidden, events from
                // the others keep resetting the backoff, which would cause a retry every second.
                if is_refused(&error, StatusCode::FORBIDDEN) {
                    backoff = Backoff(RETRY_INTERVAL);
                }
                self.report_failure(error.context("cannot follow the API"), &backoff)
                    .await;
                // When an apiserver fails, all its clients reconnect at once. Wait a random time,
                // so that more urgent clients reach the remaining apiservers first.
                if began.elapsed() > CHECK_INTERVAL {
                    sleep(rand::random_range(Duration::ZERO..CHECK_INTERVAL / 4)).await;
                }
            }
            sleep(backoff.next()).await;
        }
    }

    async fn report_failure(&self, error: anyhow::Error, backoff: &Backoff) {
        // Watches break routinely, when an apiserver fails or the redirect starts, so normally only
        // log the error. Add it to the node's verdict if it persists, if it is a 401, or if this
        // node has never read the API.
        let is_first = !File::Cluster.exists();
        let is_refusal = is_refused(&error, StatusCode::UNAUTHORIZED);
        if is_first || is_refusal || backoff.0 >= RETRY_INTERVAL {
            self.problems.update::<()>(Topic::Api, &Err(error));
        } else {
            print_error(&format!("{error:#}"));
        }
        // In the Helm chart's pod, the agent's configuration is not generated until the cluster
        // file exists. Write an empty file, so that the agent can start and report the failure.
        if is_first
            && self.node.is_pod()
            && let Ok(writer) = Writer::lock(self.agent.group).await
        {
            let _ = writer.write(File::Cluster, Some(b"{}"));
        }
    }

    async fn session(&mut self, kubeconfig: &Kubeconfig, backoff: &mut Backoff) -> Result<()> {
        let (client, mut objects) = self.fetch(kubeconfig).await?;
        self.problems
            .update(Topic::Rbac, &self.check_rbac(&objects));
        self.repair_secret(&client, &objects).await;
        self.store(kubeconfig, &client, &objects).await?;
        // Do not watch if RBAC forbids it; the caller then polls. Also poll if this API client
        // bypasses the agent. Nothing would reset its connection if its apiserver lost etcd, so the
        // watch would be stuck on that apiserver.
        if !objects.has_rbac() || client.bypasses_agent {
            return Ok(());
        }

        let mut changes = pin!(objects.watch(&client, &self.node.access).await?);
        let began = Instant::now();
        loop {
            // If the cluster's API address cannot be redirected, recheck it less and less often:
            // the result rarely changes, and each check costs several TLS handshakes.
            if matches!(
                Cluster::last_known().endpoint,
                ClusterEndpoint::Refused { .. }
            ) {
                self.next_check = self.next_check.max(Instant::now() + began.elapsed());
            }
            match timeout_at(self.next_check, changes.try_next()).await {
                Ok(change) => match change?.flatten() {
                    Some(change) => {
                        // The first event shows that the watches work.
                        *backoff = Backoff::default();
                        objects.apply(change);
                    }
                    None => return Ok(()),
                },
                // Repair the Secret only on the timer, not after a watch event. Each repair causes
                // an event, so two pods that disagree would overwrite the Secret in a tight loop.
                Err(_) => self.repair_secret(&client, &objects).await,
            }
            self.store(kubeconfig, &client, &objects).await?;
        }
    }

    /// Reads all API objects that the node needs, and returns them with the client to keep using.
    ///
    /// Requests normally pass through the agent. But an agent with a wrong list of apiservers may
    /// never reach one that could correct the list. So if the read fails, is slow or omits a known
    /// apiserver, this function also asks the load balancer directly, and prefers that response.
    async fn fetch(&self, kubeconfig: &Kubeconfig) -> Result<(Client, Objects)> {
        let (known, access) = (Cluster::last_known(), &self.node.access);
        let (own, apiservers) = (kubeconfig.clone(), known.apiservers());
        let client = self.client(move || Client::new(&own, &apiservers)).await?;
        let mut usual = pin!(async {
            let objects = Objects::fetch(&client, access).await?;
            anyhow::Ok((client, objects))
        });
        let Some(server) = known.endpoint.server() else {
            return usual.await;
        };
        let first = match timeout(API_TIMEOUT, &mut usual).await {
            Ok(Ok((client, objects))) if known.listed.is_subset(&objects.listed) => {
                return Ok((client, objects));
            }
            doubtful => doubtful,
        };

        let own = kubeconfig.clone();
        let direct = self
            .client(move || Client::of_load_balancer(&own, server))
            .await?;
        if let Ok(objects) = Objects::fetch(&direct, access).await {
            return Ok(match first {
                Ok(Ok((client, same))) if same.listed == objects.listed => (client, objects),
                _ => (direct, objects),
            });
        }
        let (client, mut objects) = match first {
            Ok(answer) => answer?,
            Err(_) => usual.await?,
        };
        // The load balancer could not confirm the list of apiservers that was read through the
        // agent. If that list shares no address with the saved one, keep the saved one: with a
        // wrong list, this node might never reach the API again.
        if !known.listed.is_empty() && known.listed.is_disjoint(&objects.listed) {
            objects.listed = known.listed;
        }
        Ok((client, objects))
    }

    /// Builds the client on another thread, so that a hanging `exec` plugin cannot block the
    /// reconcile loop.
    async fn client(
        &self,
        make: impl FnOnce() -> Result<Client> + Send + 'static,
    ) -> Result<Client> {
        let mut client = pin!(on_own_thread(make));
        if let Ok(client) = timeout(RETRY_INTERVAL, &mut client).await {
            return client?;
        }
        // Report the hang and keep waiting. A retry would only start another process that hangs.
        let finding = Finding::degraded(
            "the `exec` program of the kubeconfig hangs",
            "repair that program, and run `systemctl restart prismesh-root`",
        );
        self.problems.update::<()>(Topic::Api, &Err(finding.into()));
        client.await?
    }

    fn check_rbac(&self, objects: &Objects) -> Result<()> {
        if objects.has_rbac() {
            return Ok(());
        }
        let remedy = if self.node.is_pod() {
            "run `helm upgrade --reuse-values`, which restores the RBAC roles"
        } else {
            "run `prismesh enable` on a control-plane node, or here with --admin-kubeconfig"
        };
        bail!(Finding::degraded(
            "this node has no RBAC permissions yet to read the keys and to watch the apiservers",
            remedy,
        ))
    }

    /// Restores the Secrets that hold the gossip keys if they are empty or damaged. Only the Helm
    /// chart's control-plane pods do this.
    async fn repair_secret(&self, client: &Client, objects: &Objects) {
        let (
            ApiAccess::Pod {
                manages_keys: true, ..
            },
            Some(secret),
        ) = (&self.node.access, &objects.secret)
        else {
            return;
        };
        let repair = async {
            // The sealing key, which encrypts the signing keyring, has a separate Secret. Restore
            // that too, or the next pod would generate a new key that cannot decrypt the keyring.
            pod::fetch_sealing_key(client, self.node, self.agent).await?;
            pod::fill_secret(client, self.node, secret).await
        };
        let result = timeout(REPAIR_TIMEOUT, repair)
            .await
            .unwrap_or_else(|_| Err(anyhow!("the API answers too slowly")))
            .map_err(|error| self.about_secret(&error));
        self.problems.update(Topic::Repair, &result);
    }

    /// Saves the cluster state, the token for `/readyz` probes and the Secret to files. The root
    /// service's reconcile loop reads these files, and never asks the API itself.
    async fn store(
        &mut self,
        kubeconfig: &Kubeconfig,
        client: &Client,
        objects: &Objects,
    ) -> Result<()> {
        // Prefer the last valid copy of the operator's config file. In a new pod, that copy does
        // not exist yet.
        let operator = if File::Accepted.exists() {
            state::read_settings(&File::Accepted.path())?
        } else {
            state::read_settings(OPERATOR_FILE)?
        };
        let mut cluster = Cluster::last_known();
        let before = cluster.listed.clone();
        cluster
            .update(&ClusterInputs {
                enrolment: self.node,
                kubeconfig,
                operator: &operator,
                objects,
            })
            .await;
        if Instant::now() >= self.next_check {
            self.next_check = Instant::now() + CHECK_INTERVAL;
            cluster.count_minute(&kubeconfig.ca).await;
        }

        let writer = Writer::lock(self.agent.group).await?;
        // If the node has left the cluster meanwhile, do not recreate the files of that cluster.
        ensure!(self.node.has_credentials(), "the kubeconfig is deleted");
        writer.write(File::Cluster, Some(&cluster.to_json()?))?;
        if cluster.listed != before {
            print_error(&format!(
                "the Service lists the apiservers [{}]",
                list(&cluster.listed)
            ));
        }
        // If the API has no token for `/readyz` probes, keep the saved one, which may still work.
        if let Some(token) = objects.probe_token() {
            writer.write(File::ProbeToken, Some(&token))?;
        }
        let copied = self.copy_secret(&writer, client, objects);
        self.problems.update(
            Topic::Secret,
            &copied.map_err(|error| self.about_secret(&error)),
        );
        self.problems.update(Topic::Api, &Ok(()));
        Ok(())
    }

    fn copy_secret(&self, writer: &Writer, client: &Client, objects: &Objects) -> Result<()> {
        let Some(secret) = &objects.secret else {
            return Ok(());
        };
        let usable = store::usable(secret, self.node);
        if let Ok(Some(shared)) = &usable
            && writer.write(File::Secret, Some(&shared.to_json()?))?
        {
            print_error(&format!(
                "has copied the Secret, with the keys {}",
                list(shared.keyring(None)?.key_ids())
            ));
        }
        store::check_can_change(secret, &SecretStore::new(client, &self.node.access).name)?;
        // Check that the workers' verify-only keyring matches the signing keyring. Only
        // control-plane nodes do this, because only they can decrypt the signing keyring.
        if let Some(shared) = usable.context("the Secret is rejected")?
            && let Ok(Some(key)) = store::sealing_key(self.node)
            && let Ok(Some(repaired)) = store::repaired(secret, &key)
        {
            ensure!(
                repaired == shared,
                "the Secret's verify-only keyring does not fit its signing keyring"
            );
        }
        Ok(())
    }

    fn about_secret(&self, error: &anyhow::Error) -> anyhow::Error {
        anyhow!(Finding::degraded(
            format!("{error:#}; this node keeps its keys"),
            store::remedy(self.node)
        ))
    }
}
