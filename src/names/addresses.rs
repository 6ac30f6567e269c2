//! The state of one name: its addresses in each family, and when to look it up again.
//!
//! A DNS answer may be incomplete. Round-robin records, load balancers and large sets are answered
//! with rotating subsets. If addresses came and went with each answer, their endpoints would lose
//! their connections and their history. So an address stays until [`MAX_MISSES`] answers in a row
//! lack the address and [`MISSING_ADDRESS_TIMEOUT`] has passed. An answer from a file such as
//! `/etc/hosts` is complete and replaces all addresses at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::support::text::list;
use crate::world::{Family, Lookup, ResolveError};

/// First backoff after a failed look-up. The backoff doubles with each further failure in a row.
pub(crate) const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum backoff. If the other family has answered, the TTL of that answer is the maximum.
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum backoff while the name has no address at all: the node may have no other way to an
/// apiserver.
const MAX_RETRY_DELAY_WITHOUT_ADDRESS: Duration = Duration::from_secs(2);
/// Lower bound for the TTL of an answer.
const MIN_TTL: Duration = Duration::from_secs(1);
/// Minimum time for which an address stays after the last answer that contained it.
const MISSING_ADDRESS_TIMEOUT: Duration = Duration::from_secs(300);
/// How many answers in a row may lack an address before the address is dropped.
const MAX_MISSES: u32 = 3;
/// Maximum number of addresses used from one answer. The lowest addresses are chosen, so that the
/// choice is stable.
const MAX_ADDRESSES_PER_ANSWER: usize = 16;
/// Maximum number of addresses kept for each family. The most recently seen addresses stay.
const MAX_ADDRESSES_PER_FAMILY: usize = 32;

pub(super) struct NameState {
    families: [Addresses; 2],
    /// The number of the look-up under way.
    pub(super) lookup: Option<u64>,
    /// When to look the name up again; [`None`] while a look-up is under way.
    pub(super) due: Option<Instant>,
}

/// The addresses of one family.
#[derive(Default)]
struct Addresses {
    known: BTreeMap<IpAddr, LastSeen>,
    /// The TTL, or the error, that the look-up under way has brought for this family.
    answer: Option<Result<Duration, ResolveError>>,
    /// Why the last look-up failed, and how many have failed in a row.
    failure: Option<(ResolveError, u32)>,
}

/// When an answer last contained an address.
struct LastSeen {
    at: Instant,
    /// The number of later answers that lacked the address.
    misses: u32,
}

impl NameState {
    pub(super) fn new(due: Instant) -> NameState {
        NameState {
            families: Default::default(),
            lookup: None,
            due: Some(due),
        }
    }

    pub(super) fn start_lookup(&mut self, lookup: u64) {
        self.lookup = Some(lookup);
        self.due = None;
        self.families
            .iter_mut()
            .for_each(|family| family.answer = None);
    }

    /// Takes the answer for one family.
    pub(super) fn handle_answer(
        &mut self,
        name: &str,
        family: Family,
        answer: Result<Lookup, ResolveError>,
    ) {
        let before = self.addrs();
        let other_has_addresses = Family::ALL
            .iter()
            .any(|other| *other != family && !self.families[*other as usize].known.is_empty());
        let addresses = &mut self.families[family as usize];
        addresses.answer = Some(match answer {
            // A name without any address is a mistake in the zone. The known addresses stay.
            Ok(lookup) if lookup.addrs.is_empty() && !other_has_addresses => Ok(lookup.ttl),
            Ok(lookup) => {
                addresses.merge(&lookup);
                Ok(lookup.ttl)
            }
            Err(reason) => Err(reason),
        });
        let addrs = self.addrs();
        if addrs != before {
            tracing::info!(
                name,
                addrs = list(addrs),
                before = list(before),
                "the addresses of a name have changed"
            );
        }
    }

