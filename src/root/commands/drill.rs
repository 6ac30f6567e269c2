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
use hyper::StatusCode;
use k8s_openapi::api::coordination::v1::Lease;
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::POLL_INTERVAL;
use super::interruption::unless_interrupted;
use crate::admin::Status;
use crate::config::{Config, HostPort};
use crate::engine::{Endpoint, Source};
use crate::protection::verdict::{Finding, Level};
use crate::report::output::{Failure, Text, Tone, print, print_json};
use crate::root::kubernetes::{Client, Kubeconfig, explain, is_refused};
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

/// How long the load balancer is blocked beyond the interval in which kubelet renews its lease. That
/// leaves time for one renewal, and is much less than the time until the node is marked as not ready
/// (four intervals or more: kube-controller-manager's `--node-monitor-grace-period`).
const MARGIN: Duration = Duration::from_secs(10);
/// kubelet's default interval, and the longest that a drill waits for.
const USUAL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_mins(10);
/// The timeout of one API request. No request starts within this time of the drill's end, so none
/// can succeed merely because the load balancer is reachable again.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a passed drill waits for the agent to notice the end of the cut. The load balancer may
/// really be down.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

const LEASES: &str = "kube-node-lease";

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
    /// How long the load balancer must be blocked for a renewal of this lease.
    duration: Duration,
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
        let host = config
            .redirect
            .as_ref()
            .context("this node has no redirect, so a drill would prove nothing")?;
        let mut report = DrillResult::prepare(&config, host).await?;
        let reader = LeaseReader::new(&config, host)
            .await
            .context("kubelet's lease cannot be read before the drill")?;
        if !self.json {
            report.introduction(reader.duration).print()?;
        }
        if !self.yes {
            ask()?;
            // Check again, because the state may have changed while the prompt waited for the
            // operator.
            report = DrillResult::prepare(&config, host).await?;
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
        let cut = Cut::begin(&report.addresses, reader.duration)?;
        let began_at = real::SystemClock.unix_millis();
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
async fn addresses_to_cut(
    config: &Config,
    host: &HostPort,
    status: &Status,
) -> Result<Vec<SocketAddr>> {
    let mut addresses = real::routable(resolve(host).await?);
    ensure!(!addresses.is_empty(), "{host} has no address");
    let redirected = active_addresses()?.into_iter();
    addresses.extend(redirected.map(|ip| SocketAddr::new(ip, host.port)));
    addresses.sort();
    addresses.dedup();
    for address in &addresses {
        ensure!(
            !config.serves_itself(*address)?,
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
async fn check_kubelet_is_cut(
    config: &Config,
    addresses: &[SocketAddr],
    status: &Status,
) -> Result<()> {
    let file = ClientFile::read(&kubelet_file()?)?;
    let server = &file
        .address()
        .context("its server is not https://HOST:PORT")?;
    ensure!(
        file.cluster.proxy_url.get().is_none(),
        "its kubeconfig has a proxy-url"
    );
    if let Some(kubelet) = Process::kubelet()? {
        kubelet.check_no_proxy(server)?;
    }
    for address in resolve(server).await? {
        ensure!(
            addresses.contains(&address)
                || config.serves_itself(address)?
                || real::reaches(address, &status.listen)?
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
        let kubeconfig = match Enrolment::read()? {
            Some(enrolment) => Kubeconfig::of(&enrolment.access)?,
            None => Kubeconfig::read(kubelet_kubeconfig()?)?,
        };
        // Resolve the name once, so that slow DNS does not count as a failed connection.
        let addresses = real::routable(resolve(host).await?);
        let address = *addresses
            .first()
            .with_context(|| format!("{host} has no address"))?;
        let kubeconfig = kubeconfig.with_server(address.into(), &host.host);
        let client = Client::new(&kubeconfig, &[])?;
        let leases = client.api::<Lease>(LEASES);

        // The Node's name may differ from the hostname. Ask for it only then, because that request
        // passes admission webhooks. In a pod, the Helm chart sets `config.node`.
        let mut node = config.node.clone();
        let mut lease = leases.get(&node).await;
        if matches!(lease, Err(kube::Error::Api(_)))
            && let Some(name) = client.node_name().await
        {
            lease = leases.get(&name).await;
            node = name;
        }
        let seconds = lease
            .map_err(explain)?
            .spec
            .and_then(|spec| spec.lease_duration_seconds);
        Ok(LeaseReader {
            kubeconfig,
            node,
            duration: duration_for(seconds.unwrap_or_default())?,
        })
    }

    /// When kubelet last renewed this node's Lease, in milliseconds since 1970 by this node's
    /// clock; [`None`] if the apiserver is too busy to say. Each call makes a new connection to the API.
    async fn renewal(&self) -> Result<Option<u64>> {
        let leases = Client::impatient(&self.kubeconfig)?.api::<Lease>(LEASES);
        let Ok(lease) = timeout(CHECK_TIMEOUT, leases.get(&self.node)).await else {
            let (server, seconds) = (&self.kubeconfig.server, CHECK_TIMEOUT.as_secs());
            bail!("{server} has not answered within {seconds} s");
        };
        let spec = match lease.map_err(explain) {
            Err(error) if is_refused(&error, StatusCode::TOO_MANY_REQUESTS) => return Ok(None),
            lease => lease?.spec.unwrap_or_default(),
        };
        let time = spec.renew_time.context("the lease was never renewed")?;
        Ok(Some(time.0.as_millisecond().try_into()?))
    }
}

/// kubelet renews after a quarter of its `nodeLeaseDurationSeconds`, and up to 4% later
/// (`nodeLeaseRenewIntervalFraction` in pkg/kubelet/kubelet.go).
fn duration_for(lease_seconds: i32) -> Result<Duration> {
    let interval = Duration::from_secs(lease_seconds.unsigned_abs().into()) / 4;
    ensure!(
        interval <= MAX_INTERVAL,
        "kubelet renews it only every {} s, which is too rare for a drill",
        interval.as_secs()
    );
    Ok(USUAL_INTERVAL + interval.saturating_sub(USUAL_INTERVAL).mul_f64(1.04) + MARGIN)
}

impl DrillResult {
    /// Checks the node before a drill. Fails if the drill would do harm, or would prove nothing.
    async fn prepare(config: &Config, host: &HostPort) -> Result<DrillResult> {
        let status = agent_status().await?;
        let addresses = addresses_to_cut(config, host, &status).await?;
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
            let checked = check_kubelet_is_cut(config, &addresses, &status).await;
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

    fn introduction(&self, duration: Duration) -> Text {
        let mut text = Text::from(format!(
            "The drill cuts {} from {} for {} s. Other nodes and the pods' own networks are not cut. \
             A program that bypasses the agent loses the API meanwhile.",
            self.node,
            list(&self.addresses),
            duration.as_secs()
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
                    "without the {}, kubelet has renewed its lease, and {} new connections have worked.",
                    Endpoint::from(self.addresses[0]).kind_of_balancer(),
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
    fn the_cut_outlasts_the_interval_of_the_lease() {
        for (lease, cut) in [(0, 20), (40, 20), (120, 40), (600, 165)] {
            assert_eq!(duration_for(lease).unwrap().as_secs(), cut);
        }
        assert!(duration_for(i32::MAX).is_err());
    }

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
