//! The root service's connection to the agent's Unix socket.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::agent::process::root_link::{AgentReport, Request};
use crate::engine::event::CpuSample;
use crate::root::node::state::Reloads;
use crate::root::node::user::Account;
use crate::root::problems::Problems;
use crate::world::real::Link;

/// Size limit of a message from the agent. The largest valid message takes about half of it.
const MAX_REPORT_BYTES: usize = 16 << 10;
/// The pause after each message from the agent, so that a flood cannot starve other tasks.
const AGENT_PAUSE: Duration = Duration::from_millis(5);
/// The pause between two attempts to reach the agent. It is short, because pods are unprotected
/// meanwhile.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// Stays connected to the agent: sends it the root service's `problems` and `samples`, and publishes the
/// agent's reports in `received`.
pub(super) async fn run(
    agent: Account,
    problems: &Problems,
    reloads: Reloads,
    samples: &watch::Sender<Option<CpuSample>>,
    received: &watch::Sender<AgentReport>,
) -> ! {
    let mut logged = None;
    loop {
        let state_dir = reloads
            .borrow()
            .as_ref()
            .map(|config| config.state_dir.clone());
        if let Some(state_dir) = state_dir {
            match Link::connect(&state_dir, agent.user, MAX_REPORT_BYTES).await {
                // If the connection fails, just reconnect. The agent reports the failure itself,
                // and its last request to steer pods away from an apiserver expires on its own.
                Ok(link) => _ = exchange_reports(link, problems, samples, received).await,
                // The agent is not running. Retry without logging.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::NotFound | ErrorKind::ConnectionRefused
                    ) => {}
                Err(error) if logged == Some(error.kind()) => {}
                Err(error) => {
                    logged = Some(error.kind());
                    warn!(socket = %Link::path(&state_dir).display(), %error, "cannot connect to the agent");
                }
            }
        }
        sleep(RECONNECT_DELAY).await;
    }
}

async fn exchange_reports(
    mut link: Link,
    problems: &Problems,
    samples: &watch::Sender<Option<CpuSample>>,
    received: &watch::Sender<AgentReport>,
) -> io::Result<!> {
    let mut own = problems.subscribe();
    // By the first message, the agent tells the root service from a command.
    let first = Request::Report(Box::new(own.borrow().clone()));
    link.send(&first).await?;
    let mut samples = samples.subscribe();
    loop {
        tokio::select! {
            Ok(()) = samples.changed() => {
                let sample = *samples.borrow();
                if let Some(sample) = sample {
                    link.send(&Request::CpuSample(sample)).await?;
                }
            }
            Ok(()) = own.changed() => {
                let report = Request::Report(Box::new(own.borrow().clone()));
                link.send(&report).await?;
            }
            report = link.receive() => {
                received.send_replace(report?);
                sleep(AGENT_PAUSE).await;
            }
        }
    }
}
