//! Carries out the agent's orders for pods.
//!
//! The agent is not trusted. Whatever it says, pods are steered only to an address that the Service
//! lists, and to which it leads them anyway. Each [`Pod`] limits its own resets.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use tokio::net::UnixListener;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::planner::Planner;
use self::tasks::Tasks;
use super::inputs::Reloads;
use super::problems::{Problems, Topic};
use crate::agent::pods::SOCKET;
use crate::config::Config;
use crate::engine::event::PodOrders;
use crate::engine::policy::{PATH_CHECK_INTERVAL, POD_VISIT_INTERVAL, STEERING_EXPIRY};
use crate::root::redirect::pods::{self, Plan, Pod};
use crate::root::state;
use crate::root::user::Account;
use crate::world::real::{Link, Uptime};

mod planner;
mod tasks;

/// Follows each message and each connection of the agent, so that a flood cannot occupy the service's only thread.
const AGENT_PAUSE: Duration = Duration::from_millis(5);

pub(super) async fn run(agent: Account, problems: &Problems, mut reloads: Reloads) -> Infallible {
    loop {
        let config = reloads.borrow_and_update().clone();
        let cluster_ip = config.as_ref().and_then(|config| config.steer_pods);
        let mut own_reloads = reloads.clone();
        let work = async {
            let (Some(config), Some(cluster_ip)) = (&config, cluster_ip) else {
                return pending().await;
            };
            let Err(error) = serve(agent, cluster_ip, config, problems, &mut own_reloads).await;
            problems.update::<()>(Topic::Pods, &Err(error));
            sleep(PATH_CHECK_INTERVAL).await;
        };
        // While the agent's file is wrong, the agent keeps its last setting too.
        let differs =
            |new: &Option<Config>| new.as_ref().is_some_and(|new| new.steer_pods != cluster_ip);
        tokio::select! {
            () = work => {}
            _ = reloads.wait_for(differs) => {
                problems.update(Topic::Pods, &Ok(()));
                problems.set_pods(None);
            }
        }
        if let Some(config) = &config {
            withdraw(config).await;
        }
    }
}

/// Ends all steering, and removes the tables that no connection needs.
pub(super) async fn withdraw(config: &Config) {
    let Some(cluster_ip) = config.steer_pods else {
        return;
    };
    let plan = Arc::new(Plan {
        apiservers: config.all_service_endpoints(),
        ..Plan::new(cluster_ip)
    });
    let names = pods::names().unwrap_or_default().into_iter().map(Some);
    let visits = (names.chain([None])).map(async |name| Pod::new(name).visit(&plan).await);
    // A pod must not keep the service from stopping.
    let _ = timeout(POD_VISIT_INTERVAL, join_all(visits)).await;
}

async fn serve(
    agent: Account,
    cluster_ip: SocketAddr,
    config: &Config,
    problems: &Problems,
    reloads: &mut Reloads,
) -> Result<Infallible> {
    let path = Path::new(state::DIRECTORY).join(SOCKET);
    let listener =
        listen(&path, agent).with_context(|| format!("cannot listen at {}", path.display()))?;
    let (mut planner, mut tasks) = (Planner::new(cluster_ip, config), Tasks::new());
    let mut link: Option<Link> = None;
    let mut next_tick = Instant::now();
    loop {
        let mut is_tick = false;
        tokio::select! {
            accepted = listener.accept() => {
                sleep(AGENT_PAUSE).await;
                let (stream, _) = accepted.context("cannot accept the agent's connection")?;
                if stream.peer_cred().is_ok_and(|peer| peer.uid() == agent.user) {
                    link = Some(Link::new(stream));
                }
            }
            received = receive(&mut link) => match received {
                Ok((orders, validity)) => {
                    is_tick = planner.is_idle();
                    planner.set_orders(orders, validity);
                    sleep(AGENT_PAUSE).await;
                }
                // The orders expire by themselves.
                Err(_) => link = None,
            },
            () = tasks.next_outcome() => {}
            Ok(()) = reloads.changed() => {
                if let Some(config) = &*reloads.borrow() {
                    planner.configure(config);
                }
            }
            () = sleep_until(next_tick) => is_tick = true,
        }
        planner.update();
        if is_tick {
            let found = tasks.find_pods(&planner);
            problems.update(Topic::Pods, &found.and_then(|()| tasks.assess()));
            next_tick = Instant::now() + planner.time_to_next_update();
        }
        problems.set_pods(Some(tasks.status()));
    }
}

fn listen(path: &Path, agent: Account) -> io::Result<UnixListener> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    chown(path, None, Some(agent.group))?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    Ok(listener)
}

/// The next orders, and for how much longer they are valid. After a freeze of this service, they are old.
async fn receive(link: &mut Option<Link>) -> io::Result<(PodOrders, Duration)> {
    let Some(link) = link else {
        return pending().await;
    };
    let (sent, orders): (Option<Uptime>, _) = link.receive().await?;
    let age = sent.and_then(|sent| sent.elapsed()).unwrap_or_default();
    Ok((orders, STEERING_EXPIRY.saturating_sub(age)))
}
