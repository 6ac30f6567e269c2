//! Decides whether a name needs its fallback entry in `/etc/hosts` during a DNS outage. No I/O.
//!
//! A local DNS forwarder, such as dnsmasq, may answer from `/etc/hosts` (an *echo*). Lookups then
//! succeed whether or not DNS has recovered. To find out, prismesh removes the entry (a *trial*).
//!
//! If DNS is still down, a trial leaves clients unable to resolve the name for a few seconds. So
//! trials are rare, and none runs while the upstream DNS servers are known to fail.

use std::time::Duration;

use tokio::time::Instant;

use crate::names::MAX_TTL;

/// The longest time between two lookups of the name. It bounds how late the service notices that a
/// DNS outage has begun or ended.
pub(super) const MAX_LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// DNS must fail for this long before the hosts entry is written. A brief failure must not add the
/// entry, because a pod that starts meanwhile keeps its copy of `/etc/hosts` for life.
const MIN_OUTAGE: Duration = Duration::from_secs(10);
/// The hosts entry is removed now and then to test whether DNS has recovered. This caps the backoff
/// between those tests, which grows from 5 to 80 minutes.
const MAX_DOUBLINGS: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// The lookup gave NXDOMAIN, an empty answer, an error or a timeout.
    NoAddress,
    /// A local DNS server, such as dnsmasq, has only repeated the entry that prismesh wrote to
    /// `/etc/hosts`. Whether upstream DNS resolves the name is unknown.
    Echo,
    /// The answer came from our entry in `/etc/hosts`, and upstream DNS does not resolve the name.
    EchoOfDeadName,
    /// The answer came from our entry in `/etc/hosts`, and upstream DNS resolves the name.
    EchoOfLiveName,
}

pub(super) struct Outage {
    /// When the DNS outage began, or when prismesh last removed its entry from `/etc/hosts` to test
    /// whether DNS works again.
    since: Instant,
    trials: u32,
}

impl Outage {
    pub(super) fn new(since: Instant) -> Outage {
        Outage { since, trials: 0 }
    }

    /// Decides, after a DNS lookup, whether `/etc/hosts` should have the fallback entry. Pass the
    /// time at which the lookup started as `now`, so that the wait for a lookup's timeout does not
    /// make the outage seem longer.
    pub(super) fn decide(&mut self, now: Instant, symptom: Symptom, has_entry: bool) -> bool {
        let age = now - self.since;
        let is_trial_due = match symptom {
            // If the entry was removed to test DNS (`trials > 0`), restore it without waiting for
            // `MIN_OUTAGE`.
            Symptom::NoAddress => return has_entry || self.trials > 0 || age >= MIN_OUTAGE,
            Symptom::EchoOfDeadName => return true,
            // prismesh has removed its entry from `/etc/hosts`, but the local DNS forwarder still
            // returns that entry's addresses. Clients can resolve the name, so do not put the entry
            // back.
            _ if !has_entry => return false,
            // Upstream DNS works, so remove the entry. If it was removed before and had to be
            // restored (`trials > 0`), wait `MAX_TTL` first: the local DNS forwarder may still have
            // "no such name" in its cache.
            Symptom::EchoOfLiveName => self.trials == 0 || age >= MAX_TTL,
            Symptom::Echo => age >= MAX_TTL * (1 << self.trials.min(MAX_DOUBLINGS)),
        };
        if is_trial_due {
            self.since = now;
            self.trials += 1;
        }
        !is_trial_due
    }

    /// When to query DNS again. The delay grows as the outage goes on, so that the cluster's nodes
    /// do not overload the DNS servers.
    pub(super) fn next_lookup(&self, now: Instant) -> Instant {
        now + ((now - self.since) / 2).min(MAX_LOOKUP_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::Symptom::*;
    use super::*;

    #[test]
    fn the_entry_follows_the_symptom() {
        // Columns: the symptom, the outage's age in seconds, how often the hosts entry was removed
        // to test DNS, whether the entry exists now, and whether it should exist afterwards.
        for row @ (symptom, seconds, trials, has_entry, expected) in [
            (NoAddress, 0, 0, false, false),
            (NoAddress, 9, 0, false, false),
            (NoAddress, 10, 0, false, true),
            (NoAddress, 2, 1, false, true),
            (NoAddress, 0, 0, true, true),
            (NoAddress, 99_999, 0, true, true),
            (EchoOfDeadName, 99_999, 0, true, true),
            (EchoOfDeadName, 0, 0, false, true),
            (EchoOfLiveName, 0, 0, true, false),
            (EchoOfLiveName, 2, 1, false, false),
            (EchoOfLiveName, 299, 1, true, true),
            (EchoOfLiveName, 300, 9, true, false),
            (Echo, 299, 0, true, true),
            (Echo, 300, 0, true, false),
            (Echo, 2, 1, false, false),
            (Echo, 599, 1, true, true),
            (Echo, 4_800, 99, true, false),
        ] {
            let since = Instant::now();
            let now = since + Duration::from_secs(seconds);
            let decision = Outage { since, trials }.decide(now, symptom, has_entry);
            assert_eq!(decision, expected, "{row:?}");
        }
    }

    #[test]
    fn a_day_behind_an_unknown_forwarder_has_few_trials_and_lookups() {
        let begin = Instant::now();
        let mut outage = Outage::new(begin);
        let (mut now, mut has_entry, mut lookups) = (begin, false, 0);
        while now - begin < Duration::from_secs(24 * 3_600) {
            let symptom = if has_entry { Echo } else { NoAddress };
            has_entry = outage.decide(now, symptom, has_entry);
            assert!(has_entry || outage.trials == 0 || outage.next_lookup(now) == now);
            now = outage.next_lookup(now).max(now + Duration::from_secs(1));
            lookups += 1;
        }
        assert!((18..24).contains(&outage.trials), "{}", outage.trials);
        assert!(lookups < 3_200, "{lookups}");
    }
}
