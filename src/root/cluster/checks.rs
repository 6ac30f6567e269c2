//! Checks whether the cluster's API endpoint may be redirected to the agent: the redirect must help
//! its clients, and must not break any of them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::try_join_all;

use crate::config::HostPort;
use crate::names::LookupError;
use crate::probe::{Inspection, Trust};
use crate::protection::verdict::EXCLUSION;
use crate::root::kubernetes::APISERVER_NAME;
use crate::root::node::installers::HOSTED_DOMAINS;
use crate::root::node::resolve::overlap;
use crate::support::text::{list, printable};
use crate::world::real::{RealNet, SystemClock};
use crate::world::shortage::is_caused_by_shortage;

/// Why an endpoint must not be redirected, and the remedy to show to the operator.
pub(super) type Objection = (String, &'static str);

/// Why the checks have not approved an endpoint.
pub(super) enum NoEndpoint {
    Refused(Objection),
    /// This process cannot make a check. That must not change the last decision.
    Unchecked(anyhow::Error),
}

impl From<Objection> for NoEndpoint {
    fn from(objection: Objection) -> NoEndpoint {
        NoEndpoint::Refused(objection)
    }
}

impl From<LookupError> for NoEndpoint {
    fn from(error: LookupError) -> NoEndpoint {
        NoEndpoint::Unchecked(error.into())
    }
}

impl From<anyhow::Error> for NoEndpoint {
    fn from(error: anyhow::Error) -> NoEndpoint {
        NoEndpoint::Unchecked(error)
    }
}

/// The remedy if the Service `kubernetes` does not list the apiservers.
pub(super) const LIST_APISERVERS: &str = "with k0s, give the controllers --disable-components=endpoint-reconciler; \
    otherwise name the apiservers in the setting service-endpoints";

/// Names the listed addresses that are outside `allow-cidrs`.
pub(super) fn excluded(addresses: &BTreeSet<SocketAddr>) -> Objection {
    (
        format!(
            "{EXCLUSION} {} from the list of apiservers",
            list(addresses)
        ),
        "if those are your apiservers, add them to allow-cidrs, as ADDRESS/PREFIX:PORT unless the port is 6443; \
         otherwise repair the EndpointSlice `kubernetes`",
    )
}

/// Fails if the endpoint's name belongs to a provider of hosted control planes.
pub(super) fn is_not_hosted(endpoint: &HostPort) -> Result<(), Objection> {
    let name = endpoint.host.to_string();
    if HOSTED_DOMAINS
        .iter()
        .any(|domain| name.trim_end_matches('.').ends_with(domain))
    {
        return Err((
            format!(
                "{name} is a hosted control plane, whose provider replaces the apiservers and routes to them"
            ),
            "do not use prismesh in this cluster",
        ));
    }
    Ok(())
}

/// Fails if the load balancer at these addresses does not show a certificate like those of the
/// `apiservers`. Returns whether it has answered.
pub(super) async fn load_balancer(
    ca: &[u8],
    endpoint: &HostPort,
    addresses: &[SocketAddr],
    apiservers: &[Inspection],
) -> Result<bool, NoEndpoint> {
    let inspections = inspect_all(ca, addresses, &endpoint.host.to_string()).await?;
    let Some(inspection) = inspections.into_iter().flatten().next() else {
        return Ok(false);
    };
    let is_of_apiserver = inspection.names.contains(APISERVER_NAME)
        || apiservers
            .iter()
            .any(|apiserver| apiserver.names == inspection.names);
    if !is_of_apiserver {
        let reason = format!(
            "the certificate at {endpoint} is not that of an apiserver that answers, and lacks the name {APISERVER_NAME}"
        );
        return Err(NoEndpoint::Refused((
            reason,
            "if the load balancer terminates TLS, let it pass TLS through, or give --no-redirect. If the apiservers \
             themselves serve that certificate, name the endpoint in the setting `redirect`",
        )));
    }
    if let Some(problem) = inspection.rejection {
        let reason = format!("the certificate at {endpoint} is rejected: {problem}");
        return Err(NoEndpoint::Refused((
            reason,
            "check that this endpoint belongs to the node's cluster",
        )));
    }
    Ok(true)
}

/// Fails if the `redirect` setting and the server in kubelet's kubeconfig resolve to different
/// addresses, with none in common. kubelet would then bypass the agent.
pub(super) async fn setting_covers_kubelet(
    setting: &str,
    kubelet: &HostPort,
) -> Result<(), NoEndpoint> {
    // Skip an invalid value here, because config validation reports it.
    let Ok(setting) = setting.parse::<HostPort>() else {
        return Ok(());
    };
    // Compare the names first, because two DNS lookups of one name may return different addresses.
    if setting == *kubelet {
        return Ok(());
    }
    if overlap(&setting, kubelet).await? != Some(false) {
        return Ok(());
    }
    Err((
        format!("kubelet uses {kubelet}, but the setting `redirect` names {setting}"),
        "remove that setting",
    )
        .into())
}

/// Fails if no apiserver answers at `addresses`, or if an apiserver's certificate is not valid for
/// `name`. Clients of `endpoint` expect that name, so a redirect would break them. Returns the
/// apiservers' certificates.
pub(super) async fn apiservers(
    ca: &[u8],
    endpoint: &HostPort,
    name: &str,
    addresses: &[SocketAddr],
) -> Result<Vec<Inspection>, NoEndpoint> {
    if addresses.is_empty() {
        let reason =
            "found no address of the Service `kubernetes`, as with k0s or a hosted control plane";
        return Err(NoEndpoint::Refused((reason.into(), LIST_APISERVERS)));
    }
    let (mut certificates, mut problems) = (Vec::new(), Vec::new());
    for (address, answer) in addresses
        .iter()
        .zip(inspect_all(ca, addresses, name).await?)
    {
        match answer {
            Ok(Inspection {
                rejection: Some(problem),
                is_signed: true,
                ..
            }) => {
                return Err(NoEndpoint::Refused((
                    format!(
                        "clients of {endpoint} would reject the apiserver at {address}: {problem}"
                    ),
                    "add the name to its certificate, or give --no-redirect",
                )));
            }
            // Skip servers that are down or belong to another cluster: the agent sends them no clients.
            Ok(Inspection {
                rejection: Some(problem),
                ..
            }) => problems.push(format!("the certificate is rejected: {problem}")),
            Err(error) => problems.push(format!("{error:#}")),
            Ok(certificate) => certificates.push(certificate),
        }
    }
    if let ([], [problem, ..]) = (&certificates[..], &problems[..]) {
        let reason = format!(
            "no apiserver answers at the addresses of the Service `kubernetes` ({}; at the first, {})",
            list(addresses),
            printable(problem)
        );
        return Err(NoEndpoint::Refused((
            reason,
            "if a firewall or a hosted control plane keeps this node from the apiservers, let it reach them \
             directly, or name them in the setting service-endpoints",
        )));
    }
    Ok(certificates)
}

/// The certificates that the cluster's servers at `addresses` show a client of `name`. Servers that
/// are down or belong to another cluster are left out.
pub(super) async fn certificates(
    ca: &[u8],
    addresses: &[SocketAddr],
    name: &str,
) -> anyhow::Result<Vec<Inspection>> {
    let answers = inspect_all(ca, addresses, name)
        .await?
        .into_iter()
        .flatten();
    Ok(answers.filter(|inspection| inspection.is_signed).collect())
}

/// Fails as a whole if this process lacks a resource, which says nothing about the servers.
async fn inspect_all(
    ca: &[u8],
    addresses: &[SocketAddr],
    name: &str,
) -> anyhow::Result<Vec<anyhow::Result<Inspection>>> {
    let trust = Trust::of_client(Arc::new(SystemClock), Some(ca), name)?;
    let inspect = async |address: &SocketAddr| match trust.inspect(&RealNet, *address, None).await {
        Err(error) if is_caused_by_shortage(&error) => {
            Err(error.context(format!("cannot check {address}")))
        }
        answer => Ok(answer),
    };
    try_join_all(addresses.iter().map(inspect)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hosted_control_plane_is_known_by_its_name_in_each_region() {
        for (name, is_hosted) in [
            ("a.gr7.us-west-2.eks.amazonaws.com.", true),
            ("a.us-west-2.api.aws", true),
            ("a.gr7.cn-north-1.eks.amazonaws.com.cn", true),
            ("a.cn-north-1.api.amazonwebservices.com.cn", true),
            ("a.hcp.chinaeast2.cx.prod.service.azk8s.cn", true),
            ("a.elb.us-west-2.amazonaws.com", false),
            ("a.elb.cn-north-1.amazonaws.com.cn", false),
        ] {
            let endpoint = format!("{name}:443").parse().unwrap();
            assert_eq!(is_not_hosted(&endpoint).is_err(), is_hosted, "{name}");
        }
    }
}
