//! Detects that no other node answers this node, and finds the most likely cause.
//!
//! The result is for the log and `prismesh status`: after 10 s without an answer, when the cause
//! changes, and when the isolation is over. No other decision depends on it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::gossip::Seeds;
use crate::gossip::crypto::{KeyId, OpenError};
use crate::gossip::stats::DropReason;

/// A node without an answer for this time is isolated. Another cause is reported at most this
/// often.
pub(super) const ISOLATION_DELAY: Duration = Duration::from_secs(10);
/// Older observations do not count.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(30);
/// Minimum time between two warnings about datagrams that cannot be decrypted.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of addresses in a text.
const MAX_NAMED: usize = 3;

/// What a node knows about its own requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Connectivity {
    /// A core member answers. On a core member: it hears any other node.
    pub(super) answered: bool,
    /// A node that answers, but is not a core member and knows none that answers.
    pub(super) worker: Option<SocketAddr>,
    /// A core member whose answers are not full.
    pub(super) doubted: Option<SocketAddr>,
    /// [`None`] if this node has no address to which others could answer.
    pub(super) own_addr: Option<SocketAddr>,
    pub(super) seeds: Seeds,
    /// The addresses that are asked, without this node's own.
    pub(super) asked: Vec<SocketAddr>,
    /// This node is a core member. Without seeds and known nodes it is alone, not isolated.
    pub(super) core: bool,
}

#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Cause {
    #[error("this node finds no address of its own; set --gossip-advertise")]
    NoAddress,
    #[error(
        "this node gossips at a loopback address, which {0} cannot reach; correct --gossip-listen or --gossip-advertise"
    )]
    Loopback(SocketAddr),
    #[error("datagrams cannot be sent: {0}")]
    Unsendable(Arc<std::io::Error>),
    #[error(
        "datagrams from {0} use the unknown key {1}: one of the two keyrings is outdated, or belongs to another cluster"
    )]
    OtherKey(SocketAddr, KeyId),
    #[error(
        "datagrams from {0} cannot be decrypted although the key {1} is known: the setting `cluster` differs, or they were \
         modified in transit"
    )]
    OtherCluster(SocketAddr, KeyId),
    #[error(
        "datagrams from {0} have an unknown format: the sender is another program, or another version of prismesh"
    )]
    OtherFormat(SocketAddr),
    #[error(
        "Reports to {0} get no full answer: another machine forges or repeats gossip, or this node's keyring is outdated"
    )]
    NoFullAnswer(SocketAddr),
    #[error("{0} answers, but knows no core member that does")]
    NoCore(SocketAddr),
    #[error("datagrams from {0} arrive, but no answers: outgoing UDP is probably blocked")]
    OneWay(SocketAddr),
    #[error("no seed has an address; `prismesh status` says which names cannot be resolved")]
    Unresolved,
    #[error("the only seed is this node itself; give the address of another node")]
    OnlyItself,
    #[error("no seed is configured, and no other node is cached; give --seed")]
    NothingToAsk,
    #[error(
        "nothing arrives: no agent runs at the addresses tried, UDP is blocked, or the keyring or the setting `cluster` differs \
         (the other agents then log a warning)"
    )]
    Silence,
}

#[derive(Debug, thiserror::Error)]
#[error("no core member answers this node: {cause}{}", list(asked))]
pub(super) struct Isolated {
    cause: Cause,
    asked: Vec<SocketAddr>,
}

#[derive(Debug)]
pub(super) enum IsolationEvent {
    /// The isolation has begun, or has another cause.
    Isolated(Isolated),
    /// The isolation is over, after this time.
    Over(Duration),
}

#[derive(Debug)]
pub(super) struct Isolation {
    /// When answers ceased; [`None`] while there are any.
    since: Option<Instant>,
    /// What was logged last, while the isolation lasts.
    reported: Option<(Instant, Cause)>,
    /// The last datagram that was decrypted.
    opened: Option<(Instant, SocketAddr)>,
    /// What the last datagram that could not be decrypted tells about its sender.
    foreign: Option<(Instant, Cause)>,
    unsendable: Option<(Instant, Cause)>,
    warned: Option<Instant>,
}

impl Isolation {
    pub(super) fn new(now: Instant) -> Isolation {
        Isolation {
            since: Some(now),
            reported: None,
            opened: None,
            foreign: None,
            unsendable: None,
            warned: None,
        }
    }

    /// A datagram of another node has arrived and was decrypted.
    pub(super) fn opened(&mut self, now: Instant, from: SocketAddr) {
        self.opened = Some((now, from));
    }

    /// A datagram could not be decrypted. Returns its cause for a warning, at most once a minute.
    pub(super) fn rejected(
        &mut self,
        now: Instant,
        from: SocketAddr,
        error: OpenError,
    ) -> Option<Cause> {
        let cause = match (error.reason, error.key) {
            (DropReason::UnknownKey, Some(key)) => Cause::OtherKey(from, key),
            (DropReason::Unauthentic, Some(key)) => Cause::OtherCluster(from, key),
            (DropReason::Version, _) => Cause::OtherFormat(from),
            _ => return None,
        };
        self.foreign = Some((now, cause.clone()));
        if self
            .warned
            .is_some_and(|warned| now < warned + WARNING_INTERVAL)
        {
            return None;
        }
        self.warned = Some(now);
        Some(cause)
    }

