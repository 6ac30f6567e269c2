//! Turns the agent's failover requests for pods into a [`SteeringPlan`], dropping any address that
//! is not a known apiserver.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::plan::SteeringPlan;
use super::pod::{POD_SEARCH_INTERVAL, POD_VISIT_INTERVAL};
use super::service_proxy::ServiceProxy;
use super::steering_log::SteeringLog;
use crate::config::Config;
use crate::engine::Endpoint;
use crate::engine::event::PodOrders;
use crate::support::token_bucket::TokenBucket;
use crate::world::real::is_own_address;

/// The burst size of the token bucket that limits changes to the pods' failover plan. It refills by
/// one per [`PLAN_CHANGE_INTERVAL`]. Changes are costly, because the root service applies each in
/// every pod's network namespace.
const MAX_PLAN_CHANGES: u32 = 12;
const PLAN_CHANGE_INTERVAL: Duration = Duration::from_millis(250);
/// How soon a new pod is found while no apiserver is failing.
const IDLE_UPDATE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Planner {
    pub(super) plan: watch::Sender<Arc<SteeringPlan>>,
    /// The expiry time of `orders`, the agent's latest instructions for the failover of pods. After
    /// that time, the planner acts as if there were none.
    pub(super) expiry: watch::Sender<Instant>,
    orders: PodOrders,
    changes: TokenBucket,
    log: SteeringLog,
    pub(super) service_proxy: ServiceProxy,
}

impl Planner {
    pub(super) fn new(
        cluster_ip: SocketAddr,
        config: &Config,
        redirected: &[SocketAddr],
    ) -> Planner {
        let mut planner = Planner {
            plan: watch::Sender::new(Arc::new(SteeringPlan::new(cluster_ip))),
            expiry: watch::Sender::new(Instant::now()),
            orders: PodOrders::default(),
            changes: TokenBucket::new(MAX_PLAN_CHANGES, PLAN_CHANGE_INTERVAL),
            log: SteeringLog::default(),
            service_proxy: ServiceProxy::new(),
        };
        planner.configure(config, redirected);
        planner
    }

    pub(super) fn configure(&mut self, config: &Config, redirected: &[SocketAddr]) {
        let mut plan = SteeringPlan::clone(&self.plan.borrow());
        plan.apiservers = config.all_service_endpoints();
        plan.apiservers
            .retain(|address| address.is_ipv4() == plan.cluster_ip.is_ipv4());
        plan.listed = plan.apiservers.iter().copied().collect();
        plan.listed
            .retain(|address| config.service_endpoints.contains(address));
        plan.dropped
            .retain(|address| !plan.listed.contains(address));
        // Where the CNI translates at `connect()`, a client of the ClusterIP seems to have dialled an
        // apiserver's address. A pod's `localhost` is not the node's.
        plan.load_balancer = redirected.to_vec();
        plan.load_balancer.retain(|address| {
            *address != plan.cluster_ip
                && !plan.apiservers.contains(address)
                && !address.ip().is_loopback()
        });
        self.publish(self.confirm(plan));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.orders.avoided.is_empty() && self.plan.borrow().avoided.is_empty()
    }

    pub(super) fn set_orders(&mut self, orders: PodOrders, validity: Duration) {
        self.orders = orders;
        self.expiry.send_replace(Instant::now() + validity);
    }

    /// Recomputes which apiservers pods must avoid and which they use instead, from the agent's
    /// last request. An expired request counts as empty. Call this after each event, and at the
    /// latest after [`Planner::time_to_next_update`].
    pub(super) fn update(&mut self) {
        if Instant::now() >= *self.expiry.borrow() {
            self.orders = PodOrders::default();
        }
        let mut plan = self.confirm(SteeringPlan::clone(&self.plan.borrow()));
        self.service_proxy.update(&plan);
        plan.dropped.clone_from(&self.service_proxy.dropped);
        if plan != **self.plan.borrow() && self.changes.take() {
            self.publish(plan);
        }
        self.log.update(&self.plan.borrow());
    }

    pub(super) fn time_to_next_update(&self) -> Duration {
        if self.is_idle() && !self.log.is_pending() {
            IDLE_UPDATE_INTERVAL
        } else if self.plan.borrow().is_urgent() {
            POD_SEARCH_INTERVAL
        } else {
            POD_VISIT_INTERVAL
        }
    }

    fn confirm(&self, mut plan: SteeringPlan) -> SteeringPlan {
        let orders = &self.orders;
        plan.avoided = addresses(&orders.avoided);
        plan.avoided
            .retain(|address| plan.apiservers.contains(address));
        plan.targets = Vec::from_iter(&addresses(&orders.targets) - &plan.avoided);
        plan.targets
            .retain(|address| plan.listed.contains(address) && !plan.avoided.is_empty());
        let evicted = orders
            .evicted
            .iter()
            .map(|(endpoint, time)| (endpoint.addr(), *time));
        plan.evicted = evicted.collect();
        plan.evicted
            .retain(|address, _| plan.avoided.contains(address));
        // Do not fail `hostNetwork` pods over while this node's apiserver fails, so that kube-vip
        // notices the fault. Do not rely on the agent to ask for this: without the signing keyring,
        // it runs as a worker and does not know that the apiserver is local.
        let may_be_own = |address: &SocketAddr| is_own_address(*address).unwrap_or(true);
        plan.skips_host_network = orders.skips_host_network || plan.avoided.iter().any(may_be_own);
        plan
    }

    fn publish(&self, plan: SteeringPlan) {
        if plan != **self.plan.borrow() {
            self.plan.send_replace(Arc::new(plan));
        }
    }
}

fn addresses(endpoints: &BTreeSet<Endpoint>) -> BTreeSet<SocketAddr> {
    endpoints.iter().map(|endpoint| endpoint.addr()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_flood_of_orders_causes_few_visits_of_the_pods() {
        let addresses = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 6443)));
        let mut planner = Planner {
            plan: watch::Sender::new(Arc::new(SteeringPlan {
                apiservers: addresses.into(),
                listed: addresses.into(),
                ..SteeringPlan::new("10.96.0.1:443".parse().unwrap())
            })),
            expiry: watch::Sender::new(Instant::now()),
            orders: PodOrders::default(),
            changes: TokenBucket::new(MAX_PLAN_CHANGES, PLAN_CHANGE_INTERVAL),
            log: SteeringLog::default(),
            service_proxy: ServiceProxy::new(),
        };
        let (mut plans, mut changes) = (planner.plan.subscribe(), 0);
        for round in 0..100 {
            let avoided = [addresses[round % 2].into()].into();
            planner.set_orders(
                PodOrders {
                    avoided,
                    ..PodOrders::default()
                },
                POD_VISIT_INTERVAL,
            );
            planner.update();
            changes += u32::from(plans.borrow_and_update().has_changed());
        }
        assert_eq!(changes, 12);
    }
}
