//! `prismesh drill`: briefly blocks this node's traffic to the load balancer (the *cut*), and
//! checks that its clients can still reach the API.
//!
//! The blocked addresses come from root-owned configuration and nftables rules. The agent is less
//! trusted: its status can prevent a drill, but cannot choose what is blocked.

use std::io::{self, IsTerminal as _};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use k8s_openapi::api::coordination::v1::Lease;
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::POLL_INTERVAL;
use super::interruption::unless_interrupted;
use crate::admin::Status;
use crate::config::{Config, HostPort};
use crate::engine::Source;
use crate::protection::verdict::{Finding, Level};
use crate::report::output::{Failure, Text, Tone, print, print_json};
use crate::root::kubernetes::{Client, Kubeconfig, explain};
use crate::root::node::client_file::ClientFile;
use crate::root::node::clients::{Process, kubelet_file};
use crate::root::node::installers::kubelet_kubeconfig;
use crate::root::node::resolve::resolve;
use crate::root::node::state::{Enrolment, File, agent_config, agent_status};
use crate::root::node::user::check_is_root;
use crate::root::redirect::{Cut, active_addresses, bypassing_programs};
use crate::support::text::list;
use crate::world::real::runtime;
use crate::world::{WallClock as _, real};

/// How long the load balancer is blocked: longer than kubelet's lease renewal interval (10 s), and
/// shorter than the time until the node is marked as not ready (40 s or more:
/// kube-controller-manager's `--node-monitor-grace-period`).
const DURATION: Duration = Duration::from_secs(20);
/// The timeout of one API request. No request starts within this time of the drill's end, so none
/// can succeed merely because the load balancer is reachable again.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a passed drill waits for the agent to notice the end of the cut. The load balancer may
/// really be down.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct Drill {
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Print only the result, as JSON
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
    /// The load balancer addresses that the drill blocked.
    addresses: Vec<SocketAddr>,
    /// Problems found before the drill: gaps in the node's protection, and reasons why the result
    /// may be inconclusive.
    findings: Vec<Finding>,
    /// The new connections that got an answer from the API.
    connections: u32,
    lease_renewed: bool,
}

/// Reads kubelet's lease as a client of the load balancer would.
struct LeaseReader {
    kubeconfig: Kubeconfig,
    node: String,
}

