//! `prismesh root-service`: the only process of prismesh that keeps running as root.
//!
//! The service works like a Kubernetes controller. Each [`reconcile`] reads local files, computes
//! the [`desired`] state, and updates the agent's files and the nftables rules. It never waits for
//! the network: a separate task, [`watch`], copies API objects to those local files.
//!
//! For example, a gossip key goes from the Secret to `secret.json`, and from there to `agent.yaml`,
//! which the agent reloads.
//!
//! The agent can ask the service only to divert pods from a failing apiserver ([`pods`]). Files
//! and rules outlive the service, so its crash or restart interrupts no connection.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tracing::info;

use self::inputs::InputSnapshot;
use self::reconcile::RECONCILE_INTERVAL;
use super::cluster::Cluster;
use super::node::state::{Enrolment, Reloads, agent_config, read_settings};
use super::node::user::{Account, check_is_root};
use super::problems::{Problems, Topic};
use super::redirect::{Loader, RulesChange, Sweeper};
use super::{control_plane, pods, redirect};
use crate::agent::process::root_link::AgentReport;
use crate::config::{Config, LogFormat, OPERATOR_FILE};
use crate::log;
use crate::names::{Names, SystemResolver};
use crate::protection::verdict::Finding;
use crate::report::output::Failure;
use crate::report::user::check_is_uncommon;
use crate::world::real::{runtime, uptime};

mod agent_link;
mod apiserver_cpu;
mod chart;
pub(super) mod desired;
pub(super) mod hosts;
mod inputs;
mod path_check;
pub(super) mod probe_token;
pub(super) mod reconcile;
mod watch;

/// The pause between two reconciles while connections wait for their reset.
const URGENT_RECONCILE_INTERVAL: Duration = Duration::from_millis(500);

/// `log-level` does not apply here, because libraries could then log root's credentials.
const LOG_FILTER: &str = "prismesh=info";

#[derive(Debug, Args)]
pub(crate) struct Service {
    /// Only bring the agent's files up to date, and exit. Exits with 2 if the configuration is wrong
    #[arg(long, conflicts_with = "secret")]
    once: bool,
    /// The numeric user and group of the agent [default: those of the account prismesh]
    #[arg(long, value_name = "UID")]
    user: Option<u32>,
    #[command(flatten, next_help_heading = "In a pod of the Helm chart")]
    pod: chart::PodOptions,
}

impl Service {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        check_is_root()?;
        let agent = match self.user {
            Some(user) => Account { user, group: user },
            None => Account::of_agent()?,
        };
        let writer = log::writer::start();
        log::start(LOG_FILTER, log_format(), writer)?;
        let runtime = runtime()?;
        let result = if self.once {
            let written = runtime.block_on(reconcile::write_files(agent));
            written.or_else(reconcile::ignore_finding)
        } else {
            runtime.block_on(self.run(agent))
        };
        let result = result.map_err(|error| {
            let failure = Failure::from(error);
            log::fatal(writer, &failure);
            Failure::Reported(failure.exit_code())
        });
        writer.finish();
        result
    }

    async fn run(&self, agent: Account) -> Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        self.pod.enrol(agent).await?;
        let problems = Problems::default();
        let (reloaded, reloads) = tokio::sync::watch::channel(None);
        let agent_report = tokio::sync::watch::Sender::default();
        let redirected = tokio::sync::watch::Sender::default();
        let samples = tokio::sync::watch::Sender::default();
        tokio::select! {
            never = keep_reconciling(agent, &problems, &reloaded, &redirected, agent_report.subscribe()) => never,
            never = follow_api(agent, &problems, reloads.clone()) => never,
            never = path_check::run(agent, &problems, reloads.clone()) => never,
            never = agent_link::run(agent, &problems, reloads.clone(), &samples, &agent_report) => never,
            never = apiserver_cpu::run(self.pod.proc(), reloads.clone(), &samples) => never,
            never = pods::run(agent_report.subscribe(), redirected.subscribe(), &problems, reloads.clone()) => never,
            never = probe_token::run(agent, agent_report.subscribe()) => never,
            never = hosts::run(agent, &problems, reloads) => never,
            never = log::release_postponed() => never,
            _ = terminate.recv() => {}
        }

        if let Ok(config) = agent_config().await {
            pods::withdraw(&config).await;
        }
        // Remove the rules only if the agent has already stopped, as when the package or the pod is
        // being removed. A running agent's connections still need them.
        if let Ok(config) = agent_config().await
            && config.redirect.is_some()
            && !redirect::is_in_use(&config)?
        {
            if redirect::unload()? {
                info!("removed the rules, because the agent has stopped");
            }
            hosts::remove()?;
        }
        Ok(())
    }
}

/// The operator's `log-format`. A mistake in that file is reported by the reconcile.
fn log_format() -> LogFormat {
    let settings = read_settings(OPERATOR_FILE).unwrap_or_default();
    settings.log_format().unwrap_or(LogFormat::Human)
}

/// Watches the Kubernetes API, if `prismesh enable` has run on this node. Reads that command's
/// saved options only once, because `enable` restarts this service when it changes them.
async fn follow_api(agent: Account, problems: &Problems, reloads: Reloads) -> ! {
    loop {
        match Enrolment::read() {
            Ok(Some(node)) => watch::run(&node, agent, problems, reloads).await,
            // The agent is configured by hand, and needs no API watch.
            Ok(None) => pending::<!>().await,
            // The reconcile loop reports the error.
            Err(_) => sleep(RECONCILE_INTERVAL).await,
        }
    }
}