    /// Ends the look-up and schedules the next one. Families without an answer have failed with
    /// `reason`.
    pub(super) fn end_lookup(&mut self, name: &str, reason: &ResolveError) {
        self.lookup = None;
        // Two empty answers count as a failure, so that the operator is told and the name is
        // retried soon.
        if self.addrs().is_empty()
            && self
                .families
                .iter()
                .all(|family| matches!(family.answer, Some(Ok(_))))
        {
            self.families
                .iter_mut()
                .for_each(|family| family.answer = Some(Err(ResolveError::NoAddress)));
        }
        let (mut failed, mut recovered) = (Vec::new(), Vec::new());
        let (mut ttl, mut retry) = (None, None);
        for (family, addresses) in Family::ALL.iter().zip(&mut self.families) {
            match addresses
                .answer
                .take()
                .unwrap_or_else(|| Err(reason.clone()))
            {
                Ok(answered) => {
                    // `None` is less than any `Some`, so the first value needs the `or`.
                    ttl = ttl.min(Some(answered)).or(Some(answered));
                    recovered.extend(addresses.failure.take().map(|_| family.as_str()));
                }
                Err(reason) => {
                    let before = addresses.failure.as_ref().map_or(0, |(_, times)| *times);
                    if before == 0 {
                        failed.push((family.as_str(), reason.to_string()));
                    }
                    let delay = MIN_RETRY_DELAY.saturating_mul(1 << before.min(16));
                    retry = retry.min(Some(delay)).or(Some(delay));
                    addresses.failure = Some((reason, before.saturating_add(1)));
                }
            }
        }
        for (family, reason) in failed {
            tracing::warn!(
                name,
                family,
                reason,
                kept = list(self.addrs()),
                "cannot resolve a name; its known addresses stay in use"
            );
        }
        for family in recovered {
            tracing::info!(
                name,
                family,
                addrs = list(self.addrs()),
                "the name resolves again"
            );
        }
        let max = match ttl {
            Some(ttl) => ttl.max(MIN_TTL),
            None if self.addrs().is_empty() => MAX_RETRY_DELAY_WITHOUT_ADDRESS,
            None => MAX_RETRY_DELAY,
        };
        self.due = Some(Instant::now() + retry.unwrap_or(max).min(max));
    }

    /// All addresses: IPv4 first, each family sorted.
    pub(super) fn addrs(&self) -> Vec<IpAddr> {
        self.families
            .iter()
            .flat_map(|family| family.known.keys().copied())
            .collect()
    }

    /// Why the name cannot be resolved, for each family whose last look-up failed.
    pub(super) fn problem(&self) -> Option<String> {
        let failing = Family::ALL
            .iter()
            .zip(&self.families)
            .filter_map(|(family, addresses)| {
                let (reason, times) = addresses.failure.as_ref()?;
                let kept = addresses.known.len();
                Some(format!(
                    "{}: {reason} ({times} times in a row, {kept} addresses kept)",
                    family.as_str()
                ))
            });
        let failing: Vec<String> = failing.collect();
        (!failing.is_empty()).then(|| failing.join("; "))
    }
}

impl Addresses {
    /// Adds the addresses of an answer, and removes those that have been missing for too long.
    fn merge(&mut self, lookup: &Lookup) {
        let now = Instant::now();
        let mut addrs: Vec<IpAddr> = lookup.addrs.iter().map(IpAddr::to_canonical).collect();
        addrs.sort();
        addrs.dedup();
        addrs.truncate(MAX_ADDRESSES_PER_ANSWER);
        self.known.values_mut().for_each(|seen| seen.misses += 1);
        self.known.extend(
            addrs
                .into_iter()
                .map(|addr| (addr, LastSeen { at: now, misses: 0 })),
        );
        self.known.retain(|_, seen| {
            let recent =
                seen.misses < MAX_MISSES || now.duration_since(seen.at) < MISSING_ADDRESS_TIMEOUT;
            seen.misses == 0 || (recent && !lookup.complete)
        });
        while self.known.len() > MAX_ADDRESSES_PER_FAMILY {
            let oldest = self
                .known
                .iter()
                .min_by_key(|(addr, seen)| (seen.at, Reverse(**addr)))
                .map(|(addr, _)| *addr);
            self.known.retain(|addr, _| Some(*addr) != oldest);
        }
    }
}
