//! Reads kubelet's lease during a drill, each time on a new connection.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use hyper::StatusCode;
use k8s_openapi::api::coordination::v1::Lease;
use tokio::time::timeout;

use crate::config::Config;
use crate::root::kubernetes::{Client, Kubeconfig, explain, is_refused};
use crate::root::node::installers::kubelet_kubeconfig;
use crate::root::node::resolve::resolve;
use crate::root::node::state::Enrolment;
use crate::world::real;

/// How long the cut lasts beyond the interval in which kubelet renews its lease. That
/// leaves time for one renewal, and is much less than the time until the node is marked as not ready
/// (four intervals or more: kube-controller-manager's `--node-monitor-grace-period`).
const MARGIN: Duration = Duration::from_secs(10);
/// kubelet's default interval, and the longest that a drill waits for.
const USUAL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_mins(10);
/// The timeout of one API request. No request starts within this time of the drill's end, so none
/// can succeed merely because the cut has ended.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
const LEASES: &str = "kube-node-lease";

pub(super) struct LeaseReader {
    kubeconfig: Kubeconfig,
    node: String,
    /// How long the cut must last for a renewal of this lease.
    pub(super) duration: Duration,
}

impl LeaseReader {
    pub(super) async fn new(config: &Config) -> Result<LeaseReader> {
        let kubeconfig = match Enrolment::read()? {
            Some(enrolment) => Kubeconfig::of(&enrolment.access)?,
            None => Kubeconfig::read(kubelet_kubeconfig()?)?,
        };
        let host = &config.redirect.clone().unwrap_or(kubeconfig.server.clone());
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
    pub(super) async fn renewal(&self) -> Result<Option<u64>> {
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
}
