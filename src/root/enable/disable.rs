//! `prismesh disable`: undoes `enable` on this node, unless clients would then lose the API.

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use clap::Args;

use super::files::{self, CONFIG, Change, ConfigFile};
use super::node::agent_status;
use super::systemd::{AGENT, SYNC, UnitState, systemctl};
use super::{package_account, report, report_dry_run};
use crate::admin::Status;
use crate::agent::runtime::runtime;
use crate::config::redirect::Clients;
use crate::report::output::{Failure, Text, print};
use crate::root::clients::{kube_proxy_file, kubelet_file};
use crate::root::kubeconfig::file::KubeconfigFile;
use crate::root::redirect::{load, unload};
use crate::support::text::list;

#[derive(Debug, Args)]
pub(crate) struct Disable {
    /// Print what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Go on although clients would lose the API
    #[arg(long)]
    force: bool,
}

impl Disable {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let (user, group) = package_account()?;
        runtime()?.block_on(async {
            let _lock = (!self.dry_run).then(files::lock).transpose()?;
            let mut file = ConfigFile::read(CONFIG)?;
            let Some(block) = file.block.take() else {
                return print("unchanged: this node is not enabled\n");
            };
            // An agent that was set up by hand goes on with the operator's settings and keyring.
            let is_by_hand = block.keyring.is_none();
            let remaining = file.config().await.ok().filter(|_| is_by_hand);
            if !self.force {
                let status = agent_status().await.ok();
                status.iter().try_for_each(check_load_balancer_works)?;
                if remaining.is_none() {
                    check_no_client_is_pointed(status).await?;
                }
            }
            let keyring = files::keyring()?.filter(|_| is_by_hand);
            let changes = Change::all(&file, keyring.as_ref(), None)?;
            let mut changed: Vec<&str> = changes.iter().map(|change| change.path).collect();
            changed.extend([AGENT, SYNC, "the rules"]);
            if self.dry_run {
                return report_dry_run(&changes, &changed);
            }
            print("Stopping, which takes about 10 s. If this is interrupted, run it again.\n")?;
            // The block goes last, so that a command that was interrupted can be repeated.
            UnitState::OFF.apply(SYNC, false)?;
            if remaining.is_none() {
                UnitState::OFF.apply(AGENT, false)?;
                unload()?;
            }
            for change in &changes {
                change.apply(group)?;
            }
            if let Some(config) = remaining {
                systemctl(&["try-restart", AGENT])?;
                load(&config, user).await?;
                print("The agent goes on with the settings that you have written.\n")?;
            }
            let removal = "kubectl -n kube-system delete secret,role,rolebinding prismesh";
            Text::from(format!("After the last node, remove the keys: `{removal}`")).print()?;
            report(&changed)
        })
    }
}

/// Fails if clients reach the API only because they are redirected.
fn check_load_balancer_works(status: &Status) -> Result<()> {
    let addresses: Vec<_> = status
        .active_redirects()
        .filter(|one| one.clients == Clients::Host)
        .map(|one| one.address)
        .collect();
    let is_down = |address: &SocketAddr| {
        (status.upstreams.iter()).any(|one| one.endpoint.addr() == *address && !one.can_serve())
    };
    ensure!(
        addresses.is_empty() || !addresses.iter().all(is_down),
        "the load balancer {} is down, and this node would lose the API. Repair it first, or give --force",
        list(&addresses)
    );
    Ok(())
}

/// `status` is that of the agent, if it runs.
async fn check_no_client_is_pointed(status: Option<Status>) -> Result<()> {
    let listeners = match status {
        Some(status) => status.listen,
        None => crate::config::Settings::fixed_defaults()
            .values("listen")
            .iter()
            .flat_map(|text| text.parse())
            .collect(),
    };
    for (client, path) in [
        ("kubelet", Some(kubelet_file())),
        ("kube-proxy", kube_proxy_file()),
    ] {
        if let Some(Ok(file)) = path.as_deref().map(KubeconfigFile::read)
            && file.target().is_one_of(&listeners).await
        {
            bail!(
                "{client} is pointed at the agent, and would lose the API; see `prismesh kubeconfig restore --help`"
            );
        }
    }
    Ok(())
}
