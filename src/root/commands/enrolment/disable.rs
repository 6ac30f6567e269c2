//! `prismesh disable`: undoes `enable` on this node, unless clients would then lose the API.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::command;
use super::install::Installation;
use super::units::{self, AGENT, ROOT_SERVICE};
use crate::admin::Status;
use crate::config::{OPERATOR_FILE, Settings};
use crate::engine::Endpoint;
use crate::engine::event::{ProbeLimits, ProbeOutcome, ProbeRequest};
use crate::probe::{TlsProber, Trust};
use crate::protection::verdict::CONFIRMATION_TIME;
use crate::report::output::{Failure, Text, print, print_error};
use crate::root::control_plane;
use crate::root::node::client_file::ClientFile;
use crate::root::node::clients::{Process, has_systemd, kube_proxy_file, kubelet_file};
use crate::root::node::resolve::resolve;
use crate::root::node::state::{self, File, agent_config, agent_status};
use crate::root::service::hosts;
use crate::support::text::list;
use crate::world::real::{RealNet, SystemClock, exists, runtime};
use crate::world::{Clock, Prober as _};

const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct Disable {
    /// Print what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Go on although clients would lose the API
    #[arg(long)]
    force: bool,
    /// For the packages' scripts: only undo the changes to files of other programs
    #[arg(long, hide = true, conflicts_with = "dry_run")]
    before_removal: bool,
}

impl Disable {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        runtime()?.block_on(self.run())
    }

    async fn run(&self) -> Result<(), Failure> {
        if self.before_removal {
            return Ok(self.prepare_removal().await?);
        }
        let _lock = command::begin().await?;
        if !File::Enrolment.exists()? {
            if units::is_active(AGENT)? {
                Text::from(format!(
                    "The agent runs with the settings in {OPERATOR_FILE}, without `enable`. To stop it, run \
                     `systemctl disable --now prismesh.socket prismesh` and then `systemctl stop prismesh-root`."
                ))
                .print()?;
            }
            return print("unchanged: this node is not enabled\n");
        }
        if !self.force {
            check_load_balancer_works().await?;
            check_is_not_pointed("kubelet", Some(kubelet_file()?), Process::kubelet()?).await?;
            check_kube_proxy().await?;
        }
        let removal = Installation::plan_removal()?;
        let mut changed =
            Vec::from([state::DIRECTORY, AGENT, ROOT_SERVICE, "the rules"].map(String::from));
        changed.extend(removal.paths());
        if self.dry_run {
            changed.extend(control_plane::changes(None)?);
            return command::report(&changed, true);
        }

        // The state directory marks the node as enabled. It is removed last, so that an interrupted
        // `disable` can be run again.
        print(
            "Stopping, which takes about 10 s, or 20 s on a control-plane node. If this is interrupted, run it again.\n",
        )?;
        // Point control-plane components back at the local apiserver before the redirect ends.
        changed.extend(self.restore_control_plane()?);
        units::set_enabled(false)?;
        command::turn_off()?;
        removal.apply()?;
        fs::remove_dir_all(state::DIRECTORY).context(state::DIRECTORY)?;
        let removal = "kubectl delete secret,serviceaccount,role,rolebinding -A -l app.kubernetes.io/managed-by=prismesh";
        print(&format!(
            "After the last node, remove the keys and RBAC roles:\n{removal}\n"
        ))?;
        command::report(&changed, false)
    }

    /// Undoes the edits to other programs' files before the package is removed. Works without
    /// systemd, and on a node that is not enabled. The package's scripts stop the units.
    async fn prepare_removal(&self) -> Result<()> {
        if !self.force {
            check_load_balancer_works().await?;
            check_is_not_pointed("kubelet", Some(kubelet_file()?), Process::kubelet()?).await?;
        }
        // If kube-proxy's kubeconfig names the agent as its server, only warn. The operator cannot
        // change that kubeconfig for a single node, and kube-proxy's existing Service rules keep
        // working without the API.
        if let Err(error) = check_kube_proxy().await {
            print_error(&format!("warning: {error:#}"));
        }
        self.restore_control_plane()?;
        hosts::remove()
    }

    fn restore_control_plane(&self) -> Result<Vec<String>> {
        match control_plane::restore() {
            Err(error) if self.force => {
                print_error(&format!("warning: {error:#}"));
                Ok(Vec::new())
            }
            restored => restored,
        }
    }
}

