//! `prismesh doctor`: checks this node and its view of the cluster, and changes nothing.
//! `docs/DOCTOR.md` explains each check.
//!
//! Each file is one category of checks. A check runs whenever its own inputs exist, so that one
//! mistake does not hide the others.

use clap::{Args, ValueEnum};

use self::diagnosis::{Diagnosis, Problem, skipped};
use super::admin::{AdminClient, runtime};
use super::output::{Failure, print};
use super::settings::Settings;
use crate::admin::{PeerStatus, Status};
use crate::config::{Config, Sources};
use crate::gossip::Keyring;
use crate::probe::Trust;

mod apiservers;
mod clients;
mod configuration;
mod diagnosis;
mod gossip;
mod service;

#[derive(Debug, Args)]
pub(super) struct Doctor {
    /// Check what must be right before the agent starts for the first time
    #[arg(long)]
    pre: bool,

    /// The format of the results
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    output: Format,

    #[command(flatten)]
    settings: Settings,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    Text,
    Json,
}

/// What the checks have found out so far.
#[derive(Default)]
struct Facts {
    /// The agent is not expected to run.
    is_before_start: bool,
    config: Option<Config>,
    keyring: Option<Keyring>,
    trust: Option<Trust>,
    status: Option<Status>,
    /// All other nodes that are live.
    peers: Vec<PeerStatus>,
}

impl Facts {
    fn config(&self) -> Result<&Config, Problem> {
        self.config
            .as_ref()
            .ok_or_else(|| skipped("needs a valid configuration"))
    }

    fn status(&self) -> Result<&Status, Problem> {
        self.status
            .as_ref()
            .ok_or_else(|| skipped("needs a running agent"))
    }
}

impl Doctor {
    pub(super) fn execute(self) -> Result<(), Failure> {
        let diagnosis = runtime()?.block_on(examine(&self.settings.sources(), self.pre));
        let printed = print(&match self.output {
            Format::Text => diagnosis.to_string(),
            Format::Json => {
                serde_json::to_string_pretty(&diagnosis).map_err(anyhow::Error::from)? + "\n"
            }
        });
        if diagnosis.success {
            printed
        } else {
            Err(Failure::Reported(1))
        }
    }
}

pub(super) async fn examine(sources: &Sources, is_before_start: bool) -> Diagnosis {
    let mut facts = Facts {
        is_before_start,
        ..Facts::default()
    };
    let configuration = configuration::check(&mut facts, sources).await;
    let service = service::check(&mut facts, &AdminClient(sources.clone())).await;
    let (gossip, announced) = gossip::check(&facts).await;
    let mut categories = vec![
        configuration,
        service,
        gossip,
        apiservers::check(&facts, announced).await,
    ];
    if !is_before_start {
        categories.push(clients::check(&facts).await);
    }
    Diagnosis::new(categories)
}