    /// A datagram could not be sent.
    pub(super) fn unsendable(&mut self, now: Instant, error: std::io::Error) {
        self.unsendable = Some((now, Cause::Unsendable(Arc::new(error))));
    }

    pub(super) fn check(&mut self, now: Instant, node: &Connectivity) -> Option<IsolationEvent> {
        let is_alone =
            node.core && !node.seeds.configured && node.asked.is_empty() && node.own_addr.is_some();
        if node.answered || is_alone {
            let since = self.since.take();
            self.reported.take()?;
            return since.map(|since| IsolationEvent::Over(now.saturating_duration_since(since)));
        }
        let since = *self.since.get_or_insert(now);
        if now < since + ISOLATION_DELAY {
            return None;
        }
        let cause = self.cause(now, node);
        if let Some((at, reported)) = &self.reported
            && (std::mem::discriminant(reported) == std::mem::discriminant(&cause)
                || now < *at + ISOLATION_DELAY)
        {
            return None;
        }
        self.reported = Some((now, cause.clone()));
        Some(IsolationEvent::Isolated(Isolated {
            cause,
            asked: node.asked.clone(),
        }))
    }

    fn cause(&self, now: Instant, node: &Connectivity) -> Cause {
        let is_recent = |at: &Instant| now < *at + EVIDENCE_LIFETIME;
        let Some(own) = node.own_addr else {
            return Cause::NoAddress;
        };
        // The configuration rejects this unless the seed is a name.
        if let Some(seed) = node
            .seeds
            .addrs
            .iter()
            .find(|seed| own.ip().is_loopback() && !seed.ip().is_loopback())
        {
            return Cause::Loopback(*seed);
        }
        if let Some(member) = node.doubted {
            return Cause::NoFullAnswer(member);
        }
        if let Some((_, cause)) = self.foreign.as_ref().filter(|(at, _)| is_recent(at)) {
            return cause.clone();
        }
        if let Some(worker) = node.worker {
            return Cause::NoCore(worker);
        }
        // The last answers before the isolation do not show that datagrams still arrive.
        if let Some((_, from)) = self
            .opened
            .filter(|(at, _)| is_recent(at) && Some(*at) > self.since)
        {
            return Cause::OneWay(from);
        }
        if node.asked.is_empty() {
            return match (node.seeds.configured, node.seeds.addrs.is_empty()) {
                (true, true) => Cause::Unresolved,
                (true, false) => Cause::OnlyItself,
                (false, _) => Cause::NothingToAsk,
            };
        }
        match &self.unsendable {
            Some((at, cause)) if is_recent(at) => cause.clone(),
            _ => Cause::Silence,
        }
    }
}

