//! `prismesh enable`, `disable`, `sync` and `key rotate`: root's commands that use the Kubernetes API.
//!
//! These commands only write the files from which the agent starts. The agent itself never uses the
//! API, and works as before if the Secret or `sync` is gone.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use hyper::{Method, StatusCode};
use nix::unistd::geteuid;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use self::api::{Api, Refusal, host_of};
pub(crate) use self::disable::Disable;
use self::files::{CA, CONFIG, Change, ConfigFile, KEYRING};
use self::node::{CONTROL_PLANE_FIRST, Node, Stored, agent_status, check_certificates, own_seed};
pub(crate) use self::rotate::Rotate;
use self::secret::Shared;
pub(crate) use self::sidecar::Sidecar;
use self::systemd::{AGENT, SYNC, UnitState, systemctl};
use crate::admin::status::RedirectState;
use crate::agent::runtime::runtime;
use crate::config::redirect::Clients;
use crate::config::{Config, HostPort};
use crate::engine::Source;
use crate::engine::policy::REDIRECT_HOLD_DOWN;
use crate::gossip::crypto::Keyring;
use crate::report::output::{Failure, Text, print, print_error};
use crate::report::user::service_account;
use crate::root::redirect::{connect_through, load, redirects, unload};
use crate::support::text::list;
use crate::world::address::dialable;

mod api;
mod disable;
mod files;
mod node;
mod rotate;
mod secret;
mod sidecar;
mod sync;
mod systemd;

/// An agent that works needs about 2 s to find the apiservers and to activate the redirect. After a
/// crash it holds the redirect down first.
const PROOF_TIMEOUT: Duration = REDIRECT_HOLD_DOWN.saturating_add(Duration::from_secs(10));
const PROOF_INTERVAL: Duration = Duration::from_millis(250);
/// How often the Secret is written while other control-plane nodes write it too.
const MAX_WRITES: usize = 8;
/// The groups that may read the Secret: kubelets, and the bootstrap tokens of kubeadm.
const READERS: [&str; 2] = [
    "system:nodes",
    "system:bootstrappers:kubeadm:default-node-token",
];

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

#[derive(Debug, Args)]
struct RedirectOptions {
    /// Also redirect the connections of pods. Apiservers then see the node's address instead of the
    /// pod's. Bypasses network policies under Calico, and covers no pod under Cilium
    #[arg(long)]
    pods: bool,
    /// Do not redirect the load balancer's address
    #[arg(long)]
    no_redirect: bool,
    /// Confirm that port 443 of the load balancer's address serves only this cluster
    #[arg(long, conflicts_with = "no_redirect")]
    dedicated_port: bool,
}

impl RedirectOptions {
    /// Sets the redirect of the load balancer's address. Returns a note if there is none.
    async fn apply(
        &self,
        node: &Node,
        ca: &[u8],
        endpoint: &HostPort,
        file: &mut ConfigFile,
    ) -> Result<Option<String>> {
        let reason = match self.no_redirect {
            true => Some("--no-redirect is given"),
            false => (node.check_redirect(ca, endpoint, self.dedicated_port).await).map_err(|error| {
                anyhow!("{error:#}. The alternative is --no-redirect, and then `prismesh kubeconfig point`")
            })?,
        };
        file.set("redirect", reason.is_none().then_some(endpoint));
        Ok(reason.map(|reason| format!("{endpoint} is not redirected: {reason}")))
    }
}

/// What `enable` has found, before it changes anything.
struct Plan {
    node: Node,
    api: Api,
    shared: Shared,
    /// The keyring that the operator has put on this node.
    by_hand: Option<Keyring>,
    config: Config,
    changes: Vec<Change>,
}

