//! An agent and its clients, with apiservers on other hosts of an emulated network.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::apiserver::Options;
use lab::client::{Client, RequestError};
use lab::cluster::APISERVER_PORT;
use lab::network::{Network, TEST_HOST};
use lab::process::Process;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::{Agent, AgentBuilder, START_TIMEOUT, TestEnv, run_test_inside, this_program};

/// Limit for a request: client-go allows 10 s for the TLS handshake alone.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A test environment with an emulated network.
pub(crate) struct DistantApiservers {
    pub(crate) env: TestEnv,
    pub(crate) network: Network,
    apiservers: BTreeMap<u8, Process>,
}

/// Runs `body` in a namespace with an emulated network and an apiserver on each of these hosts. `test` is the test function.
pub(crate) fn with_distant_apiservers<T: Copy>(
    test: T,
    hosts: &[u8],
    body: impl AsyncFnOnce(DistantApiservers) -> Result<()>,
) -> Result<()> {
    if !run_test_inside(test)? {
        return Ok(());
    }
    let network = Network::new(hosts)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut setup = DistantApiservers { env: TestEnv::new().await?, network, apiservers: BTreeMap::new() };
        for host in hosts {
            setup.start_apiserver(*host).await?;
        }
        body(setup).await
    })
}

impl DistantApiservers {
    /// The address of the apiserver on a host.
    pub(crate) fn endpoint(&self, host: u8) -> Result<SocketAddr> {
        Ok(self.network.host(host)?.addr(APISERVER_PORT))
    }

    async fn start_apiserver(&mut self, host: u8) -> Result<()> {
        let (name, listen) = (format!("api-{host}"), self.endpoint(host)?);
        let options = Options::new(&name, listen, self.env.ca.server_certificate(&name, &[listen.ip()])?);
        let spawn = || self.env.spawn(&name, this_program(), options.args());
        let mut process = self.network.host(host)?.run(spawn)??;
        process.wait_until_ready(START_TIMEOUT).await?;
        self.apiservers.insert(host, process);
        Ok(())
    }

    /// An agent that is configured with all apiservers.
    pub(crate) fn agent(&self) -> Result<AgentBuilder<'_>> {
        let mut agent = self.env.agent();
        for host in self.apiservers.keys() {
            agent = agent.flag("--static-endpoint", self.endpoint(*host)?.to_string());
        }
        Ok(agent)
    }

    /// Starts an agent, and waits until it considers all apiservers ready.
    pub(crate) async fn start_ready_agent(&self) -> Result<Agent> {
        let agent = self.agent()?.start().await?;
        for host in self.apiservers.keys() {
            agent.wait_for_state(self.endpoint(*host)?, "ready", START_TIMEOUT).await?;
        }
        Ok(agent)
    }

    /// Connection attempts to all apiservers so far, those of probes included.
    pub(crate) fn connection_attempts(&self) -> u64 {
        self.apiservers.keys().map(|host| self.network.counters(TEST_HOST, *host).connection_attempts).sum()
    }
}

/// The results of a series of requests, each over a new connection.
#[derive(Debug, Default)]
pub(crate) struct RequestStats {
    failed: Vec<RequestError>,
    /// Durations of the successful requests, shortest first.
    durations: Vec<Duration>,
    /// Successful requests by apiserver.
    servers: BTreeMap<String, usize>,
}

impl RequestStats {
    /// Starts a request every `every` for this duration, and waits for all responses.
    pub(crate) async fn measure(client: &Client, every: Duration, duration: Duration) -> Result<RequestStats> {
        let end = Instant::now() + duration;
        let mut ticks = interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut running, mut stats) = (JoinSet::new(), RequestStats::default());
        while ticks.tick().await < end {
            let client = client.clone();
            running.spawn(async move {
                let begin = Instant::now();
                client.get(REQUEST_TIMEOUT).await.map(|response| (response, begin.elapsed()))
            });
        }
        for result in running.join_all().await {
            match result {
                Ok((response, duration)) => {
                    stats.durations.push(duration);
                    *stats.servers.entry(response.server.context("a server name")?).or_default() += 1;
                }
                Err(error) => stats.failed.push(error),
            }
        }
        stats.durations.sort();
        Ok(stats)
    }

    /// Number of requests.
    pub(crate) fn count(&self) -> usize {
        self.failed.len() + self.durations.len()
    }

    /// A percentile of the durations of successful requests.
    pub(crate) fn percentile(&self, percent: usize) -> Duration {
        let index = self.durations.len() * percent / 100;
        self.durations.get(index.min(self.durations.len().saturating_sub(1))).copied().unwrap_or_default()
    }

    /// Share of the successful requests that the apiserver on a host answered.
    pub(crate) fn share(&self, host: u8) -> f64 {
        let responses = self.servers.get(&format!("api-{host}")).copied().unwrap_or_default();
        responses as f64 / self.durations.len().max(1) as f64
    }

    pub(crate) fn check_none_failed(&self, agent: &Agent) -> Result<()> {
        let (failed, count) = (self.failed.len(), self.count());
        ensure!(failed == 0, "{failed} of {count} failed: {:?}\n{}", self.failed, agent.process.output());
        Ok(())
    }

    pub(crate) fn summary(&self) -> String {
        let (median, p99, count) = (self.percentile(50), self.percentile(99), self.count());
        format!("{} of {count} failed, median {median:.0?}, p99 {p99:.0?}, by {:?}", self.failed.len(), self.servers)
    }
}

/// How often an agent has changed its ranking.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RankingChanges {
    /// Changes of a health state.
    pub(crate) state: usize,
    /// Changes of the best endpoints.
    pub(crate) best: usize,
}

impl RankingChanges {
    pub(crate) fn count(agent: &Agent) -> RankingChanges {
        RankingChanges {
            state: agent.log_lines(&["state changed"]).len(),
            best: agent.log_lines(&["best upstream changed"]).len(),
        }
    }

    pub(crate) fn since(self, before: RankingChanges) -> RankingChanges {
        RankingChanges { state: self.state - before.state, best: self.best - before.best }
    }
}
