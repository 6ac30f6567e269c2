//! An agent and its clients, with apiservers on other hosts of an emulated network.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lab::apiserver::Options;
use lab::client::Client;
use lab::load::{LoadGenerator, LoadOptions};
use lab::network::{Network, TEST_HOST};
use lab::request_log::{Request, RequestLog, duration_quantile};
use lab::subnet::APISERVER_PORT;

use crate::support::*;

/// Limit for a request: client-go allows 10 s for the TLS handshake alone.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A test environment with an emulated network.
pub(crate) struct DistantApiservers {
    pub(crate) env: TestEnv,
    pub(crate) network: Network,
    apiservers: BTreeMap<u8, Process>,
}

/// Runs `body` in a namespace with an emulated network and an apiserver on each of these hosts.
pub(crate) fn with_distant_apiservers(
    hosts: &[u8],
    body: impl AsyncFnOnce(DistantApiservers) -> Result<()>,
) -> Result<()> {
    if Need::Tun.is_missing() {
        return Ok(());
    }
    in_namespace(async {
        let network = Network::new(hosts)?;
        let mut setup = DistantApiservers {
            env: TestEnv::new().await?,
            network,
            apiservers: BTreeMap::new(),
        };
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
        let options = Options::new(&name, listen, &self.env.ca)?;
        let process = self
            .network
            .host(host)?
            .run(|| self.env.spawn_apiserver(&options))??
            .listening()
            .await?;
        self.apiservers.insert(host, process);
        Ok(())
    }

    /// An agent that is configured with all apiservers.
    pub(crate) fn agent(&self) -> Result<AgentBuilder> {
        let mut agent = self.env.agent();
        for host in self.apiservers.keys() {
            agent = agent.flag("--static-endpoint", self.endpoint(*host)?.to_string());
        }
        Ok(agent)
    }

    /// Starts an agent, and waits until it considers all apiservers ready.
    pub(crate) async fn start_ready_agent(&self) -> Result<Agent> {
        let agent = self.agent()?.logging_flaps().start().await?;
        for host in self.apiservers.keys() {
            agent
                .wait_for_state(self.endpoint(*host)?, "ready", START_TIMEOUT)
                .await?;
        }
        Ok(agent)
    }

    /// Connection attempts to all apiservers so far, those of probes included.
    pub(crate) fn connection_attempts(&self) -> u64 {
        self.apiservers
            .keys()
            .map(|host| self.network.counters(TEST_HOST, *host).connection_attempts)
            .sum()
    }
}

/// The results of a series of requests, each over a new connection.
pub(crate) struct RequestStats(Vec<Request>);

impl RequestStats {
    /// Starts a request at each `interval` for this duration, and waits for all responses.
    pub(crate) async fn measure(
        client: &Client,
        interval: Duration,
        duration: Duration,
    ) -> RequestStats {
        let (options, log) = (
            LoadOptions {
                interval,
                timeout: REQUEST_TIMEOUT,
                retries: false,
            },
            RequestLog::default(),
        );
        let generator = LoadGenerator::start(client.clone(), options, log.clone());
        sleep(duration).await;
        LoadGenerator::finish(vec![generator]).await;
        RequestStats(log.all())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// A quantile of the durations of successful requests.
    pub(crate) fn quantile(&self, share: f64) -> Duration {
        duration_quantile(&self.0, share)
    }

    /// Share of the successful requests that the apiserver on a host answered.
    pub(crate) fn share(&self, host: u8) -> f64 {
        let (name, servers) = (
            format!("api-{host}"),
            self.0.iter().filter_map(Request::server),
        );
        servers.clone().filter(|server| *server == name).count() as f64
            / servers.count().max(1) as f64
    }

    pub(crate) fn check_none_failed(&self, agent: &Agent) -> Result<()> {
        let failed: Vec<_> = self.0.iter().filter_map(Request::error).collect();
        ensure!(
            failed.is_empty(),
            "{} of {} failed: {failed:?}\n{}",
            failed.len(),
            self.count(),
            agent.process.output()
        );
        Ok(())
    }

    pub(crate) fn summary(&self) -> String {
        let mut servers = BTreeMap::<_, usize>::new();
        self.0.iter().for_each(|request| {
            *servers
                .entry(request.server().unwrap_or("failed"))
                .or_default() += 1;
        });
        format!(
            "median {:.0?}, p99 {:.0?}, {servers:?}",
            self.quantile(0.5),
            self.quantile(0.99)
        )
    }
}

/// How often an agent has changed its ranking.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RankingChanges {
    /// Changes of a health state.
    pub(crate) state: usize,
    /// Changes of the preferred endpoints.
    pub(crate) preferred: usize,
}

impl RankingChanges {
    pub(crate) fn count(agent: &Agent) -> RankingChanges {
        RankingChanges {
            state: agent.log_lines(&["health transition"]).len(),
            preferred: agent.log_lines(&["preferred upstreams changed"]).len(),
        }
    }

    pub(crate) fn since(self, before: RankingChanges) -> RankingChanges {
        RankingChanges {
            state: self.state - before.state,
            preferred: self.preferred - before.preferred,
        }
    }
}
