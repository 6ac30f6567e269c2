//! Checks that kubelet and kube-proxy can use the agent, if their server leads to the agent. The
//! verdict says whether their server should lead there.

use std::path::Path;

use super::Facts;
use super::diagnosis::{Category, Finding, Problem, error, skipped};
use crate::root::client_file::ClientFile;
use crate::root::clients::{Process, kube_proxy_file, kubelet_file};
use crate::world::real::RealNet;
use crate::world::real::socket_table::listeners_at;

pub(super) async fn check(facts: &Facts) -> Category {
    let checks = [
        ("kubelet", "kubelet can use the agent", kubelet(facts).await),
        (
            "kube-proxy",
            "kube-proxy can use the agent",
            kube_proxy(facts).await,
        ),
    ];
    Category::new("clients", checks)
}

async fn kubelet(facts: &Facts) -> Finding {
    let (file, status) = (read(&kubelet_file())?, facts.status()?);
    if file.find_server(&status.listen).await.is_some() {
        for agent in listeners_at(status.admin) {
            // kubelet makes the link `..data` in volumes that it fills from the API, which a static
            // pod cannot have.
            if Path::new(&format!("/proc/{}/root/etc/prismesh/..data", agent.pid)).exists() {
                return Err(error(
                    "the agent runs as a DaemonSet, which kubelet cannot start after a reboot without the API",
                ));
            }
        }
    }
    can_use_agent(facts, &file, Process::kubelet()).await
}

async fn kube_proxy(facts: &Facts) -> Finding {
    let Some(path) = kube_proxy_file() else {
        return Err(skipped("found no pod of kube-proxy, or needs root"));
    };
    can_use_agent(facts, &read(&path)?, Process::kube_proxy()).await
}

fn read(path: &Path) -> Result<ClientFile, Problem> {
    ClientFile::read(path).map_err(|reason| skipped(format!("{reason:#}")))
}

async fn can_use_agent(facts: &Facts, file: &ClientFile, process: Option<Process>) -> Finding {
    let status = facts.status()?;
    let Some(server) = file.address() else {
        return Err(skipped("its server is not https://HOST:PORT"));
    };
    let redirected: Vec<_> = status.redirects.iter().map(|one| one.address).collect();
    let listener = file.find_server(&status.listen).await;
    if listener.is_none() && file.find_server(&redirected).await.is_none() {
        return Err(skipped(format!("it uses {server} without the agent")));
    }
    if file.field("proxy-url").is_some() {
        return Err(error("its proxy-url bypasses the agent"));
    }
    if let Some(process) = process {
        process.check_no_proxy(&server).map_err(error)?;
    }
    let Some(listener) = listener else {
        return Ok(format!("{server}, which has a redirect"));
    };

    // Other checks report a missing CA, and apiservers that do not answer.
    let host = server.host.to_string();
    let name = file.field("tls-server-name").unwrap_or(&host);
    if let Some(trust) = &facts.trust
        && let Ok(inspection) = trust.inspect(&RealNet, listener, Some(name)).await
        && let Some(reason) = inspection.rejection
    {
        return Err(error(format!(
            "it would reject the apiserver's certificate: {reason}"
        )));
    }
    Ok(format!("{server}, which is the agent's listener"))
}