impl Enable {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let (user, group) = package_account()?;
        runtime()?.block_on(async {
            let lock = (!self.dry_run).then(files::lock).transpose()?;
            let before = [AGENT, SYNC].map(|unit| (unit, UnitState::of(unit)));
            let plan = self.plan().await?;
            let mut changed: Vec<&str> = plan.changes.iter().map(|change| change.path).collect();
            let stopped = before.iter().filter(|(_, state)| *state != UnitState::ON);
            changed.extend(stopped.map(|(unit, _)| unit));
            if self.dry_run {
                let secret = plan.node.secret(&plan.api).await?;
                changed
                    .extend((Shared::parse(&secret)? != Some(plan.shared)).then_some("the Secret"));
                return report_dry_run(&plan.changes, &changed);
            }
            let stop = stop_requested()?;
            let done = tokio::select! {
                done = plan.carry_out(user, group, &mut changed) => done,
                () = stop => Err(anyhow!("interrupted")),
            };
            let secret = match done {
                Ok(secret) => secret,
                Err(error) => {
                    let undone = match plan.undo(before, user, group).await {
                        Ok(()) => "This node is as it was before".to_owned(),
                        Err(error) => format!("The changes could not be undone: {error:#}"),
                    };
                    return Err(anyhow!("{error:#}. {undone}").into());
                }
            };
            // The Secret now has this node as a seed, or the keys of a node that was faster.
            drop(lock);
            sync::follow(
                &plan.node,
                &secret,
                group,
                || ConfigFile::read(CONFIG),
                drop,
            )
            .await?;
            report(&changed)
        })
    }

    async fn plan(&self) -> Result<Plan> {
        let node = Node::machine()?;
        let api = match (self.endpoint.clone(), self.token.clone()) {
            _ if node.has_joined() => node.api()?,
            (Some(endpoint), Some(token)) => Api::of_token(endpoint, token, &self.pins).await?,
            _ => bail!(
                "this machine is not a node of a kubeadm cluster. Join it first, or give the arguments of `kubeadm join`"
            ),
        };
        let mut file = ConfigFile::read(CONFIG)?;
        let had_pods = file.block.iter().any(|block| block.redirect_pods.is_some());
        if had_pods && !self.redirect.pods {
            print_error("warning: pods will no longer be redirected; give --pods to keep that");
        }
        let has_written_keyring = (file.block.take()).is_some_and(|block| block.keyring.is_some());
        let note = self.redirect.apply(&node, &api.ca, &api.server, &mut file);
        if let Some(note) = note.await? {
            print_error(&note);
        }
        let secret = match node.secret(&api).await {
            Err(error) if node.apiserver.is_none() && is_forbidden(&error) => {
                bail!("{CONTROL_PLANE_FIRST}, unless the Helm chart runs prismesh here: {error:#}")
            }
            secret => secret?,
        };
        ensure!(
            secret["metadata"]["labels"]["app.kubernetes.io/instance"].is_null(),
            "the Helm chart or its DaemonSets run prismesh in this cluster; uninstall them first"
        );
        // Keys that an earlier `enable` has written may be those of another cluster, from before a
        // `kubeadm reset`. They are replaced, and never published.
        let by_hand = files::keyring()?.filter(|_| !has_written_keyring);
        let mut shared = match node.shared(&secret)? {
            Some(shared) => shared,
            None => node.new_shared(&file, by_hand.clone())?,
        };
        if node.apiserver.is_some() {
            shared.cluster_ip = cluster_ip(&api).await?;
        }
        let keyring = shared.keyring(node.sealing_key()?.as_ref())?;
        check_keys_are_kept(by_hand.as_ref(), &shared)?;
        file.follow(&shared, node.apiserver)?;
        file.set("apiservers", node.apiserver);
        if self.redirect.pods {
            let address = shared.cluster_ip.context("the ClusterIP is unknown")?;
            file.set("redirect-pods", [address]);
        }
        let ca = (!node.has_joined()).then_some(&api.ca[..]);
        file.set("ca", ca.map(|_| CA));
        let config = file.config().await?;
        ensure!(
            keyring.is_full() || !config.is_core(),
            "{CONFIG} makes this node a core member, but only kubeadm's control-plane nodes get the full keyring"
        );
        let changes = Change::all(&file, Some(&keyring), ca)?;
        Ok(Plan {
            node,
            by_hand,
            api,
            shared,
            config,
            changes,
        })
    }
}

impl Plan {
    /// Returns the Secret. The API is changed last, so that a failure leaves nothing there.
    async fn carry_out(&self, user: u32, group: u32, changed: &mut Vec<&str>) -> Result<Value> {
        for change in &self.changes {
            change.apply(group)?;
        }
        UnitState::ON.apply(AGENT, !self.changes.is_empty())?;
        changed.extend(load(&self.config, user).await?.then_some("the rules"));
        let deadline = Instant::now() + PROOF_TIMEOUT;
        let proved = loop {
            match self.prove(user).await {
                Err(_) if Instant::now() < deadline => sleep(PROOF_INTERVAL).await,
                proved => break proved,
            }
        };
        let status = agent_status().await?;
        if let Some(endpoint) = &self.config.redirect {
            let known: Vec<_> = status
                .upstreams
                .iter()
                .map(|one| one.endpoint.addr())
                .collect();
            check_certificates(&self.api.ca, endpoint, &known).await?;
        }
        let proof = proved?;
        // An output that is closed is no reason to undo the changes.
        let _ = Text::from(proof).print();
        if self.node.apiserver.is_some() {
            let has_granted = self.grant_access().await?;
            changed.extend(has_granted.then_some("the Secret's Role"));
            let has_written = self.publish(own_seed(&status)).await?;
            changed.extend(has_written.then_some("the Secret"));
        }
        let secret = self.node.secret(&self.api).await?;
        UnitState::ON.apply(SYNC, false)?;
        Ok(secret)
    }