/// Reports problems with the cluster's endpoint, its list of apiservers and `--control-plane`,
/// based on the saved cluster state.
fn assess(node: &Enrolment, cluster: &Cluster, problems: &Problems) {
    // The state is empty before the API is first read, and after the node has left its cluster.
    let finding = if *cluster != Cluster::default() {
        cluster
            .endpoint
            .finding(node.choices.pods && cluster.cluster_ip.is_some())
    } else if node.has_credentials() {
        Some(Finding::unprotected(
            "the API has not yet told this node its apiservers",
            "wait until the API answers",
        ))
    } else {
        Some(Finding::unprotected(
            "this node has left its cluster: kubelet's kubeconfig and the CA are deleted",
            "join a cluster, which prismesh then follows, or run `prismesh disable`",
        ))
    };
    problems.update(
        Topic::Endpoint,
        &finding.map_or(Ok(()), |finding| Err(finding.into())),
    );
    let excluded = cluster.check_excluded().map_err(Into::into);
    problems.update(Topic::Excluded, &excluded);
    problems.update(
        Topic::KubeProxy,
        &cluster.check_kube_proxy().map_err(Into::into),
    );
    problems.update(Topic::Kubelet, &cluster.check_kubelet().map_err(Into::into));
    problems.update(
        Topic::SharedAddress,
        &cluster.check_shared().map_err(Into::into),
    );

    let mut own_clients = Ok(());
    if node.choices.control_plane && cluster.own_apiserver.is_some() && node.has_credentials() {
        own_clients = control_plane::check(cluster.endpoint.server().as_ref());
    }
    problems.update(Topic::ControlPlane, &own_clients);
}

async fn keep_reconciling(
    agent: Account,
    problems: &Problems,
    reloaded: &tokio::sync::watch::Sender<Option<Config>>,
    redirected: &tokio::sync::watch::Sender<Vec<SocketAddr>>,
    agent_report: tokio::sync::watch::Receiver<AgentReport>,
) -> ! {
    chart::wait_for_first_read().await;
    let load_balancer = tokio::sync::watch::Sender::new(Vec::new());
    let mut names = Names::start(Arc::new(SystemResolver), load_balancer.subscribe());
    let mut listeners = Vec::new();
    let (mut loader, mut sweeper) = (Loader::default(), Sweeper::new(agent.user));
    let mut inputs = None;
    loop {
        if !inputs.as_ref().is_some_and(InputSnapshot::are_current) {
            let before = InputSnapshot::of_reconcile();
            let (written, config) = (reconcile::write_files(agent).await, agent_config().await);
            reloaded.send_modify(|last| {
                if let Ok(config) = &config {
                    *last = Some(config.clone());
                }
            });
            let result = written.and(config);
            problems.update(Topic::Files, &result);
            // Remember the state of the input files only on success, so that a failure is retried
            // even if they do not change.
            inputs = result.is_ok().then_some(before);
        }

        // Build the nftables rules from the agent's config file. After a failure above, its last
        // valid content stays in force, as in the agent. Without any, no agent runs, so no rules are
        // needed.
        let config = reloaded.borrow().clone();
        if let Some(mut config) = config {
            // The agent applies a new `listen` only when it restarts. An active redirect therefore
            // keeps pointing at the old listeners until the new ones are bound.
            if listeners.is_empty()
                || listeners == config.listen
                || redirect::can_move_to(&config.listen).unwrap_or(false)
            {
                listeners.clone_from(&config.listen);
            } else {
                config.listen.clone_from(&listeners);
            }
            let hosts = Vec::from_iter(config.redirect.clone());
            if *load_balancer.borrow() != hosts {
                load_balancer.send_replace(hosts);
            }
            let loaded = loader.load(&config, &names.resolved.borrow_and_update(), agent.user);
            match loaded {
                Ok(RulesChange::Loaded) => info!("loaded the rules"),
                Ok(RulesChange::Repaired) => {
                    info!(
                        "loaded the rules again, because another program changed or removed them"
                    );
                    sweeper.note_repair();
                }
                Ok(RulesChange::None) | Err(_) => {}
            }
            problems.update(Topic::Rules, &loaded);
            let addresses: Vec<_> = loader.host_redirects().keys().copied().collect();
            if *redirected.borrow() != addresses {
                redirected.send_replace(addresses);
            }
            let user = if config.redirect.is_some() {
                check_is_uncommon(agent.user)
            } else {
                Ok(())
            };
            problems.update(Topic::User, &user);
        }
        let is_paused = agent_report.borrow().paused_until > uptime();
        let swept = sweeper.sweep(loader.host_redirects(), problems.path_works(), is_paused);
        problems.update(Topic::Connections, &swept.await);
        problems.set_counts(sweeper.counts());

        if let Ok(Some(node)) = Enrolment::read()
            && let Ok(cluster) = Cluster::last_known()
        {
            assess(&node, &cluster, problems);
        }
        problems.publish();
        let pause = if sweeper.is_urgent() {
            URGENT_RECONCILE_INTERVAL
        } else {
            RECONCILE_INTERVAL
        };
        let _ = timeout(pause, names.resolved.changed()).await;
    }
}