fn list(asked: &[SocketAddr]) -> String {
    if asked.is_empty() {
        return String::new();
    }
    let more = asked.len().saturating_sub(MAX_NAMED);
    let more = if more > 0 {
        format!(" and {more} more")
    } else {
        String::new()
    };
    format!(
        "; tried {}{more}",
        crate::support::text::list(asked.iter().take(MAX_NAMED))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: KeyId = KeyId([1, 2, 3, 4]);

    fn addr(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7447))
    }

    fn asking() -> Connectivity {
        Connectivity {
            seeds: Seeds {
                configured: true,
                addrs: vec![addr(1)],
            },
            asked: vec![addr(1)],
            ..without_seeds()
        }
    }

    fn without_seeds() -> Connectivity {
        Connectivity {
            own_addr: Some(addr(2)),
            ..Connectivity::default()
        }
    }

    fn error(reason: DropReason) -> OpenError {
        OpenError {
            reason,
            key: Some(KEY),
        }
    }

    /// The report after ten seconds in this state.
    fn told(isolation: &mut Isolation, from: Instant, node: &Connectivity) -> String {
        assert!(
            isolation
                .check(from + Duration::from_millis(9_900), node)
                .is_none(),
            "not yet"
        );
        match isolation.check(from + ISOLATION_DELAY, node) {
            Some(IsolationEvent::Isolated(isolated)) => isolated.to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn each_cause_is_found_from_its_evidence() {
        let now = Instant::now();
        let soon = now + Duration::from_secs(5);
        let mut seen = Isolation::new(now);
        seen.rejected(soon, addr(7), error(DropReason::UnknownKey));
        let text = told(&mut seen, now, &asking());
        assert!(
            text.contains("10.0.0.7:7447 use the unknown key 01020304"),
            "{text}"
        );
        let mut seen = Isolation::new(now);
        seen.rejected(soon, addr(7), error(DropReason::Unauthentic));
        assert!(told(&mut seen, now, &asking()).contains("the setting `cluster` differs"));
        let mut seen = Isolation::new(now);
        seen.opened(soon, addr(7));
        assert!(told(&mut seen, now, &asking()).contains("outgoing UDP is probably blocked"));
        let mut seen = Isolation::new(now);
        seen.unsendable(soon, std::io::ErrorKind::NetworkUnreachable.into());
        assert!(told(&mut seen, now, &asking()).contains("cannot be sent"));
        let text = told(&mut Isolation::new(now), now, &asking());
        assert!(
            text.contains("nothing arrives") && text.contains("tried 10.0.0.1:7447"),
            "{text}"
        );
        let itself = Connectivity {
            asked: Vec::new(),
            ..asking()
        };
        assert!(told(&mut Isolation::new(now), now, &itself).contains("this node itself"));
        let unresolved = Connectivity {
            seeds: Seeds {
                configured: true,
                addrs: Vec::new(),
            },
            ..itself
        };
        assert!(
            told(&mut Isolation::new(now), now, &unresolved).contains("no seed has an address")
        );
        assert!(told(&mut Isolation::new(now), now, &without_seeds()).contains("give --seed"));
        let worker = Connectivity {
            worker: Some(addr(8)),
            ..asking()
        };
        assert!(
            told(&mut Isolation::new(now), now, &worker)
                .contains("10.0.0.8:7447 answers, but knows no core member")
        );
        let doubting = Connectivity {
            doubted: Some(addr(1)),
            ..worker
        };
        assert!(told(&mut Isolation::new(now), now, &doubting).contains("get no full answer"));
        let loopback = Connectivity {
            own_addr: "127.0.0.1:7447".parse().ok(),
            ..asking()
        };
        assert!(
            told(&mut Isolation::new(now), now, &loopback)
                .contains("loopback address, which 10.0.0.1:7447 cannot reach")
        );
        let nowhere = Connectivity {
            own_addr: None,
            ..asking()
        };
        assert!(told(&mut Isolation::new(now), now, &nowhere).contains("--gossip-advertise"));
    }

    #[test]
    fn an_outage_of_the_core_is_not_reported_as_a_firewall() {
        let now = Instant::now();
        let mut isolation = Isolation::new(now);
        isolation.opened(now, addr(1));
        isolation.check(
            now,
            &Connectivity {
                answered: true,
                ..asking()
            },
        );
        let since = now + Duration::from_secs(7);
        isolation.check(since, &asking());
        assert!(told(&mut isolation, since, &asking()).contains("nothing arrives"));
    }

    #[test]
    fn an_isolation_is_reported_once_per_cause_and_when_it_is_over() {
        let now = Instant::now();
        let mut seen = Isolation::new(now);
        told(&mut seen, now, &asking());
        let at = |s: u64| now + Duration::from_secs(s);
        assert!(seen.check(at(60), &asking()).is_none(), "the same cause");
        seen.rejected(at(61), addr(7), error(DropReason::UnknownKey));
        assert!(
            matches!(
                seen.check(at(62), &asking()),
                Some(IsolationEvent::Isolated(_))
            ),
            "another cause"
        );
        seen.rejected(at(63), addr(8), error(DropReason::UnknownKey));
        assert!(
            seen.check(at(63), &asking()).is_none(),
            "another sender is no other cause"
        );
        assert!(seen.reported.is_some());
        let answered = Connectivity {
            answered: true,
            ..asking()
        };
        assert!(
            matches!(seen.check(at(70), &answered), Some(IsolationEvent::Over(lasted)) if lasted.as_secs() == 70)
        );
        assert!(seen.check(at(71), &answered).is_none() && seen.reported.is_none());
        assert!(seen.check(at(80), &asking()).is_none());
        assert!(
            matches!(
                seen.check(at(90), &asking()),
                Some(IsolationEvent::Isolated(_))
            ),
            "ten seconds later it is again"
        );
    }

    #[test]
    fn junk_causes_one_report_in_10_s_and_one_warning_a_minute() {
        let now = Instant::now();
        let mut seen = Isolation::new(now);
        let (mut lines, mut warnings) = (0, 0);
        for tenth in 0..1_200_u32 {
            let at = now + Duration::from_millis(100) * tenth;
            let reason = if tenth % 2 == 0 {
                DropReason::UnknownKey
            } else {
                DropReason::Unauthentic
            };
            warnings += u32::from(seen.rejected(at, addr(7), error(reason)).is_some());
            lines += u32::from(seen.check(at, &asking()).is_some());
        }
        assert!(
            lines <= 12 && warnings == 2,
            "{lines} lines, {warnings} warnings"
        );
    }

    #[test]
    fn a_core_member_without_known_nodes_is_alone_but_not_isolated() {
        let now = Instant::now();
        let mut seen = Isolation::new(now);
        let alone = Connectivity {
            core: true,
            ..without_seeds()
        };
        assert!(seen.check(now + Duration::from_secs(60), &alone).is_none());
        let named = Connectivity {
            core: true,
            ..asking()
        };
        assert!(seen.check(now + Duration::from_secs(61), &named).is_none());
        assert!(
            seen.check(now + Duration::from_secs(71), &named).is_some(),
            "it was told of others"
        );
    }
}
