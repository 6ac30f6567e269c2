//! What `enable` finds out and checks, before it changes the node.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use hyper::StatusCode;

use super::options::Options;
use super::publish::Publisher;
use crate::config::{HostPort, OPERATOR_FILE, Settings};
use crate::protection::verdict::Level;
use crate::report::output::print_error;
use crate::root::cluster::{Cluster, ClusterEndpoint, ClusterInputs};
use crate::root::keys::secret::Shared;
use crate::root::keys::store;
use crate::root::kubernetes::objects::Objects;
use crate::root::kubernetes::{
    APISERVER_NAME, Cause, Client, Kubeconfig, TransportError, cluster_info, is_anonymous,
    is_of_api, is_refused, rights,
};
use crate::root::node::clients::{Process, is_same_file, kubelet_file};
use crate::root::node::installers::kubelet_kubeconfig;
use crate::root::node::state::{self, ApiAccess, Enrolment, File};
use crate::root::node::user::Account;
use crate::root::redirect::check_no_other_agent;
use crate::root::service::desired::{Node, desired};
use crate::root::service::{probe_token, reconcile};
use crate::world::real::exists;

pub(super) type FileContents = Vec<(File, Option<Vec<u8>>)>;

pub(super) struct Plan {
    pub(super) node: Enrolment,
    operator: Settings,
    kubeconfig: Kubeconfig,
    /// The API client. It uses an administrator's credentials, if any were found.
    client: Client,
    objects: Objects,
    cluster: Cluster,
    /// Whether the apiservers refuse anonymous health probes. `enable` checks this so that the
    /// agent has a token from its first start.
    needs_token: bool,
    /// The cluster's probe token, if it is known to have no further rights.
    probe_token: Option<String>,
}

impl Plan {
    /// Works out how to enable prismesh on this node.
    ///
    /// # Errors
    /// The node would be unprotected, or a redirect would break clients.
    pub(super) async fn new(options: &Options) -> Result<Plan> {
        let operator = state::read_settings(OPERATOR_FILE)?;
        ensure!(
            operator.keyring.is_none(),
            "{OPERATOR_FILE} names a keyring, but an enabled node takes its keys from the cluster's Secret. \
             Remove the setting `keyring` to go on"
        );
        // Accept listeners that belong to the agent's account, or to root, because systemd opens
        // the agent's sockets as root. Any other owner means that another agent runs. If the
        // account does not exist yet, only root is accepted.
        check_no_other_agent(
            &operator,
            &[0, Account::if_created()?.unwrap_or_default().user],
        )?;
        let (node, path) = enrolment(options)?;
        if node.choices.service_account_key.is_some() {
            store::sealing_key(&node)?;
        }
        let mut cluster = Cluster::last_known()?;
        if matches!(cluster.endpoint, ClusterEndpoint::Refused { .. }) {
            cluster.endpoint = ClusterEndpoint::Unknown;
        }
        let mut apiservers = cluster.apiservers();
        apiservers.extend(options.apiserver);

        let kubeconfig = match (&options.endpoint, &options.token) {
            _ if node.has_credentials() => Kubeconfig::of(&node.access)?,
            (Some(endpoint), Some(token)) => {
                // Discard the cached state, because the join arguments may name a different
                // cluster.
                cluster = Cluster::default();
                cluster_info::discover(endpoint, &apiservers, token, &options.pins).await?
            }
            _ => bail!(
                "this machine is not a node of a cluster: {} does not exist. Join it first, or give the arguments of \
                 `kubeadm join`, or name its kubeconfig with --kubeconfig",
                path.display()
            ),
        };
        let admin = kubeconfig.administrator(options.admin_kubeconfig.as_deref())?;
        // Also try the server in kubelet's kubeconfig, if it is an IP address. On a control-plane
        // node, that is the local apiserver, which works without the load balancer.
        apiservers.extend(
            kubeconfig
                .server
                .to_string()
                .parse::<std::net::SocketAddr>(),
        );
        let mut client = Client::new(&admin.via(options.apiserver), &apiservers)?;
        let mut objects = Objects::fetch(&client, &node.access).await;
        // After a 401, retry with the node's own credentials: the certificate in the installer's
        // admin.conf may have expired.
        if options.admin_kubeconfig.is_none()
            && matches!(&objects, Err(error) if is_refused(error, StatusCode::UNAUTHORIZED))
        {
            client = Client::new(&kubeconfig.clone().via(options.apiserver), &apiservers)?;
            objects = Objects::fetch(&client, &node.access).await;
        }
        let objects = objects.map_err(|error| add_advice(error, &node))?;

        cluster
            .update(&ClusterInputs {
                enrolment: &node,
                kubeconfig: &kubeconfig,
                operator: &operator,
                objects: &objects,
            })
            .await?;
        let listed: Vec<_> = cluster.listed.iter().copied().collect();
        let name = cluster.verified_name().unwrap_or(APISERVER_NAME.to_owned());
        let needs_token = probe_token::is_needed(&kubeconfig.ca, &name, &listed).await;
        // The root service repeats this review, and reports its result.
        let mut probe_token = None;
        if let Some(token) = objects.probe_token() {
            let own = cluster
                .with_verified_name(&kubeconfig)
                .via(options.apiserver);
            if let Ok(None) = rights::excess(&token, own, &listed).await {
                probe_token = Some(token);
            }
        }
        let plan = Plan {
            probe_token,
            needs_token: needs_token.unwrap_or(false),
            node,
            operator,
            kubeconfig,
            client,
            objects,
            cluster,
        };
        plan.check(options).await?;
        Ok(plan)
    }

