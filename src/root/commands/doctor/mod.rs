//! `prismesh doctor`: prints the node's verdict, and runs further checks that do not run in the
//! background because they are expensive or need root. It changes nothing.
//! `docs/reference/DOCTOR.md` explains each check.

use std::sync::Arc;

use clap::Args;
use serde::Serialize;

use self::outcome::Outcome;
use crate::admin::Status;
use crate::config::{Config, ConfigOptions, Sources};
use crate::probe::Trust;
use crate::protection::verdict::{CONFIRMATION_TIME, Level, Verdict};
use crate::report::admin::{admin_address, ask};
use crate::report::output::{Failure, Text, Tone, print_json};
use crate::world::real;
use crate::world::real::runtime;

mod apiservers;
mod clients;
mod network;
mod outcome;

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    settings: ConfigOptions,
}

#[derive(Serialize)]
pub(super) struct Check {
    id: &'static str,
    #[serde(flatten)]
    outcome: Outcome,
}

impl Doctor {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let checks = runtime()?.block_on(examine(&self.settings.sources()));
        let (mut text, mut errors, mut warnings) = (Text::default(), 0, 0);
        for Check { id, outcome } in &checks {
            let (mut label, detail) = match outcome {
                Outcome::Skipped(detail) => ("skip".into(), detail),
                Outcome::Success(detail) => (Tone::Good.paint("ok"), detail),
                Outcome::Warning(detail) => {
                    warnings += 1;
                    (Tone::Warning.paint("WARN"), detail)
                }
                Outcome::Error(detail) => {
                    errors += 1;
                    (Tone::Bad.paint("FAIL"), detail)
                }
            };
            for line in format!("{id}: {detail}").lines() {
                text.item(label, 6, line);
                label = "".into();
            }
        }
        text.paragraph(&format!("Errors: {errors}. Warnings: {warnings}."));

        let printed = if self.json {
            print_json(&checks)
        } else {
            text.print()
        };
        if errors > 0 {
            return Err(Failure::Reported(1));
        }
        printed
    }
}

/// Runs all checks. A check is skipped only if its own inputs are missing, so that one failure does
/// not hide the others.
pub(super) async fn examine(sources: &Sources) -> Vec<Check> {
    let loaded = load(sources).await;
    let config = loaded.as_ref().ok().map(|(config, ..)| config);
    let mut status = ask_agent(sources, config).await;
    if status
        .as_ref()
        .is_ok_and(|status| status.verdict.needs_confirmation())
    {
        tokio::time::sleep(CONFIRMATION_TIME).await;
        status = ask_agent(sources, config).await;
    }
    let verdict = match &status {
        Ok(status) => verdict(&status.verdict),
        Err(error) => Outcome::Error(error.to_string()),
    };
    let status = status.as_ref().ok();
    let [certificates, clock, ports, udp] = match &loaded {
        Ok((config, trust)) => {
            let ([certificates, clock], udp) = tokio::join!(
                apiservers::certificates_and_clock(config, trust, status),
                network::udp(config, config.keyring(), status)
            );
            [certificates, clock, network::ports(config), udp]
        }
        Err(error) => std::array::repeat(Outcome::Skipped(format!("{error:#}"))),
    };
    let trust = loaded.as_ref().ok().map(|(_, trust)| trust);
    let [kubelet, kube_proxy, bypass] = match status {
        Some(status) => [
            clients::kubelet(status, trust).await,
            clients::kube_proxy(status, trust).await,
            clients::bypass(status),
        ],
        None => std::array::repeat(Outcome::Skipped("needs a running agent".into())),
    };
    let checks = [
        ("verdict", verdict),
        ("certificates", certificates),
        ("clock", clock),
        ("ports", ports),
        ("udp", udp),
        ("kubelet", kubelet),
        ("kube-proxy", kube_proxy),
        ("bypass", bypass),
    ];
    checks.map(|(id, outcome)| Check { id, outcome }).into()
}

/// The agent's configuration, with its CA and its keys.
async fn load(sources: &Sources) -> anyhow::Result<(Config, Trust)> {
    let settings = sources.read(&real::Files).await?;
    anyhow::ensure!(
        settings.cluster.is_some(),
        "found no readable configuration of the agent"
    );
    let config = sources.parse(&settings)?;
    let trust = Trust::new(Arc::new(real::SystemClock), &config)?;
    Ok((config, trust))
}

/// Gets the agent's status over its Unix socket, or else from the admin port. The fallback is for a
/// standalone agent, which has no such socket, and for an agent in a pod when `doctor` runs outside
/// that pod.
async fn ask_agent(sources: &Sources, config: Option<&Config>) -> Result<Status, Failure> {
    if let Some(config) = config
        && let Ok(status) = crate::root::node::status::ask(config).await
    {
        return Ok(status);
    }
    ask(admin_address(sources).await?, "/status").await
}

fn verdict(verdict: &Verdict) -> Outcome {
    let text = verdict.to_string();
    match verdict.level {
        Level::Protected if verdict.findings.is_empty() => Outcome::Success(text),
        Level::Protected | Level::Degraded => Outcome::Warning(text),
        Level::Unprotected => Outcome::Error(text),
    }
}
