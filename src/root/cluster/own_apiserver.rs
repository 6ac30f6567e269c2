//! Finds this node's own apiserver among the addresses that the Service `kubernetes` lists.
//!
//! A control-plane node signs that address, and all nodes then trust it. The list can be forged, and a
//! relay shows an apiserver's certificate. So an address of this node counts only if a process in the
//! node's own network accepts its connections, which excludes host ports and node ports.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::checks::is_apiserver;
use crate::engine::policy::DIAL_TIMEOUT;
use crate::world::real::is_own_address;
use crate::world::real::socket_table::{listening_users, peer_user};

/// `known` is the previous result. It stays while its apiserver is down or unlisted.
pub(super) async fn find(
    known: Option<SocketAddr>,
    listed: &BTreeSet<SocketAddr>,
    ca: &[u8],
) -> Option<SocketAddr> {
    let known = known.filter(|address| is_own_address(*address));
    if known.is_some_and(|address| listed.contains(&address)) {
        return known;
    }
    let own = listed.iter().filter(|address| is_own_address(**address));
    let checks = own.map(async |address| Some((*address, serving_user(*address, ca).await?)));
    for (address, user) in join_all(checks).await.into_iter().flatten() {
        // An apiserver has one port. While the known one listens, only it can have a new address.
        let is_second_server = known.is_some_and(|old| {
            let users = listening_users(old);
            !users.is_empty() && (old.port() != address.port() || !users.contains(&user))
        });
        if !is_second_server {
            return Some(address);
        }
    }
    known
}

/// The user of the local process that answers at `address` like an apiserver; [`None`] if none does.
async fn serving_user(address: SocketAddr, ca: &[u8]) -> Option<u32> {
    let dial = timeout(DIAL_TIMEOUT, TcpStream::connect(address));
    let stream = dial.await.ok()?.ok()?;
    // A server accepts in order. So once it has answered this check, it has accepted `stream`.
    if !is_apiserver(ca, address).await {
        return None;
    }
    peer_user(stream.local_addr().ok()?, address)
}
