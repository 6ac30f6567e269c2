//! Tests the redirect end to end, as a client would, for the node's verdict: resolves the load
//! balancer's name, connects, checks that the agent has accepted, and verifies the certificate.
//!
//! The agent cannot run this test: its connections are exempt from the redirect, and it caches DNS
//! answers.
//!
//! Most checks connect without sending data. They cause no apiserver load, because the agent dials
//! only after a ClientHello. The certificate is verified after a change, and every 5 minutes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::Instant;
use tracing::warn;

use crate::agent::reporting::root_problems::PathCheck;
use crate::config::redirect::Redirect;
use crate::config::{Config, HostPort};
use crate::probe::Trust;
use crate::protection::verdict::{Finding, PATH_CHECK_INTERVAL, Paths};
use crate::root::cluster::Cluster;
use crate::root::kubernetes::Backoff;
use crate::root::node::resolve::resolve;
use crate::root::node::state::Reloads;
use crate::root::node::user::Account;
use crate::root::problems::Problems;
use crate::root::redirect::{active_addresses, connect_through};
use crate::root::{control_plane, pods};
use crate::support::text::printable;
use crate::world::real::{self, RealNet, SystemClock};
use crate::world::shortage::is_caused_by_shortage;

const RULES_REMEDY: &str =
    "look for a rule that drops or translates these connections: `nft list ruleset`";
/// For this long after its start, the root service checks after every reconcile.
const STARTING_TIME: Duration = Duration::from_secs(10);
/// The mean time between two checks of a valid certificate. Each one costs an apiserver a handshake.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_mins(5);

pub(super) async fn run(agent: Account, problems: &Problems, reloads: Reloads) -> ! {
    let started = Instant::now();
    let mut due = started;
    let mut last_inputs = None;
    let mut certificate = CertificateCheck::new();
    let mut pod_trial: Option<Result<(), Finding>> = None;
    loop {
        // Wait for a pass of the root service's reconcile loop before each connectivity check. If
        // that loop hangs, the checks stop too, and the node's verdict reports that they are
        // overdue.
        problems.next_reconcile().await;
        let Some(config) = reloads.borrow().clone() else {
            continue;
        };
        // If a read fails here or below, skip the check, because it would say nothing about clients.
        // The reconcile loop reports such errors, and the last check becomes overdue.
        let active = match config.redirect {
            Some(_) => active_addresses(),
            None => Ok(Vec::new()),
        };
        let Ok(active) = active else {
            continue;
        };
        let inputs = Some((
            config.cluster.clone(),
            config.redirect.clone(),
            config.steer_pods,
            active.clone(),
        ));
        if inputs != last_inputs {
            last_inputs = inputs;
            certificate = CertificateCheck::new();
        } else if Instant::now() < due {
            continue;
        }

        let mut paths = match check_programs(&config, &active, agent.user, &mut certificate).await {
            Ok(paths) => paths,
            Err(error) => {
                warn!(
                    error = format!("{error:#}"),
                    "cannot check the clients' path"
                );
                due = Instant::now() + PATH_CHECK_INTERVAL;
                continue;
            }
        };
        if let Some(cluster_ip) = config.steer_pods {
            // Test whether this node has the privileges and kernel features for `--pods`. Stop
            // after the first success: they do not go away, and each test creates a network
            // namespace.
            if pod_trial.as_ref().is_none_or(Result::is_err) {
                pod_trial = Some(pods::try_out(cluster_ip).await);
            }
            paths.pods.extend(pod_trial.clone());
            paths.pods.extend(problems.misrouted().failure().map(Err));
            let Ok(cluster) = Cluster::last_known() else {
                continue;
            };
            paths
                .pods
                .extend(check_list(&config, &cluster, cluster_ip).err().map(Err));
        }
        problems.publish_check(PathCheck::new(&config, paths));

        // Right after startup, check after every reconcile, because `enable` or a rollout waits for
        // the verdict. Later, check once per `PATH_CHECK_INTERVAL`.
        if started.elapsed() >= STARTING_TIME {
            due = Instant::now() + PATH_CHECK_INTERVAL;
        }
    }
}

/// Checks the paths of all clients but pods.
///
/// # Errors
/// This process cannot make the check, which says nothing about clients.
async fn check_programs(
    config: &Config,
    active: &[IpAddr],
    user: u32,
    certificate: &mut CertificateCheck,
) -> anyhow::Result<Paths> {
    let mut paths = Paths::default();
    let listeners = config.listen.iter();
    let mut covered: Vec<_> = listeners.map(|listen| listen.addr.to_string()).collect();
    if let Some(host) = &config.redirect {
        paths.host = check_host(config, host, active, user, certificate).await?;
        covered.extend(
            paths
                .host
                .iter()
                .any(Result::is_ok)
                .then(|| host.to_string()),
        );
    }
    paths.control_plane = control_plane::coverage(&covered)?;
    Ok(paths)
}

