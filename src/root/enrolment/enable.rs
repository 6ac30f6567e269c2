//! `prismesh enable`: records the operator's choices, starts the root service and the agent, and
//! waits for the result.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use hyper::StatusCode;
use k8s_openapi::api::core::v1::{Secret, Service};
use kube::ResourceExt as _;
use kube::core::PartialObjectMeta;
use tokio::signal::unix::{SignalKind, signal};

use super::install::Installation;
use super::systemd::{self, AGENT, ROOT_SERVICE, systemctl};
use super::{command, proof, publish};
use crate::agent::runtime::runtime;
use crate::config::{HostPort, OPERATOR_FILE};
use crate::gossip::crypto::Keyring;
use crate::report::output::{Failure, Text, print, print_error};
use crate::root::clients::kubelet_file;
use crate::root::keys::read_keyring;
use crate::root::keys::secret::Shared;
use crate::root::keys::store::{self, CONTROL_PLANE_FIRST, SecretStore};
use crate::root::kubeconfig::APISERVER_MANIFEST;
use crate::root::kubernetes::{Client, cluster_info, explain, is_refused};
use crate::root::redirect::options::RedirectOptions;
use crate::root::service::desired::{Membership, desired};
use crate::root::service::pass;
use crate::root::state::{self, Access, Enrolment, File, Writer};
use crate::root::user::Account;

const ADMIN_KUBECONFIG: &str = "/etc/kubernetes/admin.conf";
/// kubeadm's annotation of the apiserver's static pod.
const ADVERTISED_ADDRESS: &str = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint";

#[derive(Debug, Args)]
pub(crate) struct Enable {
    #[command(flatten)]
    redirect: RedirectOptions,
    /// Print what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Before the node has joined: the load balancer, as for `kubeadm join`
    #[arg(value_name = "HOST:PORT", requires = "pins", requires = "token", value_parser = host_port)]
    endpoint: Option<HostPort>,
    /// Before the node has joined: a bootstrap token
    #[arg(long, requires = "endpoint")]
    token: Option<String>,
    /// Before the node has joined: the hash of the CA's public key; repeatable
    #[arg(
        long = "discovery-token-ca-cert-hash",
        value_name = "sha256:HEX",
        requires = "endpoint"
    )]
    pins: Vec<String>,
}

fn host_port(text: &str) -> Result<HostPort, &'static str> {
    text.parse().map_err(|_| "write HOST:PORT")
}

