//! The known addresses of one name, and when to look the name up again.
//!
//! A DNS answer can be partial: servers rotate through subsets, and an A or AAAA query can fail
//! alone. An address that is missing from an answer is therefore kept, so that the agent does not
//! forget its health. It expires after three TTLs or [`MAX_TTL`], whichever is longer. A failed
//! look-up never removes an address.

use std::cmp::Reverse;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::MAX_TTL;
use crate::support::text::list;
use crate::world::Lookup;

/// The first backoff after a failed look-up. It doubles with each further failure.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_ADDRESSES: usize = 48;

#[derive(Default)]
pub(super) struct Addresses {
    /// Each address with its expiry.
    known: Vec<(IpAddr, Instant)>,
    /// The last look-up's error, if it failed, and the number of consecutive failures before it.
    failure: Option<(String, u32)>,
}

impl Addresses {
    /// All known addresses, sorted with IPv4 first.
    pub(super) fn all(&self) -> Vec<IpAddr> {
        let mut all: Vec<_> = self.known.iter().map(|(ip, _)| *ip).collect();
        all.sort();
        all
    }

    pub(super) fn error(&self) -> Option<&str> {
        self.failure.as_ref().map(|(error, _)| error.as_str())
    }

    /// Records the result of a DNS look-up. Returns the delay until the next look-up.
    pub(super) fn update(&mut self, name: &str, answer: io::Result<Lookup>) -> Duration {
        let lookup = match answer {
            Ok(lookup) => lookup,
            Err(error) => return self.back_off(name, error.to_string()),
        };
        let (now, before) = (Instant::now(), self.all());
        self.known
            .retain(|(ip, expiry)| !lookup.complete && now < *expiry && !lookup.addrs.contains(ip));
        let expiry = now + MAX_TTL.max(3 * lookup.ttl);
        self.known
            .extend(lookup.addrs.iter().map(|ip| (*ip, expiry)));
        self.known.sort_by_key(|(_, expiry)| Reverse(*expiry));
        self.known.truncate(MAX_ADDRESSES);

        if self.failure.is_some() || self.all() != before {
            tracing::info!(name, addrs = list(self.all()), "resolved a name");
        }
        self.failure = None;
        lookup.ttl
    }

    fn back_off(&mut self, name: &str, reason: String) -> Duration {
        let repeats = self.failure.as_ref().map_or(0, |(_, repeats)| repeats + 1);
        if repeats == 0 {
            tracing::warn!(
                name,
                reason,
                kept = list(self.all()),
                "cannot resolve a name; its known addresses stay in use"
            );
        }
        self.failure = Some((reason, repeats));
        // Back off less while no address is known: the name may be the only way to an apiserver.
        let max_doublings = if self.known.is_empty() { 1 } else { 5 };
        MAX_RETRY_DELAY.min(MIN_RETRY_DELAY * (1 << repeats.min(max_doublings)))
    }
}