async fn check_host(
    config: &Config,
    host: &HostPort,
    active: &[IpAddr],
    user: u32,
    certificate: &mut CertificateCheck,
) -> anyhow::Result<Vec<Result<(), Finding>>> {
    let addresses = real::routable(resolve(host).await?);
    if addresses.is_empty() {
        return Ok(vec![Err(Finding::unprotected(
            format!("{} does not resolve, so clients cannot connect", host.host),
            "repair DNS, or add the name to /etc/hosts",
        ))]);
    }
    let mut redirects = Vec::new();
    for redirect in config.redirects(&addresses) {
        if !config.serves_itself(redirect.address)? {
            redirects.push(redirect);
        }
    }
    let results = try_join_all(
        redirects
            .iter()
            .map(|redirect| arrives(redirect, active, user)),
    )
    .await?;

    // All addresses are redirected to the same agent, so one handshake is enough.
    if let Some(place) = results.iter().position(Result::is_ok)
        && let Err(finding) = certificate
            .check(config, host, redirects[place].address)
            .await?
    {
        return Ok(vec![Err(finding)]);
    }
    Ok(results)
}

async fn arrives(
    redirect: &Redirect,
    active: &[IpAddr],
    user: u32,
) -> anyhow::Result<Result<(), Finding>> {
    // Connect only if the redirect is active. Otherwise the test connection would reach an
    // apiserver, which would log a TLS handshake error.
    if let Err(finding) = check_is_active(redirect.address, active) {
        return Ok(Err(finding));
    }
    match connect_through(redirect, user).await {
        Ok(_) => Ok(Ok(())),
        Err(error) if is_caused_by_shortage(&error) => Err(error),
        Err(error) => Ok(Err(Finding::unprotected(
            format!("{error:#}"),
            RULES_REMEDY,
        ))),
    }
}

fn check_list(config: &Config, cluster: &Cluster, cluster_ip: SocketAddr) -> Result<(), Finding> {
    cluster.check_pods()?;
    let is_of_family = |address: &&SocketAddr| address.is_ipv4() == cluster_ip.is_ipv4();
    if config
        .all_service_endpoints()
        .iter()
        .filter(is_of_family)
        .count()
        > 1
    {
        return Ok(());
    }
    Err(Finding::unprotected(
        "pods have nowhere else to go: the Service `kubernetes` has fewer than two known apiservers",
        "add a control-plane node, or name the apiservers in the setting service-endpoints",
    ))
}

fn check_is_active(address: SocketAddr, active: &[IpAddr]) -> Result<(), Finding> {
    if active.contains(&address.ip()) {
        return Ok(());
    }
    Err(Finding::unprotected(
        format!("clients connect to {address}, which was not redirected at the last check"),
        "if this lasts, restart the agent and the root service",
    ))
}

/// Checks the apiserver's certificate with a TLS handshake through the redirect, and caches the
/// result until the next check is `due`.
struct CertificateCheck {
    result: Result<(), Finding>,
    due: Instant,
    backoff: Backoff,
}

impl CertificateCheck {
    fn new() -> CertificateCheck {
        CertificateCheck {
            result: Ok(()),
            due: Instant::now(),
            backoff: Backoff::default(),
        }
    }

    async fn check(
        &mut self,
        config: &Config,
        host: &HostPort,
        address: SocketAddr,
    ) -> anyhow::Result<Result<(), Finding>> {
        if Instant::now() >= self.due {
            self.result = handshake(config, host, address).await?;
            let pause = if self.result.is_ok() {
                self.backoff = Backoff::default();
                CERTIFICATE_CHECK_INTERVAL.mul_f64(rand::random_range(0.75..1.25))
            } else {
                self.backoff.next()
            };
            self.due = Instant::now() + pause;
        }
        Ok(self.result.clone())
    }
}

async fn handshake(
    config: &Config,
    host: &HostPort,
    address: SocketAddr,
) -> anyhow::Result<Result<(), Finding>> {
    // Skip the check if the CA is missing or invalid, because the agent reports that itself.
    let ca = config.ca.as_deref().unwrap_or_default().as_bytes();
    let name = host.host.to_string();
    let Ok(trust) = Trust::of_client(Arc::new(SystemClock), Some(ca), &name) else {
        return Ok(Ok(()));
    };
    let (reason, remedy) = match trust.inspect_as_client(&RealNet, address).await {
        Err(error) if is_caused_by_shortage(&error) => return Err(error),
        Err(error) => (
            format!("a request to {host} through the agent has failed: {error:#}"),
            "check the apiservers and the network".to_owned(),
        ),
        Ok(inspection) => match inspection.rejection.or(inspection.validity_problem) {
            None => return Ok(Ok(())),
            Some(problem) => (
                format!("the certificate of an apiserver behind {host} is rejected: {problem}"),
                format!("give all apiservers valid certificates for {name}"),
            ),
        },
    };
    Ok(Err(Finding::unprotected(printable(&reason), remedy)))
}
