//! `prismesh disable`: undoes `enable` on this node, unless clients would then lose the API.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use clap::Args;

use super::command;
use super::install::Installation;
use super::systemd::{self, AGENT, ROOT_SERVICE, systemctl};
use crate::admin::Status;
use crate::agent::runtime::runtime;
use crate::config::redirect::Clients;
use crate::config::{Config, MAX_FILE_BYTES, OPERATOR_FILE, Settings};
use crate::gossip::crypto::Keyring;
use crate::report::output::{Failure, Text, print};
use crate::root::clients::{kube_proxy_file, kubelet_file};
use crate::root::kubeconfig::file::KubeconfigFile;
use crate::root::service::pass;
use crate::root::state::{self, Enrolment, File, agent_status};
use crate::support::text::list;
use crate::world::real::Place;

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
        runtime()?.block_on(self.run())
    }

    async fn run(&self) -> Result<(), Failure> {
        let _lock = command::begin().await?;
        if !File::Enrolment.exists() {
            if systemd::is_active(AGENT) {
                Text::from(format!(
                    "The agent runs with the settings in {OPERATOR_FILE}, without `enable`. To stop it, run \
                     `systemctl disable --now prismesh.socket prismesh` and then `systemctl stop prismesh-root`."
                ))
                .print()?;
            }
            return print("unchanged: this node is not enabled\n");
        }
        let by_hand = configuration_by_hand();
        if !self.force {
            let status = agent_status().await.ok();
            if let Some(status) = &status {
                check_load_balancer_works(status)?;
            }
            if by_hand.is_none() {
                check_no_client_is_pointed(status).await?;
            }
        }
        let removal = Installation::plan_removal();
        let mut changed =
            Vec::from([state::DIRECTORY, AGENT, ROOT_SERVICE, "the rules"].map(String::from));
        if by_hand.is_none() {
            changed.extend(removal.paths());
        }
        if self.dry_run {
            return command::report(&changed, true);
        }

        // The enrolment is removed late, so that a command that was interrupted can be repeated.
        print("Stopping, which takes about 10 s. If this is interrupted, run it again.\n")?;
        if let Some(config) = by_hand {
            return_to(&config)?;
            print("The agent goes on with the settings that you have written.\n")?;
        } else {
            systemd::set_enabled(false)?;
            command::turn_off()?;
            removal.apply()?;
            fs::remove_dir_all(state::DIRECTORY).context(state::DIRECTORY)?;
        }
        let removal = "kubectl -n kube-system delete secret,role,rolebinding prismesh";
        Text::from(format!("After the last node, remove the keys: `{removal}`")).print()?;
        command::report(&changed, false)
    }
}

/// The operator's configuration, if the agent ran with it before `enable` and can do so again.
fn configuration_by_hand() -> Option<Config> {
    if !Enrolment::read().ok()??.was_configured_by_hand {
        return None;
    }
    // The root service falls back on the accepted file too.
    for path in [OPERATOR_FILE, &File::Accepted.path()] {
        if let Ok(settings) = pass::read_settings(path)
            && let Ok(config) = settings.validate(None)
        {
            // The service's own keyring goes with the enrolment.
            let has_keys = config.gossip.iter().all(|gossip| {
                gossip.keyring.exists() && !gossip.keyring.starts_with(state::DIRECTORY)
            });
            return has_keys.then_some(config);
        }
    }
    None
}

/// Lets the agent go on with the operator's configuration, and keeps its connections.
fn return_to(config: &Config) -> Result<()> {
    systemd::stop(ROOT_SERVICE)?;
    if let Some(gossip) = &config.gossip {
        let path = &gossip.keyring;
        update_keyring(path).with_context(|| format!("cannot update {}", path.display()))?;
    }
    for file in [File::Secret, File::Enrolment] {
        if file.exists() {
            fs::remove_file(file.path()).context(file.path())?;
        }
    }
    systemctl(&["restart", AGENT])
}

/// Writes the cluster's keys to the operator's keyring, if they were rotated since `enable`.
fn update_keyring(path: &Path) -> Result<()> {
    let Some(current) = File::Keyring.read()? else {
        return Ok(());
    };
    let place = Place::of(path, None)?;
    let (file, old) = place.read(MAX_FILE_BYTES)?;
    if Keyring::parse(&old).ok() != Some(Keyring::parse(&current)?) {
        place.write(&current, Some(&file))?;
    }
    Ok(())
}

/// Fails if clients reach the API only because they are redirected.
fn check_load_balancer_works(status: &Status) -> Result<()> {
    let mut down = Vec::new();
    for redirect in status.active_redirects() {
        if redirect.clients != Clients::Host {
            continue;
        }
        let mut upstreams = status.upstreams.iter();
        match upstreams.find(|upstream| upstream.endpoint.addr() == redirect.address) {
            Some(upstream) if !upstream.can_serve() => down.push(redirect.address),
            // One address that may work is enough.
            _ => return Ok(()),
        }
    }
    if down.is_empty() {
        return Ok(());
    }
    bail!(
        "the load balancer {} is down, and this node would lose the API. Repair it first, or give --force",
        list(&down)
    )
}

/// `status` is that of the agent, if it runs.
async fn check_no_client_is_pointed(status: Option<Status>) -> Result<()> {
    let listeners = match status {
        Some(status) => status.listen,
        None => Settings::default_addresses("listen"),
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
