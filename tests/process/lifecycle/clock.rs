//! A machine whose clock jumps.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use lab::client::Client;
use lab::status::admin_page;
use lab::watcher::Watcher;
use prismesh::internal::agent::policy_engine::PolicyEngine;
use prismesh::internal::engine::event::{HealthState, Notice};
use prismesh::internal::engine::{Effect, Endpoint, Engine, Event, Moment};
use prismesh::internal::world::WallClock;
use prismesh::internal::world::real::SystemClock;
use serde_json::Value;

use crate::support::in_process::{InProcessAgent, write_config};
use crate::support::*;

const HOUR: i64 = 3600;
/// Time for everything that a wrong clock could disturb: probes, gossip, and resets (3 s after a
/// failed probe).
const REACTION_TIME: Duration = secs(4);
/// Enough watches that each of the two apiservers is likely to get one.
const WATCHES: usize = 6;

/// The machine's clock with an offset in seconds.
#[derive(Default)]
struct ShiftedClock(AtomicI64);

impl ShiftedClock {
    fn set_offset(&self, seconds: i64) {
        self.0.store(seconds, Ordering::Relaxed);
    }
}

impl WallClock for ShiftedClock {
    fn now(&self) -> SystemTime {
        let (offset, now) = (self.0.load(Ordering::Relaxed), SystemClock.now());
        let difference = Duration::from_secs(offset.unsigned_abs());
        if offset < 0 {
            now - difference
        } else {
            now + difference
        }
    }
}

/// An engine whose notices the test can read.
struct ObservedEngine {
    engine: Engine,
    notices: Arc<Mutex<Vec<Notice>>>,
}

impl PolicyEngine for ObservedEngine {
    fn handle(&mut self, now: Moment, event: Event) -> Vec<Effect> {
        let effects = self.engine.handle(now, event);
        let mut notices = self.notices.lock().unwrap_or_else(PoisonError::into_inner);
        for effect in &effects {
            if let Effect::Notice(notice) = effect {
                notices.push(notice.clone());
            }
        }
        effects
    }

    fn inner(&self) -> &Engine {
        &self.engine
    }
}

/// An agent with a [`ShiftedClock`], and the notices of its engine.
struct ShiftedAgent {
    agent: InProcessAgent,
    notices: Arc<Mutex<Vec<Notice>>>,
}

impl ShiftedAgent {
    async fn start(
        env: &TestEnv,
        host: u8,
        clock: &Arc<ShiftedClock>,
        settings: &str,
    ) -> Result<ShiftedAgent> {
        let notices = Arc::<Mutex<Vec<Notice>>>::default();
        let recorded = notices.clone();
        let wrap_engine = |engine| -> Box<dyn PolicyEngine> {
            Box::new(ObservedEngine {
                engine,
                notices: recorded,
            })
        };
        let sources = write_config(env, host, settings)?;
        let keep = |world, sockets| (world, sockets);
        let agent = InProcessAgent::start(env, &sources, clock.clone(), keep, wrap_engine).await?;
        Ok(ShiftedAgent { agent, notices })
    }

