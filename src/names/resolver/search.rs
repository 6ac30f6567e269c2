//! The search for one name in all search domains and in both address families.
//!
//! Like glibc, the search ends with the first candidate that has an address in either family. Only
//! the answers of that candidate are reported, for both families. Candidates are tried in order,
//! but a new candidate starts every [`NEXT_CANDIDATE_DELAY`], so that the delays of unanswered
//! candidates do not add up. The search skips a candidate
//!
//! - that has no address;
//! - that does not exist in one family, unless the other family answers within
//!   [`OTHER_FAMILY_TIMEOUT`] or [`IPV4_TIMEOUT`];
//! - that has not been answered within [`CANDIDATE_TIMEOUT`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::Name;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::conf::Conf;
use super::error::ServerErrors;
use super::exchange::DnsAnswer;
use super::servers::query_servers;
use super::{MAX_TTL, MIN_TTL};
use crate::world::{Family, Lookup, LookupCallback, ResolveError};

/// The next candidate starts after this time, even if the previous candidate has not been answered.
const NEXT_CANDIDATE_DELAY: Duration = Duration::from_secs(1);
/// A name that does not exist in one family does not exist at all (RFC 8020). The answer for IPv6
/// is awaited for this time nevertheless.
const OTHER_FAMILY_TIMEOUT: Duration = Duration::from_millis(500);
/// The answer for IPv4 is awaited for this time, because some name servers wrongly deny a name for
/// IPv6 (RFC 4074, section 4.2).
const IPV4_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time without an answer the search skips a candidate.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Searches for the first of these names that has an address, and reports its addresses.
///
/// # Errors
/// None of the names has an address. Nothing was reported.
pub(super) async fn search(
    conf: Arc<Conf>,
    names: Vec<Name>,
    found: LookupCallback<'_>,
) -> Result<(), ResolveError> {
    let (candidates, in_flight, reported) = (Vec::new(), JoinSet::new(), BTreeSet::new());
    Search {
        started: Instant::now(),
        conf,
        names,
        candidates,
        in_flight,
        chosen: None,
        reported,
    }
    .run(found)
    .await
}

struct Search {
    started: Instant,
    conf: Arc<Conf>,
    names: Vec<Name>,
    /// The names that were started, in order.
    candidates: Vec<SearchName>,
    in_flight: JoinSet<(usize, Family, Result<DnsAnswer, ServerErrors>)>,
    /// The candidate whose answers are reported.
    chosen: Option<usize>,
    reported: BTreeSet<Family>,
}

struct SearchName {
    started: Instant,
    answers: [Option<Result<DnsAnswer, ServerErrors>>; 2],
    /// When the search stops waiting for an address. An NXDOMAIN in one family brings this time
    /// forward.
    give_up_at: Instant,
}

impl SearchName {
    fn is_settled(&self) -> bool {
        self.answers.iter().all(Option::is_some)
    }

    fn has_address(&self) -> bool {
        self.answers
            .iter()
            .flatten()
            .any(|answer| matches!(answer, Ok(DnsAnswer::Addresses(..))))
    }

    /// When the search may skip the candidate; [`None`] if the candidate has an address.
    fn skip_at(&self) -> Option<Instant> {
        (!self.has_address()).then(|| {
            if self.is_settled() {
                self.started
            } else {
                self.give_up_at
            }
        })
    }
}

impl Search {
    async fn run(&mut self, found: LookupCallback<'_>) -> Result<(), ResolveError> {
        loop {
            let now = Instant::now();
            while self.next_due().is_some_and(|due| due <= now) {
                self.start_next();
            }
            // The choice is final, so that both families come from the same candidate.
            self.chosen = self.chosen.or_else(|| self.choose(now));
            if let Some(chosen) = self.chosen.map(|chosen| &self.candidates[chosen]) {
                report_new(chosen, &mut self.reported, found);
                if chosen.is_settled() {
                    return Ok(());
                }
            }
            if self.next_due().is_none()
                && self
                    .candidates
                    .iter()
                    .all(|candidate| candidate.is_settled() && !candidate.has_address())
            {
                return Err(self.failure());
            }
            let skips = self
                .candidates
                .iter()
                .filter_map(SearchName::skip_at)
                .filter(|at| *at > now);
            let wake = skips.chain(self.next_due()).min();
            tokio::select! {
                Some(done) = self.in_flight.join_next() => match done {
                    Ok((candidate, family, answer)) => self.record_answer(candidate, family, answer),
                    // The candidate remains without an answer.
                    Err(error) => tracing::debug!(%error, "the task that resolves a name panicked"),
                },
                () = sleep_until(wake.unwrap_or(now)), if wake.is_some() => {}
            }
        }
    }

