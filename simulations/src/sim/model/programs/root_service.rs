//! Models how the root service redirects and resets a pod's connections when the agent tells it to.
//! The model omits the CNI, and the root service's validation of what the agent asks for.

use std::time::Duration;

use prismesh::internal::engine::Endpoint;
use prismesh::internal::engine::event::PodOrders;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::sim::model::world::host::Host;

/// The time in which the root service visits 250 pods.
const VISIT_TIME: Duration = Duration::from_millis(300);
const VISIT_INTERVAL: Duration = Duration::from_secs(1);

/// Redirects and resets the pod's connections as the node's agent requests, until that agent ends.
pub(crate) async fn serve(host: Host, mut orders: watch::Receiver<PodOrders>) {
    while orders
        .wait_for(|orders| !orders.avoided.is_empty())
        .await
        .is_ok()
    {
        loop {
            let current = orders.borrow_and_update().clone();
            sleep(VISIT_TIME).await;
            visit(&host, &current);
            if current.avoided.is_empty() {
                break;
            }
            if let Ok(Err(_)) = timeout(VISIT_INTERVAL - VISIT_TIME, orders.changed()).await {
                visit(&host, &PodOrders::default());
                return;
            }
        }
    }
}

fn visit(host: &Host, orders: &PodOrders) {
    let mut core = host.sim.core();
    let now = core.now;
    let pod = core.pod(host.machine);
    pod.targets = orders.targets.iter().map(|target| target.addr()).collect();
    for connection in pod.connections.values() {
        let quiet_for = Duration::from_millis(now - connection.last_received);
        let quiet_time = orders.evicted.get(&Endpoint::from(connection.apiserver));
        if quiet_time.is_some_and(|time| quiet_for >= *time) {
            connection.reset.notify_one();
        }
    }
}
