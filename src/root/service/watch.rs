//! Watches the Kubernetes API, and saves the cluster state, the gossip keys and the probe token to
//! files.
//!
//! A *session* reads the API objects that prismesh needs, and then watches them for 20 to 30
//! minutes. If RBAC forbids watching, the session ends after the reads, and the next one begins
//! within a minute.
//!
//! Requests normally pass through the agent, so a wrong list of apiservers could keep this node
//! from ever reading the right one. A session therefore asks the load balancer about a changed
//! list, and prefers its answer. While the load balancer is silent, a partial change is saved as
//! *unconfirmed*, and the source of a [foreign](ListChange::Foreign) list is ignored.

use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::TryStreamExt as _;
use hyper::StatusCode;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::info;

use super::chart;
use super::probe_token::TokenReview;
use crate::config::{OPERATOR_FILE, Settings};
use crate::protection::verdict::Finding;
use crate::root::cluster::{Cluster, ClusterEndpoint, ClusterInputs, ListChange};
use crate::root::keys::store::{self, SecretStore};
use crate::root::kubernetes::objects::Objects;
use crate::root::kubernetes::{
    API_TIMEOUT, Backoff, Client, Kubeconfig, WRITE_TIMEOUT, is_refused,
};
use crate::root::node::state::{self, ApiAccess, Enrolment, File, Reloads, Writer};
use crate::root::node::user::Account;
use crate::root::problems::{Problems, Topic};
use crate::support::text::list;
use crate::world::real::on_own_thread;

/// How often the stored cluster state is recomputed without a watch event. This must be one minute,
/// because [`Cluster::count_minute`] measures time by counting its calls.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// The pause between two attempts to have an unconfirmed list confirmed.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(20);
/// A starting apiserver denies requests until it has read the RBAC roles. A node that had its
/// permissions before therefore reports a denial only after this time.
const DENIAL_GRACE: Duration = Duration::from_secs(15);
/// The time for a repair of the Secrets, during which the watches are not read.
const REPAIR_TIMEOUT: Duration = WRITE_TIMEOUT;
/// After an established watch has failed, the nodes spread their next attempts over this time.
const RECONNECT_SPREAD: Duration = Duration::from_secs(15);
/// A watch that has lasted for this long counts as established.
const ESTABLISHED_TIME: Duration = Duration::from_mins(1);
/// A kubeconfig's `exec` program that takes longer than this is reported as hung.
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(
    node: &Enrolment,
    agent: Account,
    problems: &Problems,
    mut reloads: Reloads,
) -> ! {
    let mut watcher = Watcher {
        node,
        agent,
        problems,
        started: Instant::now(),
        next_check: Instant::now() + CHECK_INTERVAL,
        denied_since: None,
        token_review: TokenReview::default(),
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
            never = watcher.repeat_sessions() => never,
        }
    }
}

/// The local data whose change restarts the API watches: the token, the CA, the operator's settings,
/// the marker that the node has joined, and the kubeconfig.
fn local_inputs(node: &Enrolment) -> Vec<Option<Vec<u8>>> {
    let usable = Kubeconfig::of(&node.access).ok();
    let mut inputs = vec![
        usable.as_ref().and_then(Kubeconfig::token),
        usable.map(|usable| usable.ca),
        File::Accepted.read().ok().flatten(),
        File::Joined.read().ok().flatten(),
    ];
    if let ApiAccess::Machine { kubeconfig } = &node.access {
        inputs.push(state::read(&kubeconfig.to_string_lossy()).ok().flatten());
    }
    inputs
}

/// The last valid copy of the operator's config file. In a new pod, that copy does not exist yet.
fn operator_settings() -> Result<Settings> {
    if File::Accepted.exists()? {
        state::read_settings(&File::Accepted.path())
    } else {
        state::read_settings(OPERATOR_FILE)
    }
}

/// The API objects of a session, and the client that has read them.
struct Reading {
    client: Client,
    objects: Objects,
    /// Set if the list is unconfirmed: the client of the load balancer that has not answered.
    silent_load_balancer: Option<Rc<Client>>,
}

impl Reading {
    fn new(client: Client, objects: Objects) -> Reading {
        Reading {
            client,
            objects,
            silent_load_balancer: None,
        }
    }
}