impl Enable {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        runtime()?.block_on(self.run())
    }

    async fn run(&self) -> Result<(), Failure> {
        let _lock = command::begin().await?;
        let plan = self.plan().await?;
        let mut changed = plan.installation.paths();
        let mut agent_file = None;
        for (file, content) in plan.changed_files().await? {
            changed.push(file.path());
            if file == File::Agent {
                agent_file = content;
            }
        }
        let needs_restart = !changed.is_empty();
        for unit in [ROOT_SERVICE, AGENT] {
            if !systemd::is_active(unit) || !systemd::is_enabled() {
                changed.push(unit.to_owned());
            }
        }

        if self.dry_run {
            if let Some(text) = agent_file {
                let text = String::from_utf8_lossy(&text);
                print(&format!("{} would be:\n{text}", File::Agent.path()))?;
            }
            if !plan.is_published {
                changed.push("the Secret".to_owned());
            }
            return command::report(&changed, true);
        }

        let before = Before::observe()?;
        let Err(error) = unless_interrupted(plan.carry_out(needs_restart, &mut changed)).await
        else {
            return command::report(&changed, false);
        };
        Err(
            match before.restore(&plan.installation, needs_restart).await {
                Ok(()) => anyhow!("{error:#}. This node is as it was before"),
                Err(second) => anyhow!("{error:#}. The changes could not be undone: {second:#}"),
            }
            .into(),
        )
    }

    async fn plan(&self) -> Result<Plan> {
        let operator = pass::read_settings(OPERATOR_FILE)?;
        // A damaged file is replaced.
        let previous = Enrolment::read().ok().flatten();
        let apiserver = own_apiserver()?;
        let kubeconfig = match apiserver {
            Some(_) => ADMIN_KUBECONFIG.into(),
            None => kubelet_file(),
        };
        let mut node = Enrolment {
            access: Access::Machine { kubeconfig },
            apiserver,
            redirect: None,
            redirect_pods: None,
            was_configured_by_hand: match &previous {
                Some(previous) => previous.was_configured_by_hand,
                None => {
                    File::Agent.exists() && (systemd::is_enabled() || systemd::is_active(AGENT))
                }
            },
        };
        let client = match (&self.endpoint, &self.token) {
            _ if node.has_joined() => Client::of(&node.access).await?,
            (Some(endpoint), Some(token)) => {
                cluster_info::discover(endpoint, token, &self.pins).await?
            }
            _ => bail!(
                "this machine is not a node of a kubeadm cluster. Join it first, or give the arguments of `kubeadm join`"
            ),
        };
        node.redirect = self
            .redirect
            .choose(&client.server, &client.ca, apiserver)
            .await?;

        // A cluster that was set up by hand keeps its keys. Keys from the time of an earlier `enable`
        // are never published: they may have been rotated, or be from before a `kubeadm reset`.
        let by_hand = match &operator.keyring {
            Some(path) if previous.is_none() => read_keyring(path.as_ref()).ok(),
            _ => None,
        };
        let secret = read_secret(&client, &node).await?;
        let mut shared = match store::repaired(&secret, &node)? {
            Some(shared) => shared,
            None => store::first_content(&node, operator.cluster.as_deref(), by_hand.clone())?,
        };
        publish::check_keys_are_kept(by_hand.as_ref(), &shared)?;
        if apiserver.is_some() {
            let service = client.api("default").get_opt("kubernetes").await;
            shared.cluster_ip = service.map_err(explain)?.and_then(cluster_ip);
        }

        if self.redirect.pods {
            node.redirect_pods = Some(shared.cluster_ip.context("the ClusterIP is unknown")?);
        } else if previous.is_some_and(|previous| previous.redirect_pods.is_some()) {
            print_error("warning: pods will no longer be redirected; give --pods to keep that");
        }
        Ok(Plan {
            installation: Installation::plan()?,
            is_published: Shared::parse(&secret)?.as_ref() == Some(&shared),
            node,
            client,
            shared,
            by_hand,
        })
    }
}

/// What `enable` has found, before it changes anything.
struct Plan {
    installation: Installation,
    node: Enrolment,
    client: Client,
    /// What the Secret should hold.
    shared: Shared,
    is_published: bool,
    /// The keyring that the operator has put on this node.
    by_hand: Option<Keyring>,
}

impl Plan {
    /// The files that `enable` writes for the root service.
    fn inputs(&self) -> Result<Vec<(File, Option<Vec<u8>>)>> {
        let mut files = vec![(File::Secret, Some(self.shared.to_json()?))];
        if !self.node.has_joined() {
            files.push((File::JoinCa, Some(self.client.ca.clone())));
        }
        files.push((File::Enrolment, Some(self.node.to_json()?)));
        Ok(files)
    }

    /// Which of the enrolment, the keyring and the agent's configuration will change, and how.
    ///
    /// # Errors
    /// The root service would reject the plan, or the operator's file.
    async fn changed_files(&self) -> Result<Vec<(File, Option<Vec<u8>>)>> {
        let membership = Membership {
            enrolment: self.node.clone(),
            secret: self.shared.clone(),
            sealing_key: store::sealing_key(&self.node),
            is_before_join: !self.node.has_joined(),
        };
        // Without a package the account does not exist yet.
        let agent = Account::of_agent().unwrap_or_default();
        let desired = desired(pass::observe(Some(membership), agent.user).await);
        if let Some(problem) = desired.problem {
            return Err(problem);
        }
        let mut files = [self.inputs()?, desired.files].concat();
        files.retain(|(file, content)| {
            matches!(file, File::Enrolment | File::Keyring | File::Agent)
                && !file.holds(content.as_deref(), agent.group)
        });
        Ok(files)
    }

