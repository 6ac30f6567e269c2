//! A leader in a pod, whose connection never passes the agent, and the root service that steers and
//! resets that pod. The model leaves out the CNI, and root's checks of the agent's orders.

use std::net::SocketAddr;
use std::time::Duration;

use prismesh::internal::engine::Endpoint;
use prismesh::internal::engine::event::{PodConnections, PodOrders, PodUsage};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{client, leader};
use crate::sim::model::log::{ClientEnd, ClientKind};
use crate::sim::model::world::host::Host;

/// The time in which the root service visits 250 pods.
const VISIT_TIME: Duration = Duration::from_millis(300);
const VISIT_INTERVAL: Duration = Duration::from_secs(1);

/// Renews a lease forever. kube-proxy chooses one of the `listed` apiservers for each connection.
pub(crate) async fn leader(host: Host, listed: Vec<SocketAddr>, mut rng: StdRng) {
    loop {
        sleep(Duration::from_millis(
            rng.random_range(1..=leader::RETRY_PERIOD),
        ))
        .await;
        let (targets, reset) = {
            let mut core = host.sim.core();
            let pod = core.pods.entry(host.machine).or_default();
            (pod.targets.clone(), pod.reset.clone())
        };
        let choices = if targets.is_empty() {
            &listed
        } else {
            &targets
        };
        let Some(&to) = choices.choose(&mut rng) else {
            return;
        };
        let Some(mut session) = client::open(&host, to, ClientKind::Pod).await else {
            continue;
        };
        set_apiserver(&host, Some(to));
        host.sim
            .core()
            .log
            .pod_connections
            .push((session.number, to));
        let end = tokio::select! {
            biased;
            () = reset.notified() => ClientEnd::Reset,
            Err(error) = leader::renew(&host, &mut session) => client::of_error(&error),
        };
        set_apiserver(&host, None);
        client::ended(&host, session.number, end);
    }
}

fn set_apiserver(host: &Host, apiserver: Option<SocketAddr>) {
    let mut core = host.sim.core();
    core.pods.entry(host.machine).or_default().apiserver = apiserver;
}

/// Carries out the orders of one agent, until that agent ends.
pub(crate) async fn root_service(
    host: Host,
    mut orders: watch::Receiver<PodOrders>,
    answer: impl Fn(PodConnections),
) {
    while orders
        .wait_for(|orders| !orders.watched.is_empty())
        .await
        .is_ok()
    {
        loop {
            let current = orders.borrow_and_update().clone();
            sleep(VISIT_TIME).await;
            answer(visit(&host, &current));
            if current.watched.is_empty() {
                break;
            }
            if let Ok(Err(_)) = timeout(VISIT_INTERVAL - VISIT_TIME, orders.changed()).await {
                visit(&host, &PodOrders::default());
                return;
            }
        }
    }
}

fn visit(host: &Host, orders: &PodOrders) -> PodConnections {
    let mut core = host.sim.core();
    let renewals = core.log.leader_leases.get(&host.machine);
    // The last renewal stands for the last data that the pod has received.
    let renewed = renewals.and_then(|all| all.last().copied()).unwrap_or(0);
    let quiet_for = Duration::from_millis(core.now - renewed);
    let pod = core.pods.entry(host.machine).or_default();
    pod.targets = orders.targets.iter().map(|one| one.addr()).collect();
    let apiserver = pod.apiserver.map(Endpoint::from);
    let Some(apiserver) = apiserver.filter(|one| orders.watched.contains(one)) else {
        return PodConnections::new();
    };
    if orders
        .emptied
        .get(&apiserver)
        .is_some_and(|time| quiet_for >= *time)
    {
        pod.reset.notify_waiters();
    }
    let usage = PodUsage {
        connections: 1,
        is_active: true,
    };
    [(apiserver, usage)].into()
}