    /// The notices since the last call.
    fn take_notices(&self) -> Vec<Notice> {
        std::mem::take(&mut *self.notices.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether gossip knows a live node with this name.
    async fn hears(&self, name: &str) -> Result<bool> {
        let status: Value = serde_json::from_str(&admin_page(self.agent.admin, "/status").await?)?;
        let peers = status["peers"].as_array().context("a list of peers")?;
        Ok(peers
            .iter()
            .any(|peer| peer["name"] == name && peer["alive"] == true))
    }

    fn client(&self, env: &TestEnv, path: &str) -> Result<Client> {
        Client::new(self.agent.proxy, path, &env.ca.cert_file(), None)
    }

    async fn check_serves(&self, env: &TestEnv) -> Result<()> {
        self.client(env, "/")?
            .get(TIMEOUT)
            .await
            .context("it does not serve")?;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_jumps_by_hours_resets_nothing_and_keeps_the_cache() -> Result<()> {
    let env = TestEnv::new().await?;
    env.create_keyring()?;
    let _apiserver = env.start_apiserver(11).await?;
    // The certificate of the other apiserver is valid only in this hour.
    let (now, hour) = (SystemClock.now(), secs(3600));
    let certificate =
        env.ca
            .server_certificate_valid("short-lived", &[], now - hour, now + hour)?;
    let _short_lived = env
        .start_apiserver_with(12, |options| options.certificate = certificate)
        .await?;
    let (one, short_lived) = (env.endpoint(11), env.endpoint(12));

    let (right, wrong) = (
        Arc::new(ShiftedClock::default()),
        Arc::new(ShiftedClock::default()),
    );
    let publishing = format!("apiservers: [\"{one}\"]");
    let control_plane = ShiftedAgent::start(&env, 41, &right, &publishing).await?;
    let settings = format!(
        "static-endpoints: [\"{short_lived}\"]\nseeds: [\"{}\"]",
        env.gossip_addr(41)
    );
    let worker = ShiftedAgent::start(&env, 42, &wrong, &settings).await?;
    for endpoint in [one, short_lived] {
        worker.agent.wait_for_state(endpoint, "ready").await?;
    }
    let client = worker.client(&env, "/watch")?;
    let watchers: Vec<Watcher> = (0..WATCHES)
        .map(|_| Watcher::start(client.clone()))
        .collect();
    let undisturbed = || watchers.iter().all(Watcher::is_undisturbed);
    wait_until("all watches have started", TIMEOUT, async || undisturbed()).await?;

    // Only the endpoint whose certificate seems to be invalid may change its state.
    // In an ordinary run a late probe may change any state for a moment, but not to down.
    let is_expected = |endpoint: &Endpoint, to: &HealthState| {
        *endpoint == short_lived.into() && *to == HealthState::NotReady
            || !is_strict() && *to != HealthState::Down
    };
    worker.take_notices();
    for hours in [-5, 5] {
        wrong.set_offset(hours * HOUR);
        sleep(REACTION_TIME).await;
        let notices = worker.take_notices();
        let unexpected = |notice: &Notice| matches!(notice, Notice::HealthChanged { endpoint, to, .. } if !is_expected(endpoint, to));
        ensure!(!notices.iter().any(unexpected), "{hours} h: {notices:?}");
        worker.agent.wait_for_state(one, "ready").await?;
        ensure!(undisturbed(), "{hours} h: a watch was reset");
        let gossips = async || {
            matches!(
                (
                    worker.hears("node-41").await,
                    control_plane.hears("node-42").await
                ),
                (Ok(true), Ok(true))
            )
        };
        wait_until(
            &format!("{hours} h: gossip goes on"),
            Duration::ZERO,
            gossips,
        )
        .await?;
        worker.check_serves(&env).await?;
    }

    // A new node joins while the worker's clock is wrong. What the worker saves on disk now must
    // still be usable after its clock has gone back by ten hours.
    let _newcomer = ShiftedAgent::start(
        &env,
        43,
        &right,
        &format!("seeds: [\"{}\"]", env.gossip_addr(42)),
    )
    .await?;
    let is_known = async || {
        control_plane
            .hears("node-43")
            .await
            .is_ok_and(|hears| hears)
    };
    wait_until("the new node is known", TIMEOUT, is_known).await?;
    drop((worker, control_plane, watchers));
    wrong.set_offset(-5 * HOUR);
    sleep(secs(1)).await;
    // Without seeds and endpoints, the worker has only its cache.
    let worker = ShiftedAgent::start(&env, 42, &wrong, "").await?;
    worker.agent.wait_for_state(one, "ready").await?;
    worker.check_serves(&env).await?;
    let control_plane = ShiftedAgent::start(&env, 41, &right, &publishing).await?;
    let is_known = async || {
        control_plane
            .hears("node-42")
            .await
            .is_ok_and(|hears| hears)
    };
    wait_until("the worker is known again", TIMEOUT, is_known).await?;
    Ok(())
}
