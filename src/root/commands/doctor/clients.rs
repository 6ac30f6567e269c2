//! Finds the programs that bypass the agent, or that cannot use it.

use std::path::Path;

use anyhow::{Context as _, Result};

use super::outcome::Outcome;
use crate::admin::Status;
use crate::probe::Trust;
use crate::root::node::client_file::ClientFile;
use crate::root::node::clients::{Process, kube_proxy_file, kubelet_file};
use crate::root::node::resolve::resolve;
use crate::root::redirect::bypassing_programs;
use crate::support::text::list;
use crate::world::real::{RealNet, is_own_address};

pub(super) async fn kubelet(status: &Status, trust: Option<&Trust>) -> Outcome {
    let check = async { can_use_agent(&kubelet_file()?, Process::kubelet()?, status, trust).await };
    check
        .await
        .unwrap_or_else(|error| Outcome::Skipped(format!("{error:#}")))
}

pub(super) async fn kube_proxy(status: &Status, trust: Option<&Trust>) -> Outcome {
    let check = async {
        let path = kube_proxy_file()?.context("found no pod of kube-proxy")?;
        can_use_agent(&path, Process::kube_proxy()?, status, trust).await
    };
    check
        .await
        .unwrap_or_else(|error| Outcome::Skipped(format!("{error:#}")))
}

/// # Errors
/// The check cannot be made.
async fn can_use_agent(
    kubeconfig: &Path,
    process: Option<Process>,
    status: &Status,
    trust: Option<&Trust>,
) -> Result<Outcome> {
    let file = ClientFile::read(kubeconfig)?;
    let server = file
        .address()
        .context("its server is not https://HOST:PORT")?;
    let redirected: Vec<_> = status
        .redirects
        .iter()
        .map(|redirect| redirect.address)
        .collect();
    let listener = file.find_server(&status.listen).await?;
    if listener.is_none() && file.find_server(&redirected).await?.is_none() {
        let text = format!("it uses {server} without the agent");
        // kubeadm points the kubelet of a control-plane node at that node's apiserver.
        let is_balancer = match resolve(&server).await?.first() {
            Some(address) if address.ip().is_loopback() => !status.is_control_plane(),
            Some(address) => !is_own_address(*address)?,
            None => false,
        };
        return Ok(if is_balancer && !redirected.is_empty() {
            Outcome::Warning(text)
        } else {
            Outcome::Skipped(text)
        });
    }
    if file.cluster.proxy_url.get().is_some() {
        return Ok(Outcome::Error("its proxy-url bypasses the agent".into()));
    }
    if let Some(process) = process
        && let Err(error) = process.check_no_proxy(&server)
    {
        return Ok(Outcome::Error(error.to_string()));
    }
    let Some(listener) = listener else {
        return Ok(Outcome::Success(format!("{server}, which has a redirect")));
    };

    // Report only a rejected certificate. Other checks report a missing CA or an unreachable
    // apiserver.
    let host = server.host.to_string();
    let name = file.cluster.tls_server_name.get().unwrap_or(&host);
    if let Some(trust) = trust
        && let Ok(inspection) = trust.inspect(&RealNet, listener, Some(name)).await
        && let Some(reason) = inspection.rejection
    {
        return Ok(Outcome::Error(format!(
            "it would reject the apiserver's certificate: {reason}"
        )));
    }
    Ok(Outcome::Success(format!(
        "{server}, which is the agent's listener"
    )))
}

/// Reports the programs whose connections to a redirected address bypass the agent.
pub(super) fn bypass(status: &Status) -> Outcome {
    let addresses: Vec<_> = status
        .active_redirects()
        .map(|redirect| redirect.address)
        .collect();
    if addresses.is_empty() {
        return Outcome::Skipped("no redirect is active".into());
    }
    if !rustix::process::geteuid().is_root() {
        return Outcome::Skipped("needs root on the node".into());
    }
    let programs = match bypassing_programs(&addresses) {
        Ok(programs) => programs,
        Err(error) => return Outcome::Skipped(format!("cannot list the connections: {error:#}")),
    };
    if programs.is_empty() {
        return Outcome::Success("found no program that bypasses the agent".into());
    }
    Outcome::Warning(format!(
        "connections of {} to {} bypass the agent",
        list(programs),
        list(addresses)
    ))
}