impl Drill {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        check_is_root()?;
        runtime()?.block_on(self.run())
    }

    async fn run(&self) -> Result<(), Failure> {
        if !File::Agent.exists() {
            return Err(anyhow::anyhow!("this node is not enabled; run `prismesh enable`").into());
        }
        let config = agent_config()
            .await
            .context("prismesh does not run on this node")?;
        let host = config
            .redirect
            .as_ref()
            .context("this node has no redirect, so a drill would prove nothing")?;
        let mut report = DrillResult::prepare(host).await?;
        let reader = LeaseReader::new(&config, host).await?;
        reader
            .renewal()
            .await
            .context("kubelet's lease cannot be read before the drill")?;
        if !self.json {
            report.introduction().print()?;
        }
        if !self.yes {
            ask()?;
            // Check again, because the state may have changed while the prompt waited for the
            // operator.
            report = DrillResult::prepare(host).await?;
        }
        let result = unless_interrupted(self.cut_and_check(&reader, &mut report)).await;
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

    /// Blocks the load balancer, and checks that the API stays reachable. The block ends when this
    /// function returns or is cancelled.
    async fn cut_and_check(&self, reader: &LeaseReader, report: &mut DrillResult) -> Result<()> {
        let began = Instant::now();
        let cut = Cut::begin(&report.addresses, DURATION)?;
        let began_at = real::SystemClock.unix_millis();
        while began.elapsed() < DURATION - CHECK_TIMEOUT {
            let renewal = reader
                .renewal()
                .await
                .context("a new connection has failed")?;
            ensure!(cut.is_in_force(), "another program has removed the cut");
            report.connections += 1;
            report.lease_renewed = renewal > began_at;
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
        sleep_until(began + DURATION).await;
        Ok(())
    }
}

/// Waits until the agent reaches one of `addresses` again. Until then, `prismesh status` would warn
/// that the load balancer is down.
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

/// The load balancer's addresses: those that its name has now, and those that are still redirected.
async fn addresses_to_cut(host: &HostPort, status: &Status) -> Result<Vec<SocketAddr>> {
    let mut addresses = real::routable(resolve(host).await?);
    ensure!(!addresses.is_empty(), "{host} has no address");
    let redirected = active_addresses()?.into_iter();
    addresses.extend(redirected.map(|ip| SocketAddr::new(ip, host.port)));
    addresses.sort();
    addresses.dedup();
    for address in &addresses {
        ensure!(
            !real::is_own_address(*address),
            "this node holds the address {address}, so it cannot be cut from it; run the drill on another node"
        );
        ensure!(
            !is_apiserver(*address, status),
            "{address} is the address of an apiserver, not of a load balancer"
        );
    }
    Ok(addresses)
}

fn is_apiserver(address: SocketAddr, status: &Status) -> bool {
    let known = status
        .upstreams
        .iter()
        .filter(|upstream| upstream.endpoint.addr() == address);
    let mut sources = known.flat_map(|upstream| &upstream.sources);
    sources.any(|source| !matches!(source, Source::LoadBalancer | Source::Cache))
}

/// Fails if kubelet could reach a load balancer while `addresses` are blocked, because a lease
/// renewal would then prove nothing.
async fn check_kubelet_is_cut(addresses: &[SocketAddr], status: &Status) -> Result<()> {
    let file = ClientFile::read(&kubelet_file())?;
    let server = &file
        .address()
        .context("its server is not https://HOST:PORT")?;
    ensure!(
        file.field("proxy-url").is_none(),
        "its kubeconfig has a proxy-url"
    );
    if let Some(kubelet) = Process::kubelet() {
        kubelet.check_no_proxy(server)?;
    }
    for address in resolve(server).await? {
        ensure!(
            addresses.contains(&address)
                || real::is_own_address(address)
                || is_apiserver(address, status),
            "it uses {address}, which is not redirected"
        );
    }
    Ok(())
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

impl LeaseReader {
    async fn new(config: &Config, host: &HostPort) -> Result<LeaseReader> {
        let mut kubeconfig = match Enrolment::read()? {
            Some(enrolment) => Kubeconfig::of(&enrolment.access)?,
            None => Kubeconfig::read(kubelet_kubeconfig())?,
        };
        kubeconfig.server = host.clone();
        // Ask the API for the Node's name, which may differ from the hostname. The lookup gives no
        // name when the drill runs in a pod; there, the Helm chart sets `config.node`.
        let node = Client::new(&kubeconfig, &[])?.node_name().await;
        Ok(LeaseReader {
            kubeconfig,
            node: node.unwrap_or(config.node.clone()),
        })
    }

    /// When kubelet last renewed this node's Lease, in milliseconds since 1970 by this node's
    /// clock. Each call makes a new connection to the API.
    async fn renewal(&self) -> Result<u64> {
        let leases = Client::new(&self.kubeconfig, &[])?.api::<Lease>("kube-node-lease");
        let Ok(lease) = timeout(CHECK_TIMEOUT, leases.get(&self.node)).await else {
            let (server, seconds) = (&self.kubeconfig.server, CHECK_TIMEOUT.as_secs());
            bail!("{server} has not answered within {seconds} s");
        };
        let spec = lease.map_err(explain)?.spec.unwrap_or_default();
        let time = spec.renew_time.context("the lease was never renewed")?;
        Ok(time.0.as_millisecond().try_into()?)
    }
}

impl DrillResult {
    /// Checks the node before a drill. Fails if the drill would do harm, or would prove nothing.
    async fn prepare(host: &HostPort) -> Result<DrillResult> {
        let status = agent_status().await?;
        let addresses = addresses_to_cut(host, &status).await?;
        let verdict = &status.verdict;
        ensure!(
            verdict.level != Level::Unprotected,
            "this node is {}",
            verdict.headline()
        );
        let mut findings = verdict.findings.clone();
        if Enrolment::read()?.is_some_and(|enrolment| enrolment.is_pod()) {
            findings.push(Finding::warning(
                "a pod cannot see kubelet's settings",
                format!("the lease proves nothing unless kubelet uses {host}, without a proxy"),
            ));
        } else {
            let checked = check_kubelet_is_cut(&addresses, &status).await;
            checked.context("the drill would not cut kubelet")?;
            for program in bypassing_programs(&addresses)? {
                let reason = format!("{program} bypasses the agent");
                findings.push(Finding::warning(reason, "restart it before the drill"));
            }
        }
        Ok(DrillResult {
            node: status.node,
            addresses,
            findings,
            ..DrillResult::default()
        })
    }

    fn introduction(&self) -> Text {
        let mut text = Text::from(format!(
            "The drill cuts {} from {} for {} s. Other nodes and the pods' own networks are not cut. \
             A program that bypasses the agent loses the API meanwhile.",
            self.node,
            list(&self.addresses),
            DURATION.as_secs()
        ));
        if self.findings.is_empty() {
            text.paragraph("No program bypasses the agent.");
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
                    "without the load balancer, kubelet has renewed its lease, and {} new connections have worked.",
                    self.connections
                );
                text.item(Tone::Good.paint("passed:"), 8, &result);
            }
            Some(failure) => {
                let result = format!("{failure}. The cut has ended.");
                text.item(Tone::Bad.paint("failed:"), 8, &result);
            }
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
