//! Decides whether the agent gets the probe token: only while an apiserver refuses anonymous probes.
//!
//! The agent's report only triggers a check. The service asks the apiservers itself, because an agent
//! that was taken over could lie to get the token.

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::Result;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::agent::root_link::AgentReport;
use crate::engine::event::{ProbeLimits, ProbeOutcome, ProbeRequest};
use crate::engine::policy::RETRY_INTERVAL;
use crate::probe::{TlsProber, Trust};
use crate::root::state::{File, Writer, agent_config};
use crate::root::user::Account;
use crate::world::real::{RealNet, SystemClock};
use crate::world::{Clock, Prober as _};

pub(super) async fn run(agent: Account, mut reports: watch::Receiver<AgentReport>) -> Infallible {
    let mut pause = RETRY_INTERVAL;
    loop {
        if !File::NeedsToken.exists() {
            let _ = reports.wait_for(|report| report.is_probe_refused).await;
        }
        // A pass reports a directory that cannot be written, and the next check tries again.
        let _ = check(agent).await;
        // An apiserver that starts refuses probes for a moment, so the first repetition comes soon.
        pause = if File::NeedsToken.exists() {
            (2 * pause).min(100 * RETRY_INTERVAL)
        } else {
            RETRY_INTERVAL
        };
        sleep(pause).await;
    }
}

async fn check(agent: Account) -> Result<()> {
    let mut config = agent_config().await?;
    config.probe_token = None;
    let trust = Trust::new(Arc::new(SystemClock), &config)?;
    let prober = TlsProber::new(Arc::new(RealNet), Clock::start(), trust);
    let probes = config.service_endpoints.iter().map(|&address| {
        prober.probe(ProbeRequest {
            endpoint: address.into(),
            server_name: None,
            limits: ProbeLimits::OF_PROBES,
        })
    });
    let mut codes = Vec::new();
    for result in join_all(probes).await {
        if let ProbeOutcome::Status { code, .. } = result.outcome {
            codes.push(code);
        }
    }
    if !codes.is_empty() {
        let is_refused = codes.contains(&401) || codes.contains(&403);
        let writer = Writer::lock(agent.group).await?;
        writer.write(File::NeedsToken, is_refused.then_some(b""))?;
    }
    Ok(())
}
