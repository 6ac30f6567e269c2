//! `prismesh doctor`: checks this node and its view of the cluster, and changes nothing.
//! `docs/reference/DOCTOR.md` explains each check.
//!
//! Each file is one category of checks. A check runs whenever its own inputs exist, so that one
//! mistake does not hide the others.
//!
//! A check runs with the user, the names and the credentials of the thing that it vouches for, or
//! says what it did not test.

use clap::Args;
use nix::unistd::geteuid;

use self::diagnosis::Diagnosis;
use self::facts::Facts;
use crate::agent::runtime::runtime;
use crate::config::{ConfigOptions, Sources};
use crate::report::admin::AdminClient;
use crate::report::output::{Failure, print_json};
use crate::report::user::{Setup, agent_users, service_user};
use crate::root::user::AssumedUser;

mod apiservers;
mod clients;
mod configuration;
mod diagnosis;
mod facts;
mod gossip;
mod service;

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Also show the checks that were skipped, and why
    #[arg(long)]
    all: bool,

    /// Print JSON, with all checks
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    settings: ConfigOptions,
}

impl Doctor {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let diagnosis = runtime()?.block_on(examine(&self.settings.sources()));
        let printed = if self.json {
            print_json(&diagnosis)
        } else {
            diagnosis.text(self.all).print()
        };
        if diagnosis.success {
            printed
        } else {
            Err(Failure::Reported(1))
        }
    }
}

pub(crate) async fn examine(sources: &Sources) -> Diagnosis {
    let setup = Setup::of(sources).await;
    let mut facts = Facts {
        setup,
        agent_users: agent_users(sources, setup).await,
        ..Facts::default()
    };
    let user = service_user(sources).await;
    // If this fails, the checks of files say that they did not run as the service's user.
    let as_service = || AssumedUser::assume(user.unwrap_or(0));
    let assumed = as_service();
    let configuration = configuration::check(&mut facts, sources, user).await;
    drop(assumed);
    let service = service::check(&mut facts, &AdminClient::new(sources.clone())).await;
    // A firewall may have rules for single users.
    let assumed = as_service();
    let gossip = gossip::check(&facts).await;
    let apiservers = apiservers::check(&facts).await;
    drop(assumed);
    let clients = clients::check(&facts).await;
    let categories = vec![configuration, service, gossip, apiservers, clients];
    let advice = match facts.setup {
        _ if !geteuid().is_root() => Some("Some checks need root on the node."),
        Setup::DaemonSet(_) => {
            Some("Some checks need the DaemonSet's pod: run `/prismesh doctor` there too.")
        }
        _ => None,
    };
    Diagnosis::new(categories, advice)
}
