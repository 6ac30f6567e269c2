//! Passes the engine's orders for pods to the root service.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::sleep;

use super::backend::AdminBackend;
use super::root_problems::beside_config;
use crate::config::HostPort;
use crate::engine::event::PodOrders;
use crate::engine::policy::{HEARTBEAT_INTERVAL, POD_VISIT_INTERVAL};
use crate::world::real::{Link, Uptime};

/// The root service's socket, beside the agent's configuration.
pub(crate) const SOCKET: &str = "pods.socket";

/// `reloads` changes with each reload of the configuration.
pub(super) async fn run(
    backend: Arc<AdminBackend>,
    mut orders: watch::Receiver<PodOrders>,
    mut reloads: watch::Receiver<Vec<HostPort>>,
) -> Infallible {
    let set_linked = |is_linked| {
        backend.conditions.lock().has_link_for_pods = is_linked;
        backend.verdict_wanted.notify_one();
    };
    loop {
        let config = backend.config.load_full();
        if config.steer_pods.is_none() && reloads.changed().await.is_ok() {
            continue;
        }
        // The verdict reports a link that stays broken.
        if let Some(path) = beside_config(&config, SOCKET)
            && let Ok(link) = Link::connect(&path).await
        {
            set_linked(true);
            let Err(_) = relay(link, &mut orders).await;
            set_linked(false);
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Nothing is sent while all is well. Other orders are repeated, so that those of a frozen agent expire.
/// Each message has its time, because a root service that was frozen reads it late.
async fn relay(mut link: Link, orders: &mut watch::Receiver<PodOrders>) -> io::Result<Infallible> {
    loop {
        let current = orders.borrow_and_update().clone();
        link.send(&(Uptime::now(), &current))?;
        tokio::select! {
            // The root service sends nothing, so this only notices the end of the link.
            received = link.receive::<()>() => received?,
            Ok(()) = orders.changed() => {}
            () = sleep(POD_VISIT_INTERVAL), if !current.avoided.is_empty() => {}
        }
    }
}