    /// The first candidate that cannot be skipped, if it has an address.
    fn choose(&self, now: Instant) -> Option<usize> {
        let can_skip = |candidate: &SearchName| candidate.skip_at().is_some_and(|at| at <= now);
        let first = self
            .candidates
            .iter()
            .position(|candidate| !can_skip(candidate))?;
        self.candidates[first].has_address().then_some(first)
    }

    /// When the next candidate starts; [`None`] if no further candidate is needed.
    fn next_due(&self) -> Option<Instant> {
        if self.candidates.len() >= self.names.len() {
            return None;
        }
        let Some(last) = self.candidates.last() else {
            return Some(self.started);
        };
        Some(last.skip_at()?.min(last.started + NEXT_CANDIDATE_DELAY))
    }

    fn start_next(&mut self) {
        let index = self.candidates.len();
        let started = Instant::now();
        let mut candidate = SearchName {
            started,
            answers: [None, None],
            give_up_at: started + CANDIDATE_TIMEOUT,
        };
        for family in Family::ALL {
            if family == Family::V6 && self.conf.no_aaaa {
                candidate.answers[family as usize] = Some(Ok(DnsAnswer::NoData));
                continue;
            }
            let (conf, name) = (self.conf.clone(), self.names[index].clone());
            self.in_flight
                .spawn(async move { (index, family, query_servers(conf, name, family).await) });
        }
        self.candidates.push(candidate);
    }

    fn record_answer(
        &mut self,
        index: usize,
        family: Family,
        answer: Result<DnsAnswer, ServerErrors>,
    ) {
        let candidate = &mut self.candidates[index];
        if matches!(answer, Ok(DnsAnswer::NoName)) {
            let timeout = if family == Family::V4 {
                OTHER_FAMILY_TIMEOUT
            } else {
                IPV4_TIMEOUT
            };
            let final_at = Instant::now() + timeout;
            candidate.give_up_at = candidate.give_up_at.min(final_at);
        }
        candidate.answers[family as usize] = Some(answer);
    }

    fn failure(&self) -> ResolveError {
        let mut answers = self
            .candidates
            .iter()
            .flat_map(|candidate| candidate.answers.iter().flatten());
        let errors: Vec<_> = answers
            .clone()
            .filter_map(|answer| answer.clone().err())
            .flat_map(|errors| errors.0)
            .collect();
        if !errors.is_empty() {
            return ServerErrors(errors).into();
        }
        let exists = answers.any(|answer| matches!(answer, Ok(DnsAnswer::NoData)));
        if exists {
            ResolveError::NoAddress
        } else {
            ResolveError::NoSuchName
        }
    }
}

/// Reports the answers of the chosen candidate that were not reported yet.
fn report_new(chosen: &SearchName, reported: &mut BTreeSet<Family>, found: LookupCallback<'_>) {
    for family in Family::ALL {
        let Some(answer) = &chosen.answers[family as usize] else {
            continue;
        };
        if !reported.insert(family) {
            continue;
        }
        let lookup = match answer {
            Ok(DnsAnswer::Addresses(addrs, ttl)) => Ok(Lookup {
                addrs: addrs.clone(),
                ttl: (*ttl).clamp(MIN_TTL, MAX_TTL),
                complete: false,
            }),
            Ok(DnsAnswer::NoData | DnsAnswer::NoName) => Ok(Lookup {
                addrs: Vec::new(),
                ttl: MAX_TTL,
                complete: false,
            }),
            Err(errors) => Err(errors.clone().into()),
        };
        found(family, lookup);
    }
}
