//! The operator's choices about the redirect, and the checks that a redirect would break no client.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use futures_util::future::try_join_all;

use crate::config::HostPort;
use crate::probe::Trust;
use crate::report::output::print_error;
use crate::root::resolve::resolve;
use crate::world::real::{RealNet, SystemClock};

/// Every apiserver's certificate covers this name, and that of a load balancer has no reason to.
const APISERVER_NAME: &str = "kubernetes.default.svc";

#[derive(Debug, Args)]
pub(crate) struct RedirectOptions {
    /// Also redirect the connections of pods. Apiservers then see the node's address instead of the
    /// pod's. Bypasses network policies under Calico, and covers no pod under Cilium
    #[arg(long)]
    pub(crate) pods: bool,
    /// Do not redirect the load balancer's address
    #[arg(long)]
    pub(crate) no_redirect: bool,
    /// Confirm that port 443 of the load balancer's address serves only this cluster
    #[arg(long, conflicts_with = "no_redirect")]
    dedicated_port: bool,
}

impl RedirectOptions {
    /// Returns the value of the setting `redirect`, or prints why the cluster's `endpoint` needs no
    /// redirect. `apiserver` is this node's.
    ///
    /// # Errors
    /// The redirect could break clients.
    pub(crate) async fn choose(
        &self,
        endpoint: &HostPort,
        ca: &[u8],
        apiserver: Option<SocketAddr>,
    ) -> Result<Option<String>> {
        let addresses = resolve(endpoint).await;
        let reason = if self.no_redirect {
            "--no-redirect is given"
        } else if addresses.iter().any(|address| address.ip().is_loopback()) {
            "it is a loopback address"
        } else if apiserver.is_some_and(|own| addresses == [own]) {
            "it is this node's apiserver"
        } else if let Err(error) = self.check(endpoint, &addresses, ca).await {
            bail!(
                "{error:#}. The alternative is --no-redirect, and then `prismesh kubeconfig point`"
            );
        } else {
            return Ok(Some(endpoint.to_string()));
        };
        print_error(&format!("{endpoint} is not redirected: {reason}"));
        Ok(None)
    }

    /// Fails unless the load balancer passes TLS through, and serves only this cluster.
    async fn check(&self, endpoint: &HostPort, addresses: &[SocketAddr], ca: &[u8]) -> Result<()> {
        ensure!(
            endpoint.port != 443 || self.dedicated_port,
            "other sites may share port 443 of {endpoint}, and their clients on this node would reach an apiserver. \
             If the address serves only this cluster, give --dedicated-port"
        );
        let trust = trust(ca, endpoint)?;
        let mut inspection = Err(anyhow!("its name cannot be resolved"));
        for address in addresses {
            inspection = trust.inspect(&RealNet, *address, None).await;
            if inspection.is_ok() {
                break;
            }
        }
        let inspection = inspection.with_context(|| {
            format!("the load balancer {endpoint} must work, so that it can be checked")
        })?;
        ensure!(
            inspection.names.contains(APISERVER_NAME),
            "the certificate at {endpoint} is not an apiserver's, so the load balancer terminates TLS. Redirected \
             clients would get another certificate, and lose what the load balancer adds to requests"
        );
        if let Some(problem) = inspection.rejection {
            bail!("the certificate at {endpoint} is rejected: {problem}");
        }
        Ok(())
    }
}

/// Fails if a client of `endpoint` would reject one of these apiservers of the cluster.
pub(crate) async fn check_certificates(
    ca: &[u8],
    endpoint: &HostPort,
    apiservers: impl Iterator<Item = SocketAddr>,
) -> Result<()> {
    let trust = trust(ca, endpoint)?;
    try_join_all(apiservers.map(|address| check_certificate(&trust, endpoint, address))).await?;
    Ok(())
}

async fn check_certificate(trust: &Trust, endpoint: &HostPort, address: SocketAddr) -> Result<()> {
    // A server that is down, or belongs to another cluster, gets no clients anyway.
    if let Ok(as_client) = trust.inspect(&RealNet, address, None).await
        && let Some(problem) = as_client.rejection
        && let Ok(as_pod) = trust.inspect(&RealNet, address, Some(APISERVER_NAME)).await
        && as_pod.rejection.is_none()
    {
        bail!(
            "clients of {endpoint} would reject the apiserver at {address}: {problem}. Add the name to its \
             certificate, or give --no-redirect"
        );
    }
    Ok(())
}

/// What a client of `endpoint` accepts.
fn trust(ca: &[u8], endpoint: &HostPort) -> Result<Trust> {
    let name = endpoint.host.to_string();
    Ok(Trust::of_client(
        Arc::new(SystemClock),
        "the cluster's CA".as_ref(),
        ca,
        None,
        &name,
    )?)
}
