//! Gives the agent a ServiceAccount token for its health probes, but only while an apiserver
//! refuses anonymous probes, and only if the token may do nothing else.
//!
//! When the agent reports a refused probe, the root service confirms that by probing the apiservers
//! itself, because a compromised agent could lie to get the token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::agent::process::root_link::AgentReport;
use crate::engine::event::{ProbeLimits, ProbeOutcome, ProbeRequest};
use crate::probe::{TlsProber, Trust};
use crate::protection::verdict::{Finding, WITHHELD_TOKEN};
use crate::root::cluster::Cluster;
use crate::root::kubernetes::{Kubeconfig, rights};
use crate::root::node::state::{Enrolment, File, Writer, agent_config};
use crate::root::node::user::Account;
use crate::world::real::{RealNet, SystemClock};
use crate::world::{Clock, Prober as _};

/// The least time between two checks, however often the agent asks. Each costs every apiserver a
/// handshake.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time between two checks while a token is in use.
const MAX_RECHECK_INTERVAL: Duration = Duration::from_mins(50);
/// The time in which a starting apiserver loads its RBAC roles. Its authorizer reads them from
/// informers, which are empty at first (Kubernetes' pkg/kubeapiserver/authorizer/config.go).
const APISERVER_START_TIME: Duration = Duration::from_secs(10);
/// The time between two reviews of a token that has passed. One that has not is reviewed after
/// [`MIN_RECHECK_INTERVAL`].
const REVIEW_INTERVAL: Duration = Duration::from_mins(20);

/// The last review of the cluster's token.
#[derive(Default)]
pub(super) struct TokenReview {
    token: String,
    valid_until: Option<Instant>,
    excess: Option<String>,
}

impl TokenReview {
    /// Saves the token if it may only probe, and otherwise removes the saved one.
    ///
    /// # Errors
    /// The agent does not get this token.
    pub(super) async fn save(
        &mut self,
        token: String,
        node: &Enrolment,
        kubeconfig: &Kubeconfig,
        cluster: &Cluster,
        agent: Account,
    ) -> Result<()> {
        if token != self.token || self.valid_until.is_none_or(|end| end <= Instant::now()) {
            let (kubeconfig, apiservers) =
                (cluster.with_verified_name(kubeconfig), cluster.apiservers());
            let excess = match rights::excess(&token, kubeconfig, &apiservers).await {
                Ok(excess) => excess,
                Err(_) if token == self.token && self.excess.is_none() => return Ok(()),
                Err(error) => {
                    return Err(error.context("cannot check the rights of the probe token"));
                }
            };
            let validity = match excess {
                Some(_) => MIN_RECHECK_INTERVAL,
                None => REVIEW_INTERVAL,
            };
            *self = TokenReview {
                token,
                valid_until: Some(Instant::now() + validity),
                excess,
            };
        }
        let writer = Writer::lock(agent.group).await?;
        ensure!(node.has_credentials(), "the kubeconfig is deleted");
        writer.write(
            File::ProbeToken,
            self.excess.is_none().then_some(self.token.as_bytes()),
        )?;
        if let Some(right) = &self.excess {
            bail!(Finding::degraded(
                format!(
                    "{WITHHELD_TOKEN}, because it may do more than probe ({right}). So an apiserver that shuts down or loses etcd keeps its clients"
                ),
                "turn RBAC on (`microk8s enable rbac`), or remove the role that all service accounts have",
            ));
        }
        Ok(())
    }
}

pub(super) async fn run(agent: Account, mut reports: watch::Receiver<AgentReport>) -> ! {
    let mut pause = MIN_RECHECK_INTERVAL;
    loop {
        if matches!(File::NeedsToken.exists(), Ok(false)) {
            let _ = reports.wait_for(|report| report.is_probe_refused).await;
        }
        // Ignore errors, because this loop tries again.
        let _ = check(agent).await;
        // Once apiservers are known to refuse anonymous probes, check less and less often whether
        // they still do, because that rarely changes.
        pause = if matches!(File::NeedsToken.exists(), Ok(true)) {
            (2 * pause).min(MAX_RECHECK_INTERVAL)
        } else {
            MIN_RECHECK_INTERVAL
        };
        sleep(pause).await;
    }
}

async fn check(agent: Account) -> Result<()> {
    let config = agent_config().await?;
    let ca = config.ca.unwrap_or_default();
    let is_needed = is_needed(
        ca.as_bytes(),
        &config.server_name,
        &config.service_endpoints,
    )
    .await?;
    let writer = Writer::lock(agent.group).await?;
    writer.write(File::NeedsToken, is_needed.then_some(b""))?;
    Ok(())
}

/// Whether one of these apiservers refuses anonymous probes. Fails if none answers with a certificate
/// for `name`.
pub(crate) async fn is_needed(ca: &[u8], name: &str, apiservers: &[SocketAddr]) -> Result<bool> {
    let trust = Trust::of_client(Arc::new(SystemClock), Some(ca), name)?;
    let prober = TlsProber::new(Arc::new(RealNet), Clock::start(), trust);
    let answers = join_all(apiservers.iter().map(|address| refuses(&prober, *address))).await;
    answers
        .into_iter()
        .flatten()
        .max()
        .context("no apiserver answers")
}

async fn refuses(prober: &TlsProber, address: SocketAddr) -> Option<bool> {
    let request = ProbeRequest {
        endpoint: address.into(),
        server_name: None,
        is_load_balancer: false,
        limits: ProbeLimits::OF_PROBES,
    };
    let mut outcome = prober.probe(request.clone()).await.outcome;
    // Retry a 403 once: a starting apiserver answers 403 until it has loaded its RBAC roles.
    if let ProbeOutcome::Status { code: 403, .. } = outcome {
        sleep(APISERVER_START_TIME).await;
        outcome = prober.probe(request).await.outcome;
    }
    match outcome {
        ProbeOutcome::Status { code, .. } => Some(code == 401 || code == 403),
        _ => None,
    }
}