    /// Sends a request through each redirect, or else through the agent's listener. Returns
    /// lines that say what works.
    async fn prove(&self, user: u32) -> Result<String> {
        let status = agent_status().await?;
        let upstreams = status.upstreams.iter().filter(|one| one.can_serve());
        let apiservers = upstreams.filter(|one| one.sources != [Source::LoadBalancer]);
        let apiservers: Vec<_> = apiservers.map(|one| one.endpoint).collect();
        let seeds = list(&status.seeds);
        ensure!(
            !apiservers.is_empty(),
            "the agent can use no apiserver. Check that its seeds ({seeds}) run and can be reached over UDP, and see \
             `journalctl -u prismesh`"
        );
        let mut proof = format!("The agent uses the apiservers {}.\n", list(apiservers));
        let listener = status.listen.first().context("the agent has no listener")?;
        let stream = TcpStream::connect(dialable(*listener)).await?;
        self.api.try_connection(stream, &status.server_name).await?;
        let redirects = redirects(&self.config).await?;
        for clients in [Clients::Host, Clients::Pods] {
            // A name may have addresses to which this node has no route, so one address is enough.
            let mut result = Ok(String::new());
            for redirect in redirects.iter().filter(|one| one.clients == clients) {
                let address = redirect.address;
                let found = status.redirects.iter().find(|one| one.address == address);
                let name = match (&self.config.redirect, clients) {
                    (Some(endpoint), Clients::Host) => host_of(endpoint),
                    _ => address.ip().to_string(),
                };
                result = match found {
                    Some(found) if found.state == RedirectState::Active => {
                        let stream = connect_through(redirect, user).await?;
                        self.api.try_connection(stream, &name).await?;
                        Ok(format!("{found}, and a request has succeeded.\n"))
                    }
                    Some(found) if found.state == RedirectState::Local => Ok(format!("{found}.\n")),
                    Some(found) => Err(anyhow!("{found}")),
                    None => Err(anyhow!("the agent does not redirect {address}")),
                };
                if result.is_ok() {
                    break;
                }
            }
            proof += &result?;
        }
        if status.isolated {
            proof += &format!(
                "Warning: no seed ({seeds}) has answered yet. Check that UDP reaches them.\n"
            );
        }
        Ok(proof)
    }

    /// Lets nodes read the Secret. Returns whether that changed anything. Existing objects stay, so
    /// that an operator can take the right away from a group.
    async fn grant_access(&self) -> Result<bool> {
        let (name, group) = (&self.node.name, "rbac.authorization.k8s.io");
        let rule = json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get", "watch"]});
        let role = json!({"metadata": {"name": name}, "rules": [rule]});
        let binding = json!({
            "metadata": {"name": name},
            "roleRef": {"apiGroup": group, "kind": "Role", "name": name},
            "subjects": READERS.map(|name| json!({"apiGroup": group, "kind": "Group", "name": name})),
        });
        let mut has_changed = false;
        for (kind, object) in [("roles", role), ("rolebindings", binding)] {
            let path = format!("/apis/{group}/v1/namespaces/{}/{kind}", self.node.namespace);
            match self.api.request(Method::POST, &path, Some(&object)).await {
                Err(error) if Refusal::is_conflict(&error) => {}
                created => has_changed = created.map(|_| true)?,
            }
        }
        Ok(has_changed)
    }

    /// Makes the Secret if it is missing, and adds this node to its seeds. Returns whether that
    /// changed anything.
    async fn publish(&self, seed: Option<SocketAddr>) -> Result<bool> {
        for _ in 0..MAX_WRITES {
            let secret = self.node.secret(&self.api).await?;
            let mut shared = self.node.shared(&secret)?.unwrap_or(self.shared.clone());
            check_keys_are_kept(self.by_hand.as_ref(), &shared)?;
            shared.cluster_ip = self.shared.cluster_ip;
            shared.seeds.extend(seed);
            match self.node.store(&self.api, &secret, &shared).await? {
                Stored::Conflict => {}
                stored => return Ok(stored == Stored::Written),
            }
        }
        bail!("other nodes keep changing the Secret")
    }