enum SessionEnd {
    Complete,
    /// RBAC has denied reading some objects, so they were not watched.
    Denied,
}

struct Watcher<'a> {
    node: &'a Enrolment,
    agent: Account,
    problems: &'a Problems,
    started: Instant,
    next_check: Instant,
    /// Since when each session has been denied a permission.
    denied_since: Option<Instant>,
    token_review: TokenReview,
}

impl Watcher<'_> {
    async fn repeat_sessions(&mut self) -> ! {
        if !self.node.has_credentials() && matches!(File::Joined.exists(), Ok(false)) {
            info!("waiting until this node has joined a cluster");
            for topic in [
                Topic::Membership,
                Topic::Api,
                Topic::Rbac,
                Topic::Secret,
                Topic::ProbeToken,
            ] {
                self.problems.update(topic, &Ok(()));
            }
            pending::<!>().await;
        }
        let mut backoff = Backoff::default();
        loop {
            let began = Instant::now();
            let kubeconfig = Kubeconfig::of(&self.node.access);
            self.problems.update(Topic::Membership, &kubeconfig);
            let ended = match kubeconfig {
                Ok(kubeconfig) => self.session(&kubeconfig, &mut backoff).await,
                Err(_) => Ok(SessionEnd::Complete),
            };
            // Use the longest backoff after a 403. If only one watch is forbidden, events from the
            // others keep resetting the backoff, which would cause a retry every second.
            match &ended {
                Ok(SessionEnd::Denied) => {}
                Err(error) if is_refused(error, StatusCode::FORBIDDEN) => {
                    self.denied_since.get_or_insert_with(Instant::now);
                    backoff = Backoff(Backoff::MAX);
                }
                Ok(SessionEnd::Complete) | Err(_) => self.denied_since = None,
            }
            if let Err(error) = ended {
                self.report_failure(error.context("cannot follow the API"), &backoff)
                    .await;
                // When an apiserver fails, all its clients reconnect at once. Wait a random time,
                // so that more urgent clients reach the remaining apiservers first.
                if began.elapsed() > ESTABLISHED_TIME {
                    sleep(rand::random_range(Duration::ZERO..RECONNECT_SPREAD)).await;
                }
            }
            sleep(backoff.next()).await;
        }
    }

    async fn report_failure(&self, error: anyhow::Error, backoff: &Backoff) {
        // Watches break routinely, when an apiserver fails or the redirect starts, so normally only
        // log the error. Add it to the node's verdict if it persists, if it is a 401, or if this
        // node has never read the API. A new pod has not had the time for that yet.
        let is_new_pod = self.node.is_pod() && self.started.elapsed() < chart::FIRST_READ_TIME;
        let is_first = matches!(File::Cluster.exists(), Ok(false)) && !is_new_pod;
        let is_refusal = is_refused(&error, StatusCode::UNAUTHORIZED);
        let persists = backoff.0 >= Backoff::MAX && !self.is_newly_denied();
        if is_first || is_refusal || persists {
            self.problems.update::<()>(Topic::Api, &Err(error));
        } else {
            info!("{error:#}");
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

    fn is_newly_denied(&self) -> bool {
        self.denied_since
            .is_some_and(|since| since.elapsed() < DENIAL_GRACE)
    }

    async fn session(
        &mut self,
        kubeconfig: &Kubeconfig,
        backoff: &mut Backoff,
    ) -> Result<SessionEnd> {
        let mut reading = self.fetch(kubeconfig).await?;
        let has_rbac = reading.objects.has_rbac();
        if !has_rbac {
            self.denied_since.get_or_insert_with(Instant::now);
        }
        if has_rbac || !File::Secret.exists()? || !self.is_newly_denied() {
            self.problems
                .update(Topic::Rbac, &self.check_rbac(&reading.objects));
        }
        self.repair_secret(&reading.client, &reading.objects).await;
        self.store(kubeconfig, &reading).await?;
        if !has_rbac {
            return Ok(SessionEnd::Denied);
        }
        // Poll if this API client bypasses the agent. Nothing would reset its connection if its
        // apiserver lost etcd, so the watch would be stuck on that apiserver.
        if reading.client.bypasses_agent {
            return Ok(SessionEnd::Complete);
        }

        // End the session when the load balancer is back, so that the next one confirms the list.
        let (node, silent) = (self.node, reading.silent_load_balancer.clone());
        let load_balancer_is_back = async {
            let Some(direct) = silent else {
                pending::<!>().await;
            };
            loop {
                sleep(CONFIRMATION_INTERVAL).await;
                if Objects::fetch(&direct, &node.access).await.is_ok() {
                    return;
                }
            }
        };
        tokio::select! {
            ended = self.watch(kubeconfig, &mut reading, backoff) => ended?,
            () = load_balancer_is_back => {}
        }
        Ok(SessionEnd::Complete)
    }

    /// Stores each change, until a watch ends or delivers a foreign list.
    async fn watch(
        &mut self,
        kubeconfig: &Kubeconfig,
        reading: &mut Reading,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let access = &self.node.access;
        let mut changes = pin!(reading.objects.watch(&reading.client, access).await?);
        let began = Instant::now();
        let last_pause = backoff.0;
        loop {
            // If the cluster's API address cannot be redirected, recheck it less and less often:
            // the result rarely changes, and each check costs several TLS handshakes.
            if matches!(
                Cluster::last_known()?.endpoint,
                ClusterEndpoint::Refused { .. }
            ) {
                self.next_check = self.next_check.max(Instant::now() + began.elapsed());
            }
            match timeout_at(self.next_check, changes.try_next()).await {
                Ok(change) => match change?.flatten() {
                    Some(change) => {
                        // The first event shows that the watches work.
                        *backoff = Backoff::default();
                        reading.objects.apply(change);
                    }
                    None => return Ok(()),
                },
                Err(_) => {
                    // Repair the Secret only on the timer, not after a watch event. Each repair
                    // causes an event, so two pods that disagree would overwrite the Secret in a
                    // tight loop.
                    self.repair_secret(&reading.client, &reading.objects).await;
                    reading.objects.poll_endpoints(&reading.client).await?;
                }
            }
            // Leave a foreign list to the next session, which asks the load balancer. Do not ask
            // about a partial change, or all nodes would do so whenever an apiserver restarts.
            let known = Cluster::last_known()?;
            if known.compare(&reading.objects.listed, &operator_settings()?) == ListChange::Foreign
            {
                // Keep the backoff, or a writer of foreign lists could start a session on every
                // node each second.
                *backoff = Backoff(last_pause);
                return Ok(());
            }
            self.store(kubeconfig, reading).await?;
        }
    }

    /// Reads all API objects that the node needs. Also asks the load balancer if that read fails or
    /// is slow, or if the list has changed or is unconfirmed.
    ///
    /// # Errors
    /// Nothing answers, or the only answer has a foreign list.
    async fn fetch(&self, kubeconfig: &Kubeconfig) -> Result<Reading> {
        let (known, access) = (Cluster::last_known()?, &self.node.access);
        let operator = operator_settings()?;
        let change = |reading: &Reading| known.compare(&reading.objects.listed, &operator);
        let (own, apiservers) = (known.with_verified_name(kubeconfig), known.apiservers());
        let client = self.client(move || Client::new(&own, &apiservers)).await?;
        let mut usual = pin!(async {
            let objects = Objects::fetch(&client, access).await?;
            anyhow::Ok(Reading::new(client, objects))
        });
        let first = match timeout(API_TIMEOUT, &mut usual).await {
            Ok(Ok(reading)) if change(&reading) == ListChange::None && !known.is_unconfirmed => {
                return Ok(reading);
            }
            doubtful => doubtful,
        };

        let mut silent = None;
        let published = match &first {
            Ok(Ok(reading)) => reading.objects.servers(),
            _ => Vec::new(),
        };
        for server in known
            .witnesses(self.node, kubeconfig, &operator, published)
            .await?
        {
            let own = kubeconfig.clone();
            let direct = self
                .client(move || Client::of_load_balancer(&own, &server))
                .await?;
            if let Ok(objects) = Objects::fetch(&direct, access).await {
                let client = match first {
                    Ok(Ok(same)) if same.objects.listed == objects.listed => same.client,
                    _ => direct,
                };
                return Ok(Reading::new(client, objects));
            }
            silent.get_or_insert(Rc::new(direct));
        }

        let mut reading = match first {
            Ok(answer) => answer?,
            Err(_) => usual.await?,
        };
        match change(&reading) {
            ListChange::Foreign => bail!(self.about_foreign_list(&known, &reading.objects)),
            ListChange::None if !known.is_unconfirmed => {}
            ListChange::None | ListChange::Partial => reading.silent_load_balancer = silent,
        }
        Ok(reading)
    }

    fn about_foreign_list(&self, known: &Cluster, objects: &Objects) -> Finding {
        let remedy = if self.node.is_pod() {
            "replace this pod"
        } else {
            "run `prismesh enable --apiserver IP:PORT` with one of them"
        };
        Finding::degraded(
            format!(
                "this node keeps the apiservers [{}], because no load balancer confirms the list [{}]",
                list(&known.listed),
                list(&objects.listed)
            ),
            format!(
                "if that list has your apiservers, repair the load balancer, or {remedy}. If their etcd was abandoned at a restore, stop them"
            ),
        )
    }

    /// Builds the client on another thread, so that a hanging `exec` plugin cannot block the
    /// reconcile loop.
    async fn client(
        &self,
        make: impl FnOnce() -> Result<Client> + Send + 'static,
    ) -> Result<Client> {
        let mut client = pin!(on_own_thread(make));
        if let Ok(client) = timeout(CREDENTIALS_TIMEOUT, &mut client).await {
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
            chart::fetch_sealing_key(client, self.node, self.agent).await?;
            chart::fill_secret(client, self.node, secret).await
        };
        let result = timeout(REPAIR_TIMEOUT, repair)
            .await
            .unwrap_or_else(|_| Err(anyhow!("the API answers too slowly")))
            .map_err(|error| self.about_secret(&error));
        self.problems.update(Topic::Repair, &result);
    }

    /// Saves the cluster state, the token for `/readyz` probes and the Secret to files. The root
    /// service's reconcile loop reads these files, and never asks the API itself.
    async fn store(&mut self, kubeconfig: &Kubeconfig, reading: &Reading) -> Result<()> {
        let (client, objects) = (&reading.client, &reading.objects);
        let operator = operator_settings()?;
        let mut cluster = Cluster::last_known()?;
        let before = cluster.listed.clone();
        cluster.is_unconfirmed = reading.silent_load_balancer.is_some();
        cluster
            .update(&ClusterInputs {
                enrolment: self.node,
                kubeconfig,
                operator: &operator,
                objects,
            })
            .await?;
        if Instant::now() >= self.next_check {
            self.next_check = Instant::now() + CHECK_INTERVAL;
            let misrouted = self.problems.misrouted().addresses;
            cluster.count_minute(&kubeconfig.ca, &misrouted).await;
        }

        let writer = Writer::lock(self.agent.group).await?;
        // If the node has left the cluster meanwhile, do not recreate the files of that cluster.
        ensure!(self.node.has_credentials(), "the kubeconfig is deleted");
        writer.write(File::Cluster, Some(&cluster.to_json()?))?;
        if cluster.listed != before {
            info!(apiservers = %list(&cluster.listed), "the list of the Service changed");
        }
        let copied = self.copy_secret(&writer, client, objects);
        self.problems.update(
            Topic::Secret,
            &copied.map_err(|error| self.about_secret(&error)),
        );
        self.problems.update(Topic::Api, &Ok(()));
        drop(writer);

        // If the API has no token for `/readyz` probes, keep the saved one, which may still work.
        if let Some(token) = objects.probe_token() {
            let saved = self
                .token_review
                .save(token, self.node, kubeconfig, &cluster, self.agent)
                .await;
            // A token that no apiserver asks for is no loss.
            let is_needed = File::NeedsToken.exists()?;
            self.problems
                .update(Topic::ProbeToken, if is_needed { &saved } else { &Ok(()) });
        } else {
            self.problems.update(Topic::ProbeToken, &Ok(()));
        }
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
            let keys = list(shared.keyring(None)?.key_ids());
            info!(%keys, "copied the Secret");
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
