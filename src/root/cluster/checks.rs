//! Checks whether the cluster's API endpoint may be redirected to the agent: the redirect must help
//! its clients, and must not break any of them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::bail;
use futures_util::future::join_all;

use crate::config::HostPort;
use crate::names::LookupError;
use crate::probe::{Inspection, Trust};
use crate::protection::verdict::EXCLUSION;
use crate::root::kubernetes::APISERVER_NAME;
use crate::root::node::installers::HOSTED_DOMAINS;
use crate::root::node::resolve::resolve;
use crate::support::text::{list, printable};
use crate::world::real::{RealNet, SystemClock};

/// Why an endpoint must not be redirected, and the remedy to show to the operator.
pub(super) type Objection = (String, &'static str);

/// Why the checks have not approved an endpoint.
pub(super) enum NoEndpoint {
    Refused(Objection),
    /// This process cannot look a name up. That must not change the last decision.
    Unchecked(LookupError),
}

impl From<Objection> for NoEndpoint {
    fn from(objection: Objection) -> NoEndpoint {
        NoEndpoint::Refused(objection)
    }
}

impl From<LookupError> for NoEndpoint {
    fn from(error: LookupError) -> NoEndpoint {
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
    if HOSTED_DOMAINS.iter().any(|domain| name.ends_with(domain)) {
        return Err((
            format!(
                "{name} is a hosted control plane, whose provider replaces the apiservers and routes to them"
            ),
            "do not use prismesh in this cluster",
        ));
    }
    Ok(())
}

/// Fails if the load balancer at these addresses does not show an apiserver's certificate. Returns
/// whether it has answered.
pub(super) async fn load_balancer(
    ca: &[u8],
    endpoint: &HostPort,
    addresses: &[SocketAddr],
) -> Result<bool, Objection> {
    let name = endpoint.host.to_string();
    let inspections = join_all(addresses.iter().map(|address| inspect(ca, *address, &name))).await;
    let Some(inspection) = inspections.into_iter().flatten().next() else {
        return Ok(false);
    };
    if !inspection.names.contains(APISERVER_NAME) {
        let reason = format!(
            "the certificate at {endpoint} lacks the name {APISERVER_NAME}, which an apiserver's usual certificate has"
        );
        return Err((
            reason,
            "if the load balancer terminates TLS, let it pass TLS through, or give --no-redirect. If the apiservers \
             themselves serve that certificate, name the endpoint in the setting `redirect`",
        ));
    }
    if let Some(problem) = inspection.rejection {
        let reason = format!("the certificate at {endpoint} is rejected: {problem}");
        return Err((
            reason,
            "check that this endpoint belongs to the node's cluster",
        ));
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
    let (redirected, used) = (resolve(&setting).await?, resolve(kubelet).await?);
    if redirected.is_empty()
        || used.is_empty()
        || used.iter().any(|address| redirected.contains(address))
    {
        return Ok(());
    }
    Err((
        format!("kubelet uses {kubelet}, but the setting `redirect` names {setting}"),
        "remove that setting",
    )
        .into())
}

/// Fails if no apiserver answers at `addresses`, or if an apiserver's certificate is not valid for
/// `name`. Clients of `endpoint` expect that name, so a redirect would break them.
pub(super) async fn apiservers(
    ca: &[u8],
    endpoint: &HostPort,
    name: &str,
    addresses: &[SocketAddr],
) -> Result<(), Objection> {
    if addresses.is_empty() {
        let reason =
            "found no address of the Service `kubernetes`, as with k0s or a hosted control plane";
        return Err((reason.into(), LIST_APISERVERS));
    }
    let answers = join_all(
        addresses
            .iter()
            .map(|address| check_apiserver(ca, *address)),
    )
    .await;
    if let [Err(error), ..] = &answers[..]
        && answers.iter().all(Result::is_err)
    {
        let reason = format!(
            "no apiserver answers at the addresses of the Service `kubernetes` ({}; at the first, {})",
            list(addresses),
            printable(&format!("{error:#}"))
        );
        return Err((
            reason,
            "if a firewall or a hosted control plane keeps this node from the apiservers, let it reach them \
             directly, or name them in the setting service-endpoints",
        ));
    }
    // Skip servers that are down or belong to another cluster: the agent sends them no clients.
    let answering = addresses
        .iter()
        .zip(answers)
        .filter(|(_, answer)| answer.is_ok());
    let inspections =
        answering.map(async |(address, _)| (address, inspect(ca, *address, name).await));
    for (address, inspection) in join_all(inspections).await {
        if let Ok(as_client) = inspection
            && let Some(problem) = as_client.rejection
        {
            let reason =
                format!("clients of {endpoint} would reject the apiserver at {address}: {problem}");
            return Err((
                reason,
                "add the name to its certificate, or give --no-redirect",
            ));
        }
    }
    Ok(())
}

/// Whether an apiserver of the cluster answers at this address.
pub(super) async fn is_apiserver(ca: &[u8], address: SocketAddr) -> bool {
    check_apiserver(ca, address).await.is_ok()
}

async fn check_apiserver(ca: &[u8], address: SocketAddr) -> anyhow::Result<()> {
    match inspect(ca, address, APISERVER_NAME).await?.rejection {
        Some(problem) => bail!("the certificate is rejected: {problem}"),
        None => Ok(()),
    }
}

async fn inspect(ca: &[u8], address: SocketAddr, name: &str) -> anyhow::Result<Inspection> {
    let trust = Trust::of_client(Arc::new(SystemClock), Some(ca), None, name)?;
    trust.inspect(&RealNet, address, None).await
}