    async fn undo(&self, before: [(&str, UnitState); 2], user: u32, group: u32) -> Result<()> {
        for change in self.changes.iter().rev() {
            change.undo(group)?;
        }
        let [(_, agent), (_, sync)] = before;
        agent.apply(AGENT, !self.changes.is_empty())?;
        sync.apply(SYNC, false)?;
        match ConfigFile::read(CONFIG)?.config().await {
            Ok(config) if agent.is_active => load(&config, user).await.map(drop),
            _ => unload().map(drop),
        }
    }
}

fn check_keys_are_kept(by_hand: Option<&Keyring>, shared: &Shared) -> Result<()> {
    let ids = shared.keyring(None)?.key_ids();
    ensure!(
        by_hand.is_none_or(|own| own.key_ids().iter().any(|id| ids.contains(id))),
        "{KEYRING} has other keys than the Secret, and this node would lose the nodes that use them. Remove that \
         file to go on"
    );
    Ok(())
}

/// `prismesh sync`.
pub(crate) fn sync() -> Result<(), Failure> {
    let (_, group) = check_is_root().and_then(|()| service_account())?;
    runtime()?.block_on(async {
        let node = Node::enabled_machine().await?;
        let file = || {
            let file = ConfigFile::read(CONFIG)?;
            ensure!(file.block.is_some(), "this node is no longer enabled");
            Ok(file)
        };
        match sync::run(&node, group, file).await {}
    })
}

/// Fails if `sync` would overwrite a change of this keyring.
pub(crate) fn check_is_not_synced(keyring: &std::path::Path) -> Result<()> {
    let is_enabled = || ConfigFile::read(CONFIG).is_ok_and(|file| file.block.is_some());
    ensure!(
        keyring
            .canonicalize()
            .ok()
            .is_none_or(|path| path != *KEYRING)
            || !is_enabled(),
        "{KEYRING} follows the cluster's Secret; use `prismesh key rotate` on a control-plane node"
    );
    Ok(())
}

/// Completes at Ctrl-C, at SIGTERM, and when the terminal is lost.
fn stop_requested() -> Result<impl Future<Output = ()>> {
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let [a, b, c] = kinds.map(signal);
    let (mut a, mut b, mut c) = (a?, b?, c?);
    Ok(async move {
        tokio::select! { _ = a.recv() => {}, _ = b.recv() => {}, _ = c.recv() => {} }
    })
}

fn check_is_root() -> Result<()> {
    ensure!(geteuid().is_root(), "run this command as root");
    Ok(())
}

/// The user and the group of the agent.
fn package_account() -> Result<(u32, u32)> {
    check_is_root()?;
    systemctl(&["cat", SYNC]).context("this command needs systemd and the package prismesh")?;
    service_account()
}

async fn cluster_ip(api: &Api) -> Result<Option<SocketAddr>> {
    let service = api.get("/api/v1/namespaces/default/services/kubernetes");
    let spec = service.await?.unwrap_or_default()["spec"].take();
    let ip = spec["clusterIP"].as_str().and_then(|ip| ip.parse().ok());
    let port = spec["ports"][0]["port"].as_u64();
    let port = port.and_then(|port| port.try_into().ok());
    Ok(ip.zip(port).map(|(ip, port)| SocketAddr::new(ip, port)))
}

/// The Role is missing, as before the first `enable`.
fn is_forbidden(error: &anyhow::Error) -> bool {
    Refusal::code_of(error) == Some(StatusCode::FORBIDDEN)
        && !format!("{error:#}").contains("system:anonymous")
}

fn report(changed: &[&str]) -> Result<(), Failure> {
    print(&match changed {
        [] => "unchanged: this node is enabled already\n".to_owned(),
        _ => format!("changed: {}\n", list(changed)),
    })
}

fn report_dry_run(changes: &[Change], changed: &[&str]) -> Result<(), Failure> {
    let config = changes.iter().find(|change| change.path == CONFIG);
    if let Some(text) = config.and_then(|change| change.new.as_ref()) {
        print(&format!(
            "{CONFIG} would be:\n{}",
            String::from_utf8_lossy(text)
        ))?;
    }
    match changed {
        [] => report(changed),
        _ => print(&format!("would change: {}\n", list(changed))),
    }
}
