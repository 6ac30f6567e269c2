//! One question to all name servers, in the order of the configuration.
//!
//! Name servers may know different things. With split-horizon DNS, the first server may be the
//! company's and know the name, while the second server denies the name or returns a public
//! address. The first answer to arrive is therefore not always the right answer:
//!
//! - The next server is asked when the previous server fails, or has not answered for
//!   [`NEXT_SERVER_DELAY`].
//! - A server's answer counts when all previous servers have failed, or have not answered for
//!   [`PREFERENCE_TIMEOUT`] ([`PREFERENCE_TIMEOUT_WITH_ADDRESS`] if the answer has an address).
//! - For a minute after that, answers of the silent servers are not awaited.

use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::Name;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::conf::Conf;
use super::error::{QueryError, ServerErrors};
use super::exchange::{DnsAnswer, query_server};
use crate::world::Family;

/// After this time without an answer the next server is asked as well. Cached answers arrive
/// earlier. glibc waits for 5 s.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(300);
/// How long the answer of a preferred server is awaited.
const PREFERENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The shorter wait that applies once another server has returned an address: the preferred server
/// is then probably down.
const PREFERENCE_TIMEOUT_WITH_ADDRESS: Duration = Duration::from_millis(600);
/// Time limit for the whole question.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The question to one server.
#[derive(Debug)]
enum QueryState {
    /// Since when the answer is awaited.
    Pending(Instant),
    Done(Result<DnsAnswer, Arc<QueryError>>),
}

/// Asks the name servers for the addresses of a name in one family.
pub(super) async fn query_servers(
    conf: Arc<Conf>,
    name: Name,
    family: Family,
) -> Result<DnsAnswer, ServerErrors> {
    let mut race = ServerRace {
        conf,
        name,
        family,
        queries: Vec::new(),
        in_flight: JoinSet::new(),
    };
    match timeout(QUERY_TIMEOUT, race.run()).await {
        Ok(answer) => answer,
        Err(_) => Err(race.failures()),
    }
}

struct ServerRace {
    conf: Arc<Conf>,
    name: Name,
    family: Family,
    queries: Vec<QueryState>,
    in_flight: JoinSet<(usize, Result<DnsAnswer, QueryError>)>,
}

impl ServerRace {
    async fn run(&mut self) -> Result<DnsAnswer, ServerErrors> {
        self.ask_next();
        loop {
            self.mark_unresponsive();
            if let Some(answer) = self.answer() {
                return answer;
            }
            let wake = self.wake();
            tokio::select! {
                Some(done) = self.in_flight.join_next() => match done {
                    Ok((server, answer)) => {
                        let failed = answer.is_err();
                        // An error is a response too: waiting for a server that fails fast costs
                        // nothing.
                        self.conf.servers[server].record_response(self.family, true);
                        self.queries[server] = QueryState::Done(answer.map_err(Arc::new));
                        if failed {
                            self.ask_next();
                        }
                    }
                    // The question remains without an answer.
                    Err(error) => tracing::debug!(%error, "the task that asks a name server panicked"),
                },
                () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => {
                    if self.next_due().is_some_and(|due| due <= Instant::now()) {
                        self.ask_next();
                    }
                }
            }
        }
    }

    /// Asks the next server, if there is one. If that server was silent lately, the server after it
    /// is asked at once too.
    fn ask_next(&mut self) {
        let index = self.queries.len();
        if index >= self.conf.servers.len() {
            return;
        }
        let (conf, name, family) = (self.conf.clone(), self.name.clone(), self.family);
        self.in_flight.spawn(async move {
            (
                index,
                query_server(&conf.servers[index], &conf, &name, family).await,
            )
        });
        self.queries.push(QueryState::Pending(Instant::now()));
        if self.conf.servers[index].is_unresponsive(self.family) {
            self.ask_next();
        }
    }

    /// Whether the answer of this server is no longer awaited.
    fn is_late(&self, server: usize, since: Instant) -> bool {
        let has_address =
            |query: &QueryState| matches!(query, QueryState::Done(Ok(DnsAnswer::Addresses(..))));
        let any_address = self.queries.iter().any(has_address);
        let wait = if any_address {
            PREFERENCE_TIMEOUT_WITH_ADDRESS
        } else {
            PREFERENCE_TIMEOUT
        };
        self.conf.servers[server].is_unresponsive(self.family) || since.elapsed() >= wait
    }

    fn mark_unresponsive(&self) {
        for (query, server) in self.queries.iter().zip(&self.conf.servers) {
            let is_silent = matches!(query, QueryState::Pending(since) if since.elapsed() >= PREFERENCE_TIMEOUT);
            if is_silent && !server.is_unresponsive(self.family) {
                server.record_response(self.family, false);
            }
        }
    }

    /// When the next server is asked if the current ones do not answer.
    fn next_due(&self) -> Option<Instant> {
        match self.queries.last() {
            Some(QueryState::Pending(since)) if self.queries.len() < self.conf.servers.len() => {
                Some(*since + NEXT_SERVER_DELAY)
            }
            _ => None,
        }
    }

    fn wake(&self) -> Option<Instant> {
        let timeouts = self.queries.iter().flat_map(|query| match query {
            QueryState::Pending(since) => vec![
                *since + PREFERENCE_TIMEOUT_WITH_ADDRESS,
                *since + PREFERENCE_TIMEOUT,
            ],
            QueryState::Done(_) => Vec::new(),
        });
        self.next_due()
            .into_iter()
            .chain(timeouts.filter(|at| *at > Instant::now()))
            .min()
    }

    /// The answer, as soon as it is certain which server's answer counts.
    fn answer(&self) -> Option<Result<DnsAnswer, ServerErrors>> {
        for (server, query) in self.queries.iter().enumerate() {
            match query {
                QueryState::Done(Ok(answer)) => return Some(Ok(answer.clone())),
                QueryState::Done(Err(_)) => {}
                QueryState::Pending(since) if self.is_late(server, *since) => {}
                QueryState::Pending(_) => return None,
            }
        }
        let all_asked = self.queries.len() == self.conf.servers.len();
        let all_failed = self
            .queries
            .iter()
            .all(|query| matches!(query, QueryState::Done(Err(_))));
        (all_asked && all_failed).then(|| Err(self.failures()))
    }

    fn failures(&self) -> ServerErrors {
        let errors = self.queries.iter().map(|query| match query {
            QueryState::Done(Err(error)) => error.clone(),
            _ => Arc::new(QueryError::NoAnswer),
        });
        ServerErrors(
            self.conf
                .servers
                .iter()
                .map(ToString::to_string)
                .zip(errors)
                .collect(),
        )
    }
}
