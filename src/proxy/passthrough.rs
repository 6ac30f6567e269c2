//! Finds and dials the original destination of a connection that is not meant for this cluster.
//!
//! [`ownership`](crate::protection::ownership) decides which connections these are. They do not affect
//! endpoint health, and are never evicted or rebalanced.

use tokio::time::{sleep_until, timeout};

use super::clients::ConnectionPermit;
use super::state::ProxyState;
use super::stats::RejectReason;
use crate::engine::{Endpoint, Moment};
use crate::protection::ownership::{Addressee, Owner};
use crate::protection::redirect::{CLIENT_WAIT_TIMEOUT, HEARTBEAT_EXPIRY};
use crate::world::Stream;

/// The address that the client dialled before NAT; [`None`] if it is unknown or no redirect is
/// configured.
pub(super) fn destination(shared: &ProxyState, client: &dyn Stream) -> Option<Endpoint> {
    shared.redirected.borrow().as_ref()?;
    client.original_destination().map(Endpoint::from)
}

/// Dials the address that the client dialled before it was redirected. Returns [`None`] without
/// dialling if the connection is meant for this cluster's API. Sends no data, and is therefore
/// cancel-safe.
pub(super) async fn dial(
    shared: &ProxyState,
    client: &dyn Stream,
    destination: Endpoint,
    addressee: &Addressee,
    permit: &ConnectionPermit,
) -> Result<Option<Box<dyn Stream>>, RejectReason> {
    // Never pass the agent's own connections through: another program's NAT rule could redirect
    // them back to this proxy in an endless loop.
    if owner(shared, destination, addressee).await == Owner::Cluster || client.is_from_own_user() {
        return Ok(None);
    }
    if !permit.mark_passthrough() {
        return Err(RejectReason::PassthroughLimit);
    }
    permit.protect();
    shared.stats.count_passthrough(destination, addressee);
    match timeout(CLIENT_WAIT_TIMEOUT, shared.net.connect(destination.addr())).await {
        Ok(Ok(stream)) => Ok(Some(stream)),
        Ok(Err(_)) | Err(_) => Err(RejectReason::PassthroughUnreachable),
    }
}

async fn owner(shared: &ProxyState, destination: Endpoint, addressee: &Addressee) -> Owner {
    let (mut redirected, mut routing) = (shared.redirected.subscribe(), shared.routing.clone());
    // The decision needs the cluster's addresses, which an agent that has just started may not know
    // yet. Clients can arrive nevertheless, because the previous process's redirect stays active
    // for up to `HEARTBEAT_EXPIRY`. Wait for the addresses until that time is over.
    let started = Moment::START + HEARTBEAT_EXPIRY;
    loop {
        {
            let routing = routing.borrow_and_update().clone();
            let Some(redirected) = &*redirected.borrow_and_update() else {
                return Owner::Cluster;
            };
            if shared.clock.now() >= started || !redirected.lacks_facts(addressee, &routing) {
                let names_of = |endpoint| shared.prober.certificate_names(endpoint);
                return redirected.owner(destination, addressee, &routing, names_of);
            }
        }
        tokio::select! {
            Ok(()) = redirected.changed() => {}
            Ok(()) = routing.changed() => {}
            () = sleep_until(shared.clock.instant(started)) => {}
        }
    }
}
