//! `prismesh drill`: briefly blocks this node's traffic to the load balancer or to one apiserver (the
//! *cut*), and checks that its clients can still reach the API.
//!
//! The blocked addresses come from the operator, and from root-owned configuration and nftables rules. The
//! agent is less trusted: its status can prevent a drill, but cannot add an address.

use std::io::{self, IsTerminal as _};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::apiserver::Failover;
use self::lease::{CHECK_TIMEOUT, LeaseReader};
use super::POLL_INTERVAL;
use super::interruption::unless_interrupted;
use crate::config::Config;
use crate::engine::Endpoint;
use crate::protection::verdict::{Finding, Level};
use crate::report::output::{Failure, Text, Tone, print, print_json};
use crate::report::status::named;
use crate::root::node::state::{File, agent_config, agent_status};
use crate::root::node::status::ask as ask_agent;
use crate::root::node::user::check_is_root;
use crate::root::redirect::{Cut, Scope};
use crate::support::text::list;
use crate::world::real::runtime;
use crate::world::{WallClock as _, real};

mod apiserver;
mod lease;
mod load_balancer;

/// How long a passed drill waits for the agent to notice the end of the cut. The endpoint may really
/// be down.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// The resolution of a failover's times.
const TIMING_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(crate) struct Drill {
    /// Cut one apiserver instead of the load balancer, and time the failover [default: the apiserver with
    /// most of this node's connections]
    #[arg(long, value_name = "NODE|ADDRESS")]
    apiserver: Option<Option<String>>,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Print only the result, as JSON. Needs --yes
    #[arg(long, requires = "yes")]
    json: bool,
}

/// What `--json` prints.
#[derive(Default, Serialize)]
struct DrillResult {
    node: String,
    passed: bool,
    /// The first check that failed.
    failure: Option<String>,
    /// The addresses that the drill blocked.
    addresses: Vec<SocketAddr>,
    /// Problems found before the drill: gaps in the node's protection, and reasons why the result
    /// may be inconclusive.
    findings: Vec<Finding>,
    /// The new connections that got an answer from the API.
    connections: u32,
    lease_renewed: bool,
    /// Only with `--apiserver`.
    #[serde(skip_serializing_if = "Option::is_none")]
    failover: Option<Failover>,
    /// What is cut, in words.
    #[serde(skip)]
    subject: String,
}

impl Drill {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        check_is_root()?;
        runtime()?.block_on(self.run())
    }

    async fn run(&self) -> Result<(), Failure> {
        if !File::Agent.exists()? {
            return Err(anyhow::anyhow!("this node is not enabled; run `prismesh enable`").into());
        }
        let config = agent_config()
            .await
            .context("prismesh does not run on this node")?;
        let wanted = self.apiserver.as_ref().map(Option::as_deref);
        let mut report = DrillResult::prepare(&config, wanted).await?;
        let reader = LeaseReader::new(&config)
            .await
            .context("kubelet's lease cannot be read before the drill")?;
        if !self.json {
            report.introduction(&config, reader.duration).print()?;
        }
        if !self.yes {
            ask()?;
            // Check again, because the state may have changed while the prompt waited for the
            // operator.
            let confirmed = report.addresses[0].to_string();
            report = DrillResult::prepare(&config, wanted.map(|_| Some(&*confirmed))).await?;
        }
        let result = unless_interrupted(self.cut_and_check(&config, &reader, &mut report)).await;
        report.failure = result.err().map(|error| format!("{error:#}"));
        report.passed = report.failure.is_none();
        if report.passed {
            let _ = timeout(RECOVERY_TIMEOUT, wait_for_recovery(&report.addresses)).await;
        }

        if self.json {
            print_json(&report)?;
        } else {
            report.conclusion().print()?;
        }
        if report.passed {
            Ok(())
        } else {
            Err(Failure::Reported(1))
        }
    }

    /// The cut ends when this function returns or is cancelled.
    async fn cut_and_check(
        &self,
        config: &Config,
        reader: &LeaseReader,
        report: &mut DrillResult,
    ) -> Result<()> {
        let scope = match (&self.apiserver, config.steer_pods) {
            (None, _) => Scope::Node,
            (Some(_), Some(_)) => Scope::NodeAndPods,
            // Pods could not fail over, so they are spared.
            (Some(_), None) => Scope::User(config.state_dir.metadata()?.uid()),
        };
        let began = Instant::now();
        let cut = Cut::begin(&report.addresses, scope, reader.duration)?;
        let began_at = real::SystemClock.unix_millis();
        let check = async {
            while began.elapsed() < reader.duration - CHECK_TIMEOUT {
                let renewal = reader
                    .renewal()
                    .await
                    .context("a new connection has failed")?;
                ensure!(cut.is_in_force()?, "another program has removed the cut");
                report.connections += 1;
                report.lease_renewed |= renewal > Some(began_at);
                if !self.json {
                    let seconds = began.elapsed().as_secs();
                    let lease = if report.lease_renewed {
                        "kubelet has renewed its lease"
                    } else {
                        "waiting for kubelet's next renewal"
                    };
                    print(&format!(
                        "{seconds:>3} s  a new connection works; {lease}\n"
                    ))?;
                }
                sleep(POLL_INTERVAL).await;
            }
            ensure!(report.lease_renewed, "kubelet has not renewed its lease");
            sleep_until(began + reader.duration).await;
            Ok(())
        };
        let Some(failover) = &mut report.failover else {
            return check.await;
        };
        let time = async {
            while began.elapsed() < reader.duration {
                failover.update(
                    report.addresses[0],
                    &ask_agent(config).await?,
                    began.elapsed(),
                );
                sleep(TIMING_INTERVAL).await;
            }
            failover.check()
        };
        tokio::try_join!(check, time).map(drop)
    }
}