    async fn check(&self, options: &Options) -> Result<()> {
        let (choices, cluster) = (&self.node.choices, &self.cluster);
        if let Some(finding) = cluster.endpoint.finding(choices.pods)
            && finding.level == Level::Unprotected
        {
            bail!(finding);
        }
        ensure!(
            !choices.pods || cluster.cluster_ip.is_some(),
            "--pods needs the ClusterIP, which is unknown"
        );
        if cluster.own_apiserver.is_none() {
            ensure!(
                !options.given.control_plane,
                "--control-plane is for control-plane nodes, and no apiserver that the Service `kubernetes` lists answers on this node"
            );
        } else if choices.control_plane {
            ensure!(
                cluster.endpoint.redirect().is_some(),
                "--control-plane needs a working redirect, and this node would have none; give --no-control-plane"
            );
        }
        if let (Some(kubelet), Some(server)) = (Process::kubelet()?, cluster.endpoint.server())
            && server == self.kubeconfig.server
        {
            kubelet
                .check_no_proxy(&server)
                .context("kubelet would not be protected")?;
        }
        self.changed_files().await.map(drop)
    }

    /// Creates or repairs prismesh's Secrets and RBAC roles, if the credentials allow that. Returns
    /// what changed.
    ///
    /// A write that the API refuses is no error, because admission webhooks often fail in an outage.
    /// Clients are protected all the same, and the verdict says what is missing.
    pub(super) async fn publish(&mut self, options: &Options) -> Result<Vec<String>> {
        let mut changed = Vec::new();
        let is_given = options.admin_kubeconfig.is_some();
        match self.write_objects(options, &mut changed).await {
            Err(error) if is_given && is_refused(&error, StatusCode::FORBIDDEN) => {
                return Err(error
                    .context("the user of --admin-kubeconfig may not create Roles and Secrets"));
            }
            Err(error) if is_of_api(&error) => print_error(&format!(
                "warning: {error:#}. Run `prismesh enable` again when the API accepts that"
            )),
            written => written?,
        }
        Ok(changed)
    }

    async fn write_objects(&mut self, options: &Options, changed: &mut Vec<String>) -> Result<()> {
        let publisher = Publisher {
            client: &self.client,
            node: &self.node,
            has_apiserver: self.cluster.has_apiserver(&self.operator),
            cluster: self.operator.cluster.as_deref(),
            is_dry_run: options.dry_run,
        };
        match publisher.check_may_read_roles().await {
            Err(error)
                if options.admin_kubeconfig.is_none()
                    && is_refused(&error, StatusCode::FORBIDDEN) =>
            {
                return Ok(());
            }
            checked => checked?,
        }
        let (secret, has_changed) = publisher.secret().await?;
        self.objects.secret = Some(secret);
        if has_changed {
            changed.push("the Secret".to_owned());
        }
        if publisher.rbac().await? {
            changed.push("the RBAC roles".to_owned());
        }
        // The token never expires, and every kubelet can read it, so create it only if it is needed.
        // A policy may forbid it.
        if self.needs_token && self.operator.probe_token_file.is_none() {
            match publisher.probe_token().await {
                Ok(true) => changed.push("the probe token".to_owned()),
                Ok(false) => {}
                Err(error) => print_error(&format!(
                    "warning: {error:#}. An apiserver refuses anonymous probes, so allow that Secret, or set `probe-token-file`"
                )),
            }
        }
        Ok(())
    }

    /// The server to write into the kubeconfigs of kubelet, the scheduler and the controller
    /// manager. `None` without `--control-plane`, and on a worker.
    pub(super) fn control_plane_server(&self) -> Option<HostPort> {
        if self.node.choices.control_plane && self.cluster.own_apiserver.is_some() {
            return self.cluster.endpoint.server();
        }
        None
    }

