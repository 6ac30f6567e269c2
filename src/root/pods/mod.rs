//! Steers pods away from the apiservers that the agent reports as failing. `src/engine/pods.rs`
//! decides which those are.
//!
//! The agent is not trusted. Pods are steered only to endpoints of the Service `kubernetes`, which
//! they would use anyway. Each [`Pod`] rate-limits the resets of its connections.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use self::plan::{STEERING_EXPIRY, SteeringPlan};
use self::planner::Planner;
pub(super) use self::pod::try_out;
use self::pod::{POD_SEARCH_INTERVAL, Pod};
use self::tasks::Tasks;
use super::node::state::Reloads;
use super::problems::{Misrouted, Problems, Topic};
use crate::agent::process::root_link::AgentReport;
use crate::config::Config;
use crate::world::real::uptime;

mod names;
mod namespace;
mod network;
mod plan;
mod planner;
mod pod;
mod rules;
mod service_proxy;
mod steering_log;
mod tasks;

/// Limits the wait for all pods, so that a call that blocks in one's namespace cannot hold up a
/// shutdown.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);

/// `redirected` has the load balancer's addresses, as the redirect's rules know them.
pub(super) async fn run(
    reports: watch::Receiver<AgentReport>,
    redirected: watch::Receiver<Vec<SocketAddr>>,
    problems: &Problems,
    mut reloads: Reloads,
) -> ! {
    loop {
        let config = reloads.borrow_and_update().clone();
        let cluster_ip = config.as_ref().and_then(|config| config.steer_pods);
        let mut own_reloads = reloads.clone();
        let work = async {
            let (Some(config), Some(cluster_ip)) = (&config, cluster_ip) else {
                return pending().await;
            };
            serve(
                reports.clone(),
                redirected.clone(),
                cluster_ip,
                config,
                problems,
                &mut own_reloads,
            )
            .await;
        };
        let differs =
            |new: &Option<Config>| new.as_ref().is_some_and(|new| new.steer_pods != cluster_ip);
        tokio::select! {
            () = work => {}
            _ = reloads.wait_for(differs) => {
                problems.update(Topic::Pods, &Ok(()));
                problems.set_misrouted(Misrouted::default());
                problems.publish_pods(None, None);
            }
        }
        if let Some(config) = &config {
            withdraw(config).await;
        }
    }
}

/// Stops redirecting pods' API connections to other apiservers. Removes each pod's nftables table,
/// unless an open connection still depends on that table's address translation.
pub(super) async fn withdraw(config: &Config) {
    let Some(cluster_ip) = config.steer_pods else {
        return;
    };
    // A table that stays affects no client.
    let _ = service_proxy::remove_table(cluster_ip);
    let plan = Arc::new(SteeringPlan {
        apiservers: config.all_service_endpoints(),
        ..SteeringPlan::new(cluster_ip)
    });
    let names = namespace::names().unwrap_or_default().into_iter().map(Some);
    let visits = names
        .chain([None])
        .map(async |name| Pod::new(name).visit(&plan).await);
    let _ = timeout(WITHDRAW_TIMEOUT, join_all(visits)).await;
}

async fn serve(
    mut reports: watch::Receiver<AgentReport>,
    mut redirected: watch::Receiver<Vec<SocketAddr>>,
    cluster_ip: SocketAddr,
    config: &Config,
    problems: &Problems,
    reloads: &mut Reloads,
) -> ! {
    let mut planner = Planner::new(cluster_ip, config, &redirected.borrow_and_update());
    let mut tasks = Tasks::new();
    let mut next_tick = Instant::now();
    loop {
        let mut is_tick = false;
        let mut is_reconfigured = false;
        tokio::select! {
            Ok(()) = reports.changed() => {
                let AgentReport { sent, orders, .. } = reports.borrow().clone();
                let age = uptime().zip(sent).map(|(now, sent)| now.saturating_sub(sent));
                is_tick = planner.is_idle();
                planner.set_orders(orders, STEERING_EXPIRY.saturating_sub(age.unwrap_or_default()));
            }
            // Count the pods once for many outcomes, because a node can have a thousand.
            () = tasks.next_outcome() => {
                next_tick = next_tick.min(Instant::now() + POD_SEARCH_INTERVAL);
                if Instant::now() < next_tick {
                    continue;
                }
                is_tick = true;
            }
            Ok(()) = reloads.changed() => is_reconfigured = true,
            Ok(()) = redirected.changed() => is_reconfigured = true,
            () = sleep_until(next_tick) => is_tick = true,
        }
        if is_reconfigured && let Some(config) = &*reloads.borrow() {
            planner.configure(config, &redirected.borrow());
        }
        planner.update();
        if is_tick {
            let found = tasks.find_pods(&planner);
            problems.update(Topic::Pods, &found.and_then(|()| tasks.assess()));
            problems.set_misrouted(Misrouted {
                addresses: planner.service_proxy.misrouted(),
                unsteered_pod: tasks.unsteered_pod(),
            });
            next_tick = Instant::now() + planner.time_to_next_update();
            let (status, validity) = tasks.status();
            problems.publish_pods(
                Some(status),
                validity.and_then(|left| Some(uptime()? + left)),
            );
        }
    }
}