/// Waits until the agent reaches one of `addresses` again. Until then, `prismesh status` would warn
/// that it is down.
async fn wait_for_recovery(addresses: &[SocketAddr]) {
    while let Ok(status) = agent_status().await {
        let mut upstreams = status.upstreams.iter();
        if upstreams
            .any(|upstream| addresses.contains(&upstream.endpoint.addr()) && upstream.is_usable())
        {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn ask() -> Result<(), Failure> {
    let is_confirmed = io::stdin().is_terminal() && {
        print("Begin? [y/N] ")?;
        let answer = io::stdin().lines().next().and_then(Result::ok);
        answer.is_some_and(|text| matches!(text.trim().to_lowercase().as_str(), "y" | "yes"))
    };
    if !is_confirmed {
        return Err(anyhow::anyhow!("nothing was cut; answer with y, or give --yes").into());
    }
    Ok(())
}

impl DrillResult {
    /// Checks the node before a drill. Fails if the drill would do harm, or would prove nothing.
    /// `apiserver` is the value of that flag.
    async fn prepare(config: &Config, apiserver: Option<Option<&str>>) -> Result<DrillResult> {
        let status = agent_status().await?;
        let mut report = DrillResult {
            node: status.node.clone(),
            findings: status.verdict.findings.clone(),
            ..DrillResult::default()
        };
        if let Some(wanted) = apiserver {
            let address = apiserver::choose(config, &status, wanted)?;
            report.addresses = vec![address];
            report.subject = named(Some(&status), address);
            report.failover = Some(Failover::new(address, &status));
        } else {
            let (addresses, findings) = load_balancer::prepare(config, &status).await?;
            report.subject = format!("the {}", Endpoint::from(addresses[0]).kind_of_balancer());
            report.addresses = addresses;
            report.findings.extend(findings);
        }
        let verdict = &status.verdict;
        ensure!(
            verdict.level != Level::Unprotected,
            "this node is {}",
            verdict.headline()
        );
        Ok(report)
    }

    fn introduction(&self, config: &Config, duration: Duration) -> Text {
        let (node, seconds) = (&self.node, duration.as_secs());
        let mut text = Text::default();
        if let Some(failover) = &self.failover {
            text.paragraph(&format!(
                "The drill cuts {node} from the apiserver {} for {seconds} s. Other nodes are not cut. Connections \
                 through the agent to that apiserver: {}. They are reset as in a real fault, so in-flight writes fail, \
                 and `kubectl logs -f` ends.",
                self.subject, failover.connections
            ));
            text.paragraph(match config.steer_pods {
                Some(_) => "So are the connections of pods to it, which ends their sessions, such as a CI runner's `exec`. \
                            A program that dials that apiserver directly, and a pod that is not covered, lose it meanwhile.",
                None => "Pods are not cut, because --pods is off.",
            });
        } else {
            text.paragraph(&format!(
                "The drill cuts {node} from {} for {seconds} s. Other nodes and the pods' own networks are not cut. \
                 A program that bypasses the agent loses the API meanwhile.",
                list(&self.addresses)
            ));
            if self.findings.is_empty() {
                text.paragraph("No program bypasses the agent.");
            }
        }
        for finding in &self.findings {
            text.item(Tone::Warning.paint("note:"), 6, &finding.to_string());
        }
        text
    }

    fn conclusion(&self) -> Text {
        let mut text = Text::default();
        match &self.failure {
            None => {
                let result = format!(
                    "without {}, kubelet has renewed its lease, and {} new connections have worked.",
                    self.subject, self.connections
                );
                text.item(Tone::Good.paint("passed:"), 8, &result);
            }
            Some(failure) => {
                let result = format!("{failure}. This drill blocks nothing now.");
                text.item(Tone::Bad.paint("failed:"), 8, &result);
            }
        }
        for line in self.failover.iter().flat_map(Failover::lines) {
            text.item("", 8, &line);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_keep_the_fields_of_a_release() {
        let result = DrillResult {
            node: "worker-1".into(),
            passed: true,
            addresses: vec![([10, 88, 0, 10], 6443).into()],
            connections: 16,
            lease_renewed: true,
            ..DrillResult::default()
        };
        lab::samples::assert_keeps(&lab::samples::texts("output/drill.json")[0], &result);
    }
}
