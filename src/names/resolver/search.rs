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

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::Name;
use tokio::time::{Instant, sleep_until};

use super::conf::Conf;
use super::servers::{Answer, query_servers};
use crate::world::{Family, Lookup, LookupCallback, ResolveError};

/// Some load balancers answer with a TTL of 0. This limits the number of look-ups.
pub(super) const MIN_TTL: Duration = Duration::from_secs(5);
/// Limits how long a changed address can go unnoticed.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(300);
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
    conf: &Conf,
    names: &[Name],
    found: LookupCallback<'_>,
) -> Result<(), ResolveError> {
    let mut in_flight = FuturesUnordered::new();
    let mut candidates: Vec<Candidate> = Vec::new();
    let mut next_at = Instant::now();
    let chosen = loop {
        let now = Instant::now();
        let first = candidates
            .iter()
            .position(|one| one.has_address() || one.skip_at > now);
        let skip_at = match first {
            Some(first) if candidates[first].has_address() => break first,
            Some(first) => Some(candidates[first].skip_at),
            None => None,
        };
        let next = candidates.len();
        let needs_next = next < names.len() && !candidates.iter().any(Candidate::has_address);
        if let Some(last) = candidates.last() {
            next_at = next_at.min(last.skip_at);
        }
        tokio::select! {
            biased;
            Some((index, family, answer)) = in_flight.next() => {
                Candidate::record(&mut candidates[index], family, answer);
            }
            () = sleep_until(next_at), if needs_next => {
                for family in Family::ALL {
                    let answer = query_servers(conf, &names[next], family);
                    in_flight.push(async move { (next, family, answer.await) });
                }
                candidates.push(Candidate {
                    answers: Vec::new(),
                    skip_at: Instant::now() + CANDIDATE_TIMEOUT,
                });
                next_at = Instant::now() + NEXT_CANDIDATE_DELAY;
            }
            () = sleep_until(skip_at.unwrap_or(now)), if skip_at.is_some() => {}
            else => return Err(failure(candidates)),
        }
    };

    // The choice is final, so that both families come from the same candidate.
    let answers = candidates.swap_remove(chosen).answers;
    let mut is_complete = answers.len() == Family::ALL.len();
    for (family, answer) in answers {
        found(family, lookup(answer));
    }
    while !is_complete && let Some((index, family, answer)) = in_flight.next().await {
        if index == chosen {
            found(family, lookup(answer));
            is_complete = true;
        }
    }
    Ok(())
}

struct Candidate {
    answers: Vec<(Family, Answer)>,
    /// When later candidates stop waiting for an address of this candidate.
    skip_at: Instant,
}

impl Candidate {
    fn has_address(&self) -> bool {
        self.answers
            .iter()
            .any(|(_, answer)| matches!(answer, Answer::Addresses(..)))
    }

    fn record(&mut self, family: Family, answer: Answer) {
        let wait_for_other = match (&answer, family) {
            _ if !self.answers.is_empty() => Duration::ZERO,
            (Answer::NoName, Family::V4) => OTHER_FAMILY_TIMEOUT,
            (Answer::NoName, Family::V6) => IPV4_TIMEOUT,
            _ => CANDIDATE_TIMEOUT,
        };
        self.skip_at = self.skip_at.min(Instant::now() + wait_for_other);
        self.answers.push((family, answer));
    }
}

fn lookup(answer: Answer) -> Result<Lookup, ResolveError> {
    let (addrs, ttl) = match answer {
        Answer::Addresses(addrs, ttl) => (addrs, ttl.clamp(MIN_TTL, MAX_TTL)),
        Answer::NoData | Answer::NoName => (Vec::new(), MAX_TTL),
        Answer::Failed(errors) => return Err(server_errors(errors)),
    };
    Ok(Lookup {
        addrs,
        ttl,
        complete: false,
    })
}

/// Why no candidate has an address.
fn failure(candidates: Vec<Candidate>) -> ResolveError {
    let (mut errors, mut denial) = (Vec::new(), ResolveError::NoSuchName);
    for (_, answer) in candidates.into_iter().flat_map(|one| one.answers) {
        match answer {
            Answer::Failed(more) => errors.extend(more),
            Answer::NoData => denial = ResolveError::NoAddress,
            Answer::NoName | Answer::Addresses(..) => {}
        }
    }
    if errors.is_empty() {
        return denial;
    }
    server_errors(errors)
}

fn server_errors(mut errors: Vec<String>) -> ResolveError {
    // A server usually fails in the same way for each family and search domain.
    errors.sort();
    errors.dedup();
    ResolveError::Other(Arc::new(NetError::from(errors.join("; "))))
}
