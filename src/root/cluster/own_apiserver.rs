//! Finds this node's own apiserver among the addresses that the Service `kubernetes` lists.
//!
//! A control-plane node signs that address, and all nodes then trust it. The list can be forged, and a
//! relay shows an apiserver's certificate. So an address of this node counts only if a process in the
//! node's own network accepts its connections, which excludes host ports and node ports.
//!
//! Several machines can have one address, as under Vagrant. If one apiserver advertises that address,
//! every other one listens there too, so the best of this node's listed addresses is chosen.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Result;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::checks::certificates;
use crate::config::{HostPort, MAX_FILE_BYTES, ca};
use crate::engine::policy::DIAL_TIMEOUT;
use crate::probe::certificate_names;
use crate::root::kubernetes::Kubeconfig;
use crate::root::node::installers::RANCHER_KUBELET_CERTIFICATE;
use crate::root::node::resolve::resolve;
use crate::root::node::state::{ApiAccess, Enrolment};
use crate::world::real::socket_table::{listening_users, peer_user};
use crate::world::real::{exists, is_own_address, read_file, source_for};
use crate::world::shortage::is_shortage;

/// How likely an address is the one that this node's apiserver advertises. Field order is priority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Likelihood {
    /// Installers put the advertised address into the certificate.
    is_in_certificate: bool,
    is_listed: bool,
    /// The node uses this address to reach the rest of its cluster.
    is_source: bool,
    is_known: bool,
}

/// Those of `addresses` that this node has.
pub(super) fn held(
    addresses: impl IntoIterator<Item = SocketAddr>,
) -> Result<BTreeSet<SocketAddr>> {
    let mut held = BTreeSet::new();
    for address in addresses {
        if is_own_address(address)? {
            held.insert(address);
        }
    }
    Ok(held)
}

/// `known` is the previous result. It stays while its apiserver is down or unlisted. `published`
/// has the servers that the cluster's ConfigMaps name.
pub(super) async fn find(
    known: Option<SocketAddr>,
    listed: &BTreeSet<SocketAddr>,
    published: &[HostPort],
    kubeconfig: &Kubeconfig,
) -> Result<Option<SocketAddr>> {
    let known = held(known)?.pop_first();
    let candidates = held(listed.iter().copied().chain(known))?;
    if candidates.iter().all(|address| Some(*address) == known) {
        return Ok(known);
    }
    let mut sources = BTreeSet::new();
    if candidates.len() > 1 {
        let mut others = listed.clone();
        for server in published.iter().chain([&kubeconfig.server]) {
            others.extend(resolve(server).await?);
        }
        for other in others.difference(&candidates) {
            sources.extend(source_for(*other)?);
        }
    }

    let mut ranked = Vec::new();
    for address in candidates {
        let Some((user, names)) = server_at(address, kubeconfig).await? else {
            continue;
        };
        // An apiserver has one port. While the known one listens, only it can have a new address.
        if let Some(old) = known
            && let users = listening_users(old)?
            && !users.is_empty()
            && (old.port() != address.port() || !users.contains(&user))
            && old != address
        {
            continue;
        }
        let likelihood = Likelihood {
            is_in_certificate: names.contains(&address.ip().to_string()),
            is_listed: listed.contains(&address),
            is_source: sources.contains(&address.ip()),
            is_known: known == Some(address),
        };
        ranked.push((likelihood, address));
    }
    Ok(ranked
        .into_iter()
        .max()
        .map(|(_, address)| address)
        .or(known))
}

/// The one of `apiservers` that has an external address of this server of k3s or RKE2. Those
/// advertise their `--node-external-ip`, and write it into kubelet's certificate, which only root can change.
pub(super) fn find_behind_nat(
    apiservers: &[SocketAddr],
    node: &Enrolment,
) -> Result<Option<SocketAddr>> {
    let ApiAccess::Machine { kubeconfig } = &node.access else {
        return Ok(None);
    };
    let path = kubeconfig.with_file_name(RANCHER_KUBELET_CERTIFICATE);
    if !exists(&path)? || !node.is_of_control_plane()? {
        return Ok(None);
    }
    let chain = ca::certificates_in(&read_file(&path, MAX_FILE_BYTES)?);
    let names = certificate_names(&chain).unwrap_or_default();
    for &address in apiservers {
        if names.contains(&address.ip().to_string()) && !is_own_address(address)? {
            return Ok(Some(address));
        }
    }
    Ok(None)
}

/// The user and the certificate's names of the local process that answers at `address` like an
/// apiserver; [`None`] if none does.
async fn server_at(
    address: SocketAddr,
    kubeconfig: &Kubeconfig,
) -> Result<Option<(u32, BTreeSet<String>)>> {
    let stream = match timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if is_shortage(&error) => return Err(error.into()),
        _ => return Ok(None),
    };
    for name in &kubeconfig.apiserver_names {
        // kubelet's own certificate covers the node's address too, but at another port.
        if *name == address.ip().to_string() && address.port() != kubeconfig.server.port {
            continue;
        }
        // A server accepts in order. So once it has answered this check, it has accepted `stream`.
        if let Some(certificate) = certificates(&kubeconfig.ca, &[address], name).await?.pop()
            && certificate.rejection.is_none()
        {
            let user = peer_user(stream.local_addr()?, address)?;
            return Ok(user.map(|user| (user, certificate.names)));
        }
    }
    Ok(None)
}
