//! Checks that the clients on this node use the agent.

use std::net::SocketAddr;
use std::{fs, io};

use super::Facts;
use super::diagnosis::{Category, Finding, Level, Problem, error, none_of, skipped, warning};
use crate::admin::Status;
use crate::engine::Source;
use crate::root::clients::{Process, kube_proxy_file, kubelet_file};
use crate::root::kubeconfig::APISERVER_MANIFEST;
use crate::root::kubeconfig::file::{KubeconfigFile, not_tested};
use crate::root::resolve::resolve;
use crate::world::real::socket_table;

/// The key under which kubeadm records the address and port of an apiserver in its manifest.
const ADVERTISE_ANNOTATION: &str = "kube-apiserver.advertise-address.endpoint:";

pub(super) async fn check(facts: &Facts) -> Category {
    let checks = [
        (
            "kubelet",
            "kubelet's kubeconfig names the agent or the node's own apiserver",
            kubelet(facts).await,
        ),
        (
            "kubelet-rewritten",
            "kubelet's kubeconfig is unchanged since it was pointed",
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

fn of_kubelet() -> Result<KubeconfigFile, Problem> {
    let path = kubelet_file();
    fs::File::open(&path).map_err(|reason| skipped(format!("{}: {reason}", path.display())))?;
    KubeconfigFile::read(&path).map_err(does_not_work)
}

/// kubelet runs as root and follows every link, so it can read what this command may not read.
#[expect(clippy::needless_pass_by_value, reason = "an argument of `map_err`")]
fn does_not_work(reason: anyhow::Error) -> Problem {
    match reason.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::PermissionDenied) => skipped(format!("not tested: {reason:#}")),
        _ => error(format!("its kubeconfig does not work: {reason:#}")),
    }
}

/// A warning with the command that corrects it.
fn point_kubelet(problem: &str) -> Problem {
    warning(format!(
        "{problem}; run `prismesh kubeconfig point {}`",
        kubelet_file().display()
    ))
}

async fn kubelet(facts: &Facts) -> Finding {
    let file = of_kubelet()?;
    let (status, target) = (facts.status()?, file.target());
    let local = status
        .upstreams
        .iter()
        .filter(|one| one.sources.contains(&Source::Local))
        .map(|one| one.endpoint.addr());
    let own: Vec<_> = local.chain(own_apiserver(facts)).collect();
    let mut untested = Vec::new();
    if target.is_one_of(&status.listen).await {
        untested = file
            .check_client(&target, status)
            .await
            .map_err(does_not_work)?;
        let in_shell = |reason| {
            warning(format!(
                "for programs of this shell, such as kubeadm, {reason}"
            ))
        };
        target.check_no_proxy(None).map_err(in_shell)?;
    } else if target.is_one_of(&redirected(status)).await {
        return Ok(format!("{}, which has a redirect", target.url()));
    } else if !target.is_one_of(&own).await {
        file.check_start_order(status).map_err(skipped)?;
        return Err(point_kubelet(&format!(
            "its kubeconfig bypasses the agent, and names {}",
            target.url()
        )));
    }
    Ok(target.url().to_owned() + &not_tested(&untested))
}

fn rewritten() -> Finding {
    let file = of_kubelet().map_err(|problem| skipped(problem.detail))?;
    if file
        .was_rewritten()
        .ok_or_else(|| skipped("it was not pointed"))?
    {
        return Err(point_kubelet(
            "another program has written kubelet's kubeconfig",
        ));
    }
    Ok(String::new())
}

async fn kube_proxy(facts: &Facts) -> Finding {
    let path =
        kube_proxy_file().ok_or_else(|| skipped("found no pod of kube-proxy, or needs root"))?;
    let file = KubeconfigFile::read(&path).map_err(|reason| error(format!("{reason:#}")))?;
    let (status, target) = (facts.status()?, file.target());
    let url = target.url();
    if target.is_one_of(&redirected(status)).await {
        return Ok(format!("{url}, which has a redirect"));
    }
    if !target.is_one_of(&status.listen).await {
        return Err(warning(format!(
            "its ConfigMap names {url}: it was not pointed yet, or `kubeadm upgrade` has reverted it"
        )));
    }
    // kube-proxy's CA exists only in its pod. kubelet has the same CA, so its file is used for the
    // test.
    let kubelet = of_kubelet().map_err(|problem| skipped(problem.detail))?;
    let mut untested = kubelet
        .check(&target, Some(status))
        .await
        .map_err(does_not_work)?;
    untested.push("its token".into());
    match Process::kube_proxy() {
        Some(process) => target
            .check_no_proxy(Some(&process))
            .map_err(does_not_work)?,
        None => untested.push("its environment".into()),
    }
    Ok(url.to_owned() + &not_tested(&untested))
}

/// The addresses with a redirect. Other checks say whether the redirect works.
fn redirected(status: &Status) -> Vec<SocketAddr> {
    status.redirects.iter().map(|one| one.address).collect()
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
    let paths = kube_proxy_file().into_iter().chain([kubelet_file()]);
    let files = paths.flat_map(|path| KubeconfigFile::read(&path));
    for target in files.flat_map(|file| file.earlier_target().into_iter().chain([file.target()])) {
        if !target.is_one_of(&status.listen).await {
            addrs.extend(target.servers().await);
        }
    }
    let apiservers = status
        .upstreams
        .iter()
        .filter(|one| one.sources != [Source::LoadBalancer])
        .map(|one| one.endpoint.addr());
    let apiservers: Vec<_> = apiservers.chain(own_apiserver(facts)).collect();
    addrs.retain(|addr| !apiservers.contains(addr));
    for endpoint in facts
        .config
        .iter()
        .flat_map(|config| &config.load_balancers)
    {
        addrs.extend(resolve(&endpoint.address).await);
    }
    // A redirected connection looks like a direct one at its client.
    addrs.retain(|addr| !redirected(status).contains(addr));
    addrs
        .first()
        .ok_or_else(|| skipped("no load balancer without a redirect is known"))?;
    let users = socket_table::clients(&addrs)
        .into_iter()
        .filter(|holder| !(holder.is_prismesh() && facts.agent_users.contains(&holder.user)));
    none_of(
        Level::Warning,
        users.map(|holder| format!("{holder} has a connection to the load balancer")),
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
