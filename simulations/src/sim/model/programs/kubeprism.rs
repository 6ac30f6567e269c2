//! A model of the documented rules of KubePrism (Talos, go-loadbalancer), for comparison. It is not
//! KubePrism itself. To its advantage it knows each apiserver at once; to its disadvantage it lacks
//! the kernel's user timeout of 30 s.
//!
//! Each endpoint gets a TCP connect every 20 s, one after the other. Its score starts at 1, changes
//! by one with each check and stays between -3 and 3. Endpoints with a score of at least 0 are
//! eligible. New connections go round robin over the eligible endpoints of the lowest latency tier,
//! by the last sample. A failed dial lowers the score and closes the client's connection.
//! Established connections are left alone.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prismesh::internal::proxy::forward::{ConnectionStats, forward};
use prismesh::internal::world::Clock;
use tokio::time::{Instant, sleep, timeout};

use crate::sim::model::world::host::{Host, SimListener, SimStream};
use crate::sim::model::world::tcp::Owner;

/// The model has a port of its own, because the node's agent runs too.
pub(crate) const PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7444);
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Time limit of a check or dial.
const DIAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Initial and maximum score.
const INITIAL_SCORE: i32 = 1;
const MAX_SCORE: i32 = 3;
/// Upper ends of the latency tiers, in µs.
const TIERS: [u128; 5] = [100, 1_000, 10_000, 100_000, 1_000_000];
/// Tier of a new endpoint.
const INITIAL_TIER: usize = 1;

#[derive(Clone, Copy)]
struct Known {
    score: i32,
    tier: usize,
}

#[derive(Default)]
struct Scores {
    known: BTreeMap<SocketAddr, Known>,
    turn: usize,
}

impl Scores {
    fn pick(&mut self) -> Option<SocketAddr> {
        let eligible = self.known.iter().filter(|(_, known)| known.score >= 0);
        let lowest = eligible.clone().map(|(_, known)| known.tier).min()?;
        let tier: Vec<SocketAddr> = eligible
            .filter(|(_, known)| known.tier == lowest)
            .map(|(addr, _)| *addr)
            .collect();
        self.turn = self.turn.wrapping_add(1);
        tier.get(self.turn % tier.len()).copied()
    }

    fn note(&mut self, addr: SocketAddr, took: Option<Duration>) {
        let Some(known) = self.known.get_mut(&addr) else {
            return;
        };
        match took {
            Some(took) => {
                known.score = (known.score + 1).min(MAX_SCORE);
                known.tier = TIERS.iter().filter(|end| took.as_micros() >= **end).count();
            }
            None => known.score = (known.score - 1).max(-MAX_SCORE),
        }
    }
}

type SharedScores = Arc<Mutex<Scores>>;

pub(crate) async fn serve(host: Host, listener: SimListener) {
    let endpoints = SharedScores::default();
    let checking = check(host.clone(), endpoints.clone());
    let serving = async {
        loop {
            let Ok((client, _)) = listener.next().await else {
                continue;
            };
            discover(&host, &endpoints);
            tokio::spawn(relay(host.clone(), endpoints.clone(), client));
        }
    };
    tokio::join!(checking, serving);
}

fn lock(endpoints: &SharedScores) -> std::sync::MutexGuard<'_, Scores> {
    endpoints.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Adds the load balancer and every apiserver, and removes addresses that no longer exist.
fn discover(host: &Host, endpoints: &SharedScores) {
    let all: Vec<SocketAddr> = host.sim.core().state.servers.keys().copied().collect();
    let mut endpoints = lock(endpoints);
    endpoints.known.retain(|addr, _| all.contains(addr));
    for addr in all {
        endpoints.known.entry(addr).or_insert(Known {
            score: INITIAL_SCORE,
            tier: INITIAL_TIER,
        });
    }
}

async fn check(host: Host, endpoints: SharedScores) {
    loop {
        discover(&host, &endpoints);
        let all: Vec<SocketAddr> = lock(&endpoints).known.keys().copied().collect();
        for addr in all {
            dial(&host, &endpoints, addr).await;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn dial(host: &Host, endpoints: &SharedScores, addr: SocketAddr) -> Option<SimStream> {
    let begun = Instant::now();
    let dialled = timeout(DIAL_TIMEOUT, host.dial(addr, Owner::Task))
        .await
        .ok()
        .and_then(Result::ok);
    lock(endpoints).note(addr, dialled.as_ref().map(|_| begun.elapsed()));
    dialled
}

async fn relay(host: Host, endpoints: SharedScores, client: SimStream) {
    let picked = lock(&endpoints).pick();
    let Some(addr) = picked else { return };
    let Some(upstream) = dial(&host, &endpoints, addr).await else {
        return;
    };
    host.sim
        .core()
        .log
        .relayed((upstream.conn, addr), client.conn);
    forward(
        Box::new(client),
        Box::new(upstream),
        Arc::new(ConnectionStats::new(Clock::start())),
    )
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_failures_or_a_slow_sample_make_it_leave_an_endpoint() {
        let (one, other) = (
            SocketAddr::from(([10, 0, 0, 1], 6443)),
            SocketAddr::from(([10, 0, 0, 2], 6443)),
        );
        let mut endpoints = Scores::default();
        for addr in [one, other] {
            endpoints.known.insert(
                addr,
                Known {
                    score: MAX_SCORE,
                    tier: INITIAL_TIER,
                },
            );
        }
        endpoints.note(one, Some(Duration::from_millis(2)));
        assert_eq!(
            endpoints.pick(),
            Some(other),
            "a new endpoint has a low tier"
        );
        endpoints.note(other, Some(Duration::from_millis(50)));
        for _ in 0..3 {
            assert_eq!(endpoints.pick(), Some(one));
            endpoints.note(one, None);
        }
        assert_eq!(endpoints.pick(), Some(one), "three failures are not enough");
        endpoints.note(one, None);
        assert_eq!(endpoints.pick(), Some(other));
    }
}