/// Fails unless a redirected load balancer works, because clients depend on it without the
/// redirect. Waits for some seconds, so that one late ping does not fail the command.
async fn check_load_balancer_works() -> Result<()> {
    let deadline = Instant::now() + CONFIRMATION_TIME;
    loop {
        let refusal = match agent_status().await {
            // After a stall, an agent needs a moment to activate the redirect again.
            Ok(status) if status.active_redirects().next().is_some() => refusal(&status),
            // No client depends on an agent that does not run.
            Err(_) if !has_systemd()? || units::is_stopped(AGENT)? => None,
            _ => own_refusal()
                .await
                .context("cannot check the load balancer; give --force to go on")?,
        };
        let Some(refusal) = refusal else {
            return Ok(());
        };
        ensure!(Instant::now() < deadline, "{refusal}, or give --force");
        sleep(RECHECK_INTERVAL).await;
    }
}

/// Like [`refusal`], but asks the load balancer instead of the agent.
async fn own_refusal() -> Result<Option<String>> {
    if !File::Agent.exists()? {
        return Ok(None);
    }
    let config = agent_config().await?;
    let Some(server) = &config.redirect else {
        return Ok(None);
    };
    let trust = Trust::new(Arc::new(SystemClock), &config)?;
    let prober = TlsProber::new(Arc::new(RealNet), Clock::start(), trust);
    let probe = |address: &SocketAddr| {
        prober.probe(ProbeRequest {
            endpoint: (*address).into(),
            server_name: None,
            is_load_balancer: true,
            limits: ProbeLimits::OF_PROBES,
        })
    };
    let (mut kind, mut problem) = ("load balancer", "its name does not resolve".to_owned());
    let addresses = resolve(server).await?;
    for (address, result) in addresses
        .iter()
        .zip(join_all(addresses.iter().map(probe)).await)
    {
        // An apiserver may refuse an anonymous probe.
        if let ProbeOutcome::Status {
            code: 200 | 401 | 403,
            ..
        } = result.outcome
        {
            return Ok(None);
        }
        kind = Endpoint::from(*address).kind_of_balancer();
        problem = result.outcome.to_string();
    }
    Ok(Some(format!(
        "the {kind} {server} does not work ({problem}), so this node could lose the API. Repair it first"
    )))
}

/// Says why no redirected address is known to serve, and what to do; [`None`] if one of them
/// serves, or if there is none.
fn refusal(status: &Status) -> Option<String> {
    let (mut faults, mut unchecked) = (Vec::new(), Vec::new());
    for redirect in status.active_redirects() {
        let address = redirect.address;
        match status.upstream(address) {
            Some(upstream) if upstream.is_usable() => return None,
            Some(upstream) => {
                let state = upstream.state.as_str();
                faults.push(format!("{address} is {state} ({})", upstream.reason));
            }
            None => unchecked.push(address.to_string()),
        }
    }
    if !unchecked.is_empty() {
        return Some(format!(
            "the agent does not check {}, so it cannot tell whether this node would keep the API. \
             Add the load balancer's address to `load-balancers`",
            list(&unchecked)
        ));
    }
    let kind = Endpoint::from(status.active_redirects().next()?.address).kind_of_balancer();
    Some(format!(
        "the {kind} {}, so this node could lose the API. Repair it first",
        list(&faults)
    ))
}

async fn check_kube_proxy() -> Result<()> {
    check_is_not_pointed("kube-proxy", kube_proxy_file()?, Process::kube_proxy()?).await
}

/// Fails if `client` would lose the API without the agent: its kubeconfig names the agent's
/// listener, or its process is still connected to that listener. Also fails if the kubeconfig
/// cannot be read.
async fn check_is_not_pointed(
    client: &str,
    path: Option<PathBuf>,
    process: Option<Process>,
) -> Result<()> {
    let path = match path {
        Some(path) if exists(&path)? => path,
        _ => return Ok(()),
    };
    let file = ClientFile::read(&path)
        .with_context(|| format!("{client} may be configured to use the agent"))?;
    let listeners = if let Ok(status) = agent_status().await {
        status.listen
    } else if File::Agent.exists()? {
        let config = agent_config().await?;
        config.listen.iter().map(|listener| listener.addr).collect()
    } else {
        Settings::default_addresses("listen")
    };
    ensure!(
        file.find_server(&listeners).await?.is_none(),
        "{client} is pointed at the agent, and would lose the API; first give it another server \
         with `kubectl config set-cluster`, and restart it"
    );
    // The kubeconfig no longer points at the agent, but the running client keeps using its old
    // server until it restarts.
    ensure!(
        !process.map_or(Ok(false), |process| process.is_connected_to(&listeners))?,
        "{client} still uses the agent, and would lose the API; first restart it, so that it reads \
         its new kubeconfig"
    );
    Ok(())
}
