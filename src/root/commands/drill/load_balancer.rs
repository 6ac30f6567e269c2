//! Prepares the drill that cuts the load balancer.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};

use crate::admin::Status;
use crate::config::{Config, HostPort};
use crate::protection::verdict::Finding;
use crate::root::node::client_file::ClientFile;
use crate::root::node::clients::{Process, kubelet_file};
use crate::root::node::resolve::resolve;
use crate::root::node::state::Enrolment;
use crate::root::redirect::{active_addresses, bypassing_programs};
use crate::world::real;

/// The addresses to cut, and why the result may be inconclusive. Fails if the drill would prove nothing.
pub(super) async fn prepare(
    config: &Config,
    status: &Status,
) -> Result<(Vec<SocketAddr>, Vec<Finding>)> {
    let host = config
        .redirect
        .as_ref()
        .context("this node has no redirect, so a drill would prove nothing")?;
    let addresses = addresses_to_cut(config, host, status).await?;
    let mut findings = Vec::new();
    if Enrolment::read()?.is_some_and(|enrolment| enrolment.is_pod()) {
        findings.push(Finding::warning(
            "a pod cannot see kubelet's settings",
            format!("the lease proves nothing unless kubelet uses {host}, without a proxy"),
        ));
    } else {
        let checked = check_kubelet_is_cut(config, &addresses, status).await;
        checked.context("the drill would not cut kubelet")?;
        for program in bypassing_programs(&addresses)? {
            let reason = format!("{program} bypasses the agent");
            findings.push(Finding::warning(reason, "restart it before the drill"));
        }
    }
    Ok((addresses, findings))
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
            !status.is_apiserver(*address),
            "{address} is the address of an apiserver, not of a load balancer"
        );
    }
    Ok(addresses)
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
                || status.is_apiserver(address),
            "it uses {address}, which is not redirected"
        );
    }
    Ok(())
}
