//! Finds the programs that bypass the agent, or that cannot use it.

use std::path::Path;

use super::outcome::Outcome;
use crate::admin::Status;
use crate::probe::Trust;
use crate::root::node::client_file::ClientFile;
use crate::root::node::clients::{Process, kube_proxy_file, kubelet_file};
use crate::root::redirect::bypassing_programs;
use crate::support::text::list;
use crate::world::real::RealNet;

pub(super) async fn kubelet(status: &Status, trust: Option<&Trust>) -> Outcome {
    can_use_agent(&kubelet_file(), Process::kubelet(), status, trust).await
}

pub(super) async fn kube_proxy(status: &Status, trust: Option<&Trust>) -> Outcome {
    match kube_proxy_file() {
        Some(path) => can_use_agent(&path, Process::kube_proxy(), status, trust).await,
        None => Outcome::Skipped("found no pod of kube-proxy".into()),
    }
}

async fn can_use_agent(
    kubeconfig: &Path,
    process: Option<Process>,
    status: &Status,
    trust: Option<&Trust>,
) -> Outcome {
    let file = match ClientFile::read(kubeconfig) {
        Ok(file) => file,
        Err(error) => return Outcome::Skipped(format!("{error:#}")),
    };
    let Some(server) = file.address() else {
        return Outcome::Skipped("its server is not https://HOST:PORT".into());
    };
    let redirected: Vec<_> = status
        .redirects
        .iter()
        .map(|redirect| redirect.address)
        .collect();
    let listener = match (
        file.find_server(&status.listen).await,
        file.find_server(&redirected).await,
    ) {
        (Err(error), _) | (_, Err(error)) => return Outcome::Skipped(format!("{error:#}")),
        (Ok(None), Ok(None)) => {
            return Outcome::Skipped(format!("it uses {server} without the agent"));
        }
        (Ok(listener), Ok(_)) => listener,
    };
    if file.field("proxy-url").is_some() {
        return Outcome::Error("its proxy-url bypasses the agent".into());
    }
    if let Some(process) = process
        && let Err(error) = process.check_no_proxy(&server)
    {
        return Outcome::Error(error.to_string());
    }
    let Some(listener) = listener else {
        return Outcome::Success(format!("{server}, which has a redirect"));
    };

    // Report only a rejected certificate. Other checks report a missing CA or an unreachable
    // apiserver.
    let host = server.host.to_string();
    let name = file.field("tls-server-name").unwrap_or(&host);
    if let Some(trust) = trust
        && let Ok(inspection) = trust.inspect(&RealNet, listener, Some(name)).await
        && let Some(reason) = inspection.rejection
    {
        return Outcome::Error(format!(
            "it would reject the apiserver's certificate: {reason}"
        ));
    }
    Outcome::Success(format!("{server}, which is the agent's listener"))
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