    /// Objects in the API are created last, so that a failure can be undone on the node alone.
    async fn carry_out(&self, needs_restart: bool, changed: &mut Vec<String>) -> Result<()> {
        self.installation.apply()?;
        let agent = Account::of_agent()?;
        if needs_restart {
            // A running service would overwrite the inputs from a watch with the earlier credentials.
            systemd::stop(ROOT_SERVICE)?;
            write(&self.inputs()?, agent).await?;
        }
        systemd::set_enabled(true)?;
        // The agent's unit starts the root service. A restart hands the agent's connections over.
        systemctl(&[if needs_restart { "restart" } else { "start" }, AGENT])?;

        let proof = proof::wait(&self.client, agent.user).await?;
        // An output that is closed is no reason to undo the changes.
        let _ = Text::from(proof).print();

        if self.node.apiserver.is_some() {
            if publish::grant_access(&self.client).await? {
                changed.push("the Secret's Role".to_owned());
            }
            if publish::secret(
                &self.client,
                &self.node,
                &self.shared,
                self.by_hand.as_ref(),
            )
            .await?
            {
                changed.push("the Secret".to_owned());
            }
        }
        Ok(())
    }
}

/// The state to which a failed `enable` returns.
struct Before {
    files: Vec<(File, Option<Vec<u8>>)>,
    has_directory: bool,
    is_enabled: bool,
    is_active: bool,
}

impl Before {
    fn observe() -> Result<Before> {
        let mut files = Vec::new();
        for file in File::ALL {
            files.push((file, file.read()?));
        }
        Ok(Before {
            files,
            has_directory: Path::new(state::DIRECTORY).exists(),
            is_enabled: systemd::is_enabled(),
            is_active: systemd::is_active(AGENT),
        })
    }

    async fn restore(&self, installation: &Installation, needs_restart: bool) -> Result<()> {
        systemd::set_enabled(self.is_enabled)?;
        if self.is_active && !needs_restart {
            return Ok(());
        }
        if self.is_active {
            systemd::stop(ROOT_SERVICE)?;
        } else {
            command::turn_off()?;
        }
        if self.has_directory {
            write(&self.files, Account::of_agent()?).await?;
        } else if Path::new(state::DIRECTORY).exists() {
            fs::remove_dir_all(state::DIRECTORY)?;
        }
        installation.undo()?;
        if self.is_active {
            systemctl(&["restart", AGENT])?;
        }
        Ok(())
    }
}

async fn write(files: &[(File, Option<Vec<u8>>)], agent: Account) -> Result<()> {
    let writer = Writer::lock(agent.group).await?;
    for (file, content) in files {
        writer.write(*file, content.as_deref())?;
    }
    Ok(())
}

/// The address of this node's apiserver, from kubeadm's manifest; [`None`] on a worker.
fn own_apiserver() -> Result<Option<SocketAddr>> {
    let Some(manifest) = state::read(APISERVER_MANIFEST)? else {
        return Ok(None);
    };
    if let Ok(pod) = serde_saphyr::from_slice::<PartialObjectMeta>(&manifest)
        && let Some(annotations) = pod.metadata.annotations
        && let Some(address) = annotations.get(ADVERTISED_ADDRESS)
        && let Ok(address) = address.parse()
    {
        return Ok(Some(address));
    }
    bail!("{APISERVER_MANIFEST} lacks the annotation {ADVERTISED_ADDRESS}")
}

/// Reads the Secret, and explains the usual reasons for a failure.
async fn read_secret(client: &Client, node: &Enrolment) -> Result<Secret> {
    let secret = match SecretStore::new(client, &node.access).get().await {
        Err(error) if format!("{error:#}").contains("system:anonymous") => {
            bail!(
                "{error:#}. The client certificate has not arrived: the load balancer terminates TLS"
            )
        }
        // The Role is missing, as before the first `enable`.
        Err(error) if node.apiserver.is_none() && is_refused(&error, StatusCode::FORBIDDEN) => {
            bail!("{CONTROL_PLANE_FIRST}, unless the Helm chart runs prismesh here: {error:#}")
        }
        secret => secret?,
    };
    ensure!(
        !secret.labels().contains_key("app.kubernetes.io/instance"),
        "the Helm chart runs prismesh in this cluster; uninstall it first"
    );
    Ok(secret)
}

fn cluster_ip(service: Service) -> Option<SocketAddr> {
    let spec = service.spec?;
    let port = spec.ports?.first()?.port.try_into().ok()?;
    Some(SocketAddr::new(spec.cluster_ip?.parse().ok()?, port))
}

/// Fails at Ctrl-C, at SIGTERM, and when the terminal is lost. Later signals are ignored.
async fn unless_interrupted(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        result = work => return result,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    bail!("interrupted")
}
