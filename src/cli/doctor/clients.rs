//! Checks that the clients on this node use the agent.

use std::fs;
use std::net::SocketAddr;

use super::Facts;
use super::diagnosis::{Category, Finding, Level, error, none_of, skipped, warning};
use crate::cli::kubeconfig::APISERVER_MANIFEST;
use crate::cli::kubeconfig::file::{
    KUBELET, KubeconfigFile, backup_of, of_kube_proxy, was_rewritten,
};
use crate::cli::resolve::resolve;
use crate::engine::Source;
use crate::world::real::socket_table;

/// The key under which kubeadm records the address and port of an apiserver in its manifest.
const ADVERTISE_ANNOTATION: &str = "kube-apiserver.advertise-address.endpoint:";

pub(super) async fn check(facts: &Facts) -> Category {
    let checks = [
        (
            "kubelet",
            "kubelet.conf names the agent or the node's own apiserver",
            kubelet(facts).await,
        ),
        (
            "kubelet-rewritten",
            "kubelet.conf is unchanged since it was pointed",
            rewritten(),
        ),
        (
            "kube-proxy",
            "kube-proxy's ConfigMap names the agent and works with it",
            kube_proxy(facts).await,
        ),
        (
            "load-balancer",
            "no other program on this node uses the load balancer",
            load_balancer(facts).await,
        ),
    ];
    Category::new("clients", checks)
}

async fn kubelet(facts: &Facts) -> Finding {
    fs::File::open(KUBELET).map_err(|reason| skipped(format!("{KUBELET}: {reason}")))?;
    let file = KubeconfigFile::read(KUBELET.as_ref())
        .await
        .map_err(|reason| error(format!("{reason:#}")))?;
    let (status, target) = (facts.status()?, file.target());
    let local = status
        .upstreams
        .iter()
        .filter(|one| one.sources.contains(&Source::Local))
        .map(|one| one.endpoint.addr());
    let own: Vec<_> = local.chain(own_apiserver(facts)).collect();
    if file.points_at(&status.listen).await {
        file.check_start_order().map_err(error)?;
        file.check(&target, Some(status))
            .await
            .map_err(|reason| error(format!("it does not work: {reason:#}")))?;
    } else if !file.points_at(&own).await {
        file.check_start_order().map_err(skipped)?;
        return Err(warning(format!(
            "it names {}; run: prismesh kubeconfig point {KUBELET}",
            target.url()
        )));
    }
    Ok(target.url().to_owned())
}

fn rewritten() -> Finding {
    if was_rewritten(KUBELET.as_ref()).ok_or_else(|| skipped("it was not pointed"))? {
        return Err(warning(format!(
            "another program has written it since; run: prismesh kubeconfig point {KUBELET}"
        )));
    }
    Ok(String::new())
}

async fn kube_proxy(facts: &Facts) -> Finding {
    let path = of_kube_proxy().ok_or_else(|| skipped("found no pod of kube-proxy on this node"))?;
    let file = KubeconfigFile::read(&path)
        .await
        .map_err(|reason| error(format!("{reason:#}")))?;
    let url = file.target().url().to_owned();
    let status = facts.status()?;
    if !file.points_at(&status.listen).await {
        return Err(warning(format!(
            "it names {url}: it was not patched yet, or `kubeadm upgrade` has reverted it"
        )));
    }
    // kube-proxy's CA exists only in its pod. kubelet has the same CA, so its file is used for the
    // test.
    let kubelet = KubeconfigFile::read(KUBELET.as_ref())
        .await
        .map_err(|reason| skipped(format!("{reason:#}")))?;
    kubelet
        .check(&file.target(), Some(status))
        .await
        .map_err(|reason| error(format!("it does not work: {reason:#}")))?;
    Ok(url)
}

/// The addresses of this node's own apiserver. The agent may announce an address other than the
/// address that kubeadm has given to kubelet.
fn own_apiserver(facts: &Facts) -> Vec<SocketAddr> {
    let manifest = fs::read_to_string(APISERVER_MANIFEST).unwrap_or_default();
    let of_kubeadm = manifest.lines().find_map(|line| {
        line.split_once(ADVERTISE_ANNOTATION)?
            .1
            .trim_matches([' ', '\''])
            .parse()
            .ok()
    });
    let configured = facts.config.iter().flat_map(|config| {
        config
            .apiservers
            .iter()
            .copied()
            .chain(config.local_apiserver)
    });
    configured.chain(of_kubeadm).collect()
}

/// Looks for other programs with a connection to a load balancer. An address counts as a load
/// balancer if the configuration says so. The current or earlier server of kubelet or kube-proxy
/// counts too, unless that server is the agent or an apiserver.
async fn load_balancer(facts: &Facts) -> Finding {
    let status = facts.status()?;
    let mut addrs = Vec::new();
    for path in of_kube_proxy()
        .into_iter()
        .chain([KUBELET.into()])
        .flat_map(|path| [backup_of(&path), path])
    {
        if let Ok(file) = KubeconfigFile::read(&path).await
            && !file.points_at(&status.listen).await
        {
            addrs.extend(file.servers().await);
        }
    }
    let apiservers = status
        .upstreams
        .iter()
        .filter(|one| one.sources != [Source::LoadBalancer])
        .map(|one| one.endpoint.addr());
    let apiservers: Vec<_> = apiservers.chain(own_apiserver(facts)).collect();
    addrs.retain(|addr| !apiservers.contains(addr));
    for endpoint in &facts.config()?.load_balancers {
        addrs.extend(resolve(&endpoint.address).await);
    }
    addrs
        .first()
        .ok_or_else(|| skipped("no load balancer is known"))?;
    let users = socket_table::clients(&addrs)
        .into_iter()
        .filter(|holder| !holder.is_prismesh());
    none_of(
        Level::Warning,
        users.map(|holder| format!("{holder} has a connection to it")),
    )?;
    if !nix::unistd::geteuid().is_root() {
        return Err(skipped("needs root"));
    }
    let through_agent = status
        .upstreams
        .iter()
        .filter(|one| one.sources == [Source::LoadBalancer])
        .map(|one| one.connections);
    Ok(match through_agent.sum::<u32>() {
        0 => String::new(),
        open => {
            format!("{open} connections of the agent do; their clients connect again if it stops")
        }
    })
}