    /// The gossip keys from the cluster's Secret. If the Secret is missing or unusable, returns
    /// those from this node's copy on disk.
    fn secret(&self) -> Result<Option<Shared>> {
        if let Some(secret) = &self.objects.secret
            && let Ok(shared) = store::usable(secret, &self.node)
        {
            return Ok(shared);
        }
        store::copy_unless_damaged()
    }

    /// The files that `enable` writes for the root service.
    pub(super) fn inputs(&self) -> Result<FileContents> {
        let mut files = vec![
            (File::Ca, Some(self.kubeconfig.ca.clone())),
            (
                File::Secret,
                self.secret()?.as_ref().map(Shared::to_json).transpose()?,
            ),
            (File::Cluster, Some(self.cluster.to_json()?)),
        ];
        if self.needs_token {
            files.push((File::NeedsToken, Some(Vec::new())));
        }
        if let Some(token) = &self.probe_token {
            files.push((File::ProbeToken, Some(token.clone().into())));
        }
        if !self.node.has_credentials() {
            files.extend([(File::Joined, None), (File::ProbeToken, None)]);
        }
        files.push((
            File::Enrolment,
            Some(self.node.to_json().context("cannot record the choices")?),
        ));
        Ok(files)
    }

    /// The new content of the saved `enable` options and of the agent's generated config. A file
    /// that would not change is omitted.
    ///
    /// # Errors
    /// The root service would reject the operator's config file.
    pub(super) async fn changed_files(&self) -> Result<FileContents> {
        let mut member = reconcile::membership(&self.node, self.cluster.clone())?;
        member.secret = self.secret()?;
        member.ca.clone_from(&self.kubeconfig.ca);
        let agent = Account::if_created()?.unwrap_or_default();
        let desired = desired(reconcile::observe(Node::Member(member.into())).await);
        desired.problem.map_or(Ok(()), reconcile::ignore_finding)?;
        let mut files = [self.inputs()?, desired.files].concat();
        files.retain(|(file, content)| {
            matches!(file, File::Enrolment | File::Agent)
                && !file.holds(content.as_deref(), agent.group)
        });
        Ok(files)
    }
}

/// Merges `options` over those that an earlier `enable` has saved. Also returns the path of the
/// node's kubeconfig.
fn enrolment(options: &Options) -> Result<(Enrolment, PathBuf)> {
    let previous: Option<Enrolment> = File::Enrolment.read_unless_damaged()?;
    let found = kubelet_kubeconfig()?;
    let kubeconfig = match (
        &options.kubeconfig,
        previous.as_ref().map(|node| &node.access),
    ) {
        (Some(given), _) => given.clone(),
        (None, Some(ApiAccess::Machine { kubeconfig }))
            if exists(kubeconfig)? || !exists(found)? =>
        {
            kubeconfig.clone()
        }
        (None, _) => {
            // The message leaves the other path out, because a local user may have chosen it.
            let named = kubelet_file()?;
            ensure!(
                named == found || is_same_file(&named, found)?,
                "a running kubelet seems to use another kubeconfig than {}. Look the path up in kubelet's unit or \
                 in your installer's settings, and give it with --kubeconfig",
                found.display()
            );
            found.to_owned()
        }
    };
    let node = Enrolment {
        access: ApiAccess::Machine {
            kubeconfig: kubeconfig.clone(),
        },
        choices: options.choices(previous.map(|node| node.choices).unwrap_or_default()),
        redirects_loopback: true,
    };
    Ok((node, kubeconfig))
}

/// Explains the usual reasons why the API cannot be read.
fn add_advice(error: anyhow::Error, node: &Enrolment) -> anyhow::Error {
    let cause = error
        .downcast_ref::<TransportError>()
        .map(|error| error.cause);
    let advice = if is_anonymous(&error) {
        "The apiserver has seen no credentials. Check whether the load balancer terminates TLS"
    } else if is_refused(&error, StatusCode::FORBIDDEN) && !node.has_credentials() {
        "A token gets this right from one `prismesh enable` with an administrator's kubeconfig. Until then, join this \
         node first"
    } else if cause == Some(Cause::NoHttp2) {
        "prismesh needs it: check whether the apiservers have --disable-http2-serving, or the load balancer terminates TLS"
    } else if cause == Some(Cause::Unreachable) {
        "If the load balancer is down, give --apiserver IP:PORT"
    } else {
        return error;
    };
    anyhow::anyhow!("{error:#}. {advice}")
}
