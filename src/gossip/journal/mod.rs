//! A control-plane node's record of the last day: what it has seen itself, and what all nodes have
//! done. One fault is one entry, however many nodes report it.
//!
//! Any worker can forge reports. So reports have limits of their own, and never displace what this
//! node has seen or done. Nothing decides by this record.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::info;

pub(crate) use self::entry::{Entry, Sight};
use self::entry::{Share, Topic};
pub(crate) use self::saved::SavedEntry;
use super::actions::{Action, ActionKind, LONGEST_ACTION, RETENTION, Subject};
use super::message::Record;
use super::peers::Peer;
use crate::engine::Endpoint;
use crate::engine::event::ResetReason;

mod entry;
mod saved;
mod words;

/// The limit for this node's own entries, and that for reported ones.
const MAX_ENTRIES: usize = 1_000;
/// The limit for the reporting nodes of all entries together: twenty faults on 5,000 nodes.
const MAX_SHARES: usize = 100_000;
/// An entry is logged once no node has joined it for this long, and again once it has stopped growing.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// A restarted agent finds the time of an event again within this, because ages are rounded.
const AGE_TOLERANCE: Duration = Duration::from_secs(5);
/// A restarted agent has checked all endpoints within this time.
const STARTING_TIME: Duration = Duration::from_mins(1);
/// The limit for silent nodes that gossip has forgotten.
const MAX_FORGOTTEN: usize = 5_000;
/// Evictions from a slow apiserver count as going on for this long.
const SLOW_TIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Journal {
    /// In the order of their creation.
    entries: VecDeque<Entry>,
    /// The addresses of this node's load balancers.
    pub(super) load_balancers: BTreeSet<String>,
    /// The nodes that are away, and when they were last heard.
    silent: BTreeMap<String, Instant>,
    /// The time of the first tick.
    started: Option<Instant>,
    is_unsaved: bool,
}

impl Journal {
    /// The oldest is first.
    pub(crate) fn entries(&self) -> Vec<&Entry> {
        let mut entries = Vec::from_iter(self.entries.iter().filter(|entry| entry.has_effect()));
        entries.sort_by_key(|entry| entry.began);
        entries
    }

    /// The servers from which nodes have just evicted connections because they were slow.
    pub(super) fn left_as_slow(&self, now: Instant) -> BTreeSet<&str> {
        let topic = Topic::Done(Subject {
            reason: Some(ResetReason::Degraded),
            ..ActionKind::Evicted.into()
        });
        let is_recent = |entry: &&Entry| entry.topic == topic && now < entry.grown + SLOW_TIME;
        let recent = self.entries.iter().filter(is_recent);
        let with_clients = recent.filter(|entry| entry.has_effect());
        with_clients.map(|entry| entry.server.as_str()).collect()
    }

    /// The name that `endpoint` had in its newest entry, for a node that gossip does not know now.
    pub(super) fn former_name(&self, endpoint: Endpoint) -> Option<&str> {
        let mut entries = self.entries.iter();
        let newest = entries.rfind(|entry| entry.endpoint == Some(endpoint))?;
        Some(&newest.server)
    }

    /// Makes an entry, unless it would only repeat whether `server` is ready, or an order from before a
    /// restart.
    pub(super) fn see(
        &mut self,
        at: Instant,
        own: &Record,
        endpoint: Option<Endpoint>,
        server: String,
        sight: Sight,
    ) {
        let last = self.entries.iter().rfind(|entry| {
            matches!(entry.topic, Topic::Seen(_))
                && (entry.server == server || entry.endpoint == endpoint)
        });
        let unready = last.filter(|entry| matches!(entry.topic, Topic::Seen(Sight::NotReady(_))));
        // A restored fault may have ended unseen, so it stands only for one that is found at the start.
        let is_starting = self.started.is_none_or(|start| at < start + STARTING_TIME);
        let server = match (&sight, unready) {
            (Sight::NotReady(_), Some(entry)) if !entry.is_partial || is_starting => return,
            (Sight::Ready, None) => return,
            (Sight::Ready, Some(entry)) => entry.server.clone(),
            _ => server,
        };
        let mut entry = Entry {
            endpoint,
            own: Some((own.name.clone(), Share::default())),
            unlogged: Some(at),
            ..self.new_entry(at, Topic::Seen(sight), server)
        };
        if let Some(last) = last {
            if last.is_partial && is_same_event(last, &entry) {
                return;
            }
            // The ages of orders are rounded, which must not change their sequence.
            entry.began = at.max(last.began);
            entry.latest = entry.began;
        }
        entry.is_partial = false;
        self.entries.push_back(entry);
        self.limit();
    }

    /// Names the node that has given the newest order.
    pub(super) fn attribute_order(&mut self, node: String) {
        let is_order = |entry: &&mut Entry| {
            matches!(
                entry.topic,
                Topic::Seen(Sight::Paused(_) | Sight::Resumed | Sight::Overruled)
            )
        };
        if let Some(entry) = self.entries.iter_mut().rfind(is_order) {
            self.is_unsaved |= entry.ordered_by.is_none();
            entry.ordered_by.get_or_insert(node);
        }
    }

    /// Notes the nodes that have fallen silent, or have returned.
    pub(super) fn follow_peers(&mut self, now: Instant, peers: &[Peer<'_>]) {
        let mut before = std::mem::take(&mut self.silent);
        for peer in peers.iter().filter(|peer| !peer.has_duplicate_name) {
            let name = &peer.record.name;
            if let Some(away) = peer.away {
                self.silent.insert(name.clone(), now - away);
            }
            let (kind, age) = match (peer.away, before.remove(name).is_some()) {
                (Some(away), false) => (ActionKind::Silent, away),
                (None, true) => (ActionKind::Returned, Duration::ZERO),
                _ => continue,
            };
            let action = Action {
                number: 1,
                age_s: u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
                subject: kind.into(),
                connections: 0,
                in_pods: 0,
            };
            self.add(now, peer.record, false, String::new(), &action);
        }
        before.retain(|_, since| now < *since + RETENTION);
        self.silent.extend(before.into_iter().take(MAX_FORGOTTEN));
    }

    /// Adds an action of the node with the record `actor`, which is this node if `is_own`.
    pub(super) fn add(
        &mut self,
        now: Instant,
        actor: &Record,
        is_own: bool,
        server: String,
        action: &Action,
    ) {
        let age = Duration::from_secs(action.age_s.into());
        let Some(began) = now.checked_sub(age).filter(|_| age < RETENTION) else {
            return;
        };
        // An apiserver can have several addresses.
        let topic = Topic::Done(Subject {
            endpoint: None,
            ..action.subject
        });
        let gap = action.subject.longest_gap();
        let is_near = |entry: &Entry| {
            entry.topic == topic
                && entry.server == server
                && began < entry.latest + gap
                && entry.began < began + gap
                // Nobody repeats a silence or a return, so a second one is news.
                && !(entry.is_about_silence() && entry.others.contains_key(actor.name.as_str()))
        };
        let is_same_fault = |entry: &Entry| {
            let (first, last) = (entry.began.min(began), entry.latest.max(began));
            last < first + LONGEST_ACTION && !self.has_relapsed(&server, first, last)
        };
        let mut near = self
            .entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| is_near(entry));
        // Each report rounds the age anew, which must not move an action to another entry.
        let holders = near.clone().filter_map(|(place, entry)| {
            let last = entry.last_of(actor, is_own)?;
            (last >= action.number).then_some((last, place))
        });
        let place = holders
            .min()
            .map(|(_, place)| place)
            .or_else(|| near.find_map(|(place, entry)| is_same_fault(entry).then_some(place)));
        let place = place.unwrap_or_else(|| {
            self.entries.push_back(Entry {
                endpoint: action.subject.endpoint,
                ..self.new_entry(began, topic, server)
            });
            self.entries.len() - 1
        });
        let entry = &mut self.entries[place];
        entry.began = entry.began.min(began);
        entry.latest = entry.latest.max(began);

        let before = (entry.own.is_some(), entry.others.len());
        let share = if is_own {
            &mut entry
                .own
                .get_or_insert_with(|| (actor.name.clone(), Share::default()))
                .1
        } else {
            entry.others.entry(actor.name.as_str().into()).or_default()
        };
        if share.add(actor.instance, action) {
            self.is_unsaved = true;
            entry.grown = entry.grown.max(now.min(began + LONGEST_ACTION));
            if entry.was_logged {
                entry.unlogged = Some(now);
            }
        }
        if before != (entry.own.is_some(), entry.others.len()) {
            entry.unlogged = Some(now);
            self.limit();
        }
    }

    /// Whether this node saw `server` recover, and fail again, between these times.
    fn has_relapsed(&self, server: &str, from: Instant, to: Instant) -> bool {
        let entries = self.entries.iter();
        let mut topics = entries
            .filter(|entry| (from..=to).contains(&entry.began) && entry.server == server)
            .map(|entry| &entry.topic);
        topics.any(|topic| *topic == Topic::Seen(Sight::Ready))
            && topics.any(|topic| matches!(topic, Topic::Seen(Sight::NotReady(_))))
    }

    fn new_entry(&self, began: Instant, topic: Topic, server: String) -> Entry {
        // A node names its own apiserver by the public address, and this node may have no local proxy.
        let is_local_proxy = (server.parse::<SocketAddr>())
            .is_ok_and(|address| Endpoint::from(address).is_localhost());
        Entry {
            is_load_balancer: is_local_proxy || self.load_balancers.contains(&server),
            is_partial: self.started.is_none_or(|started| began < started),
            ..Entry::new(began, topic, server)
        }
    }

    /// Drops the oldest entries that exceed a limit, and the oldest names. Call it after each addition.
    fn limit(&mut self) {
        self.is_unsaved = true;
        let (mut own, mut reported, mut shares) = (0, 0, 0);
        for place in (0..self.entries.len()).rev() {
            let entry = &mut self.entries[place];
            let count = if entry.own.is_some() {
                &mut own
            } else {
                &mut reported
            };
            *count += 1;
            shares += entry.others.len();
            if *count > MAX_ENTRIES {
                self.entries.remove(place);
            } else if shares > MAX_SHARES {
                entry.drop_others();
            }
        }
    }

    /// Logs the entries that have settled, and forgets old ones. Call it once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        self.started.get_or_insert(now);
        self.entries.retain(|entry| now < entry.latest + RETENTION);
        let first_silence = self.silent.values().min();
        for entry in &mut self.entries {
            if let Topic::Done(subject) = entry.topic {
                let is_missed = |since: &Instant| *since < entry.latest + subject.longest_gap();
                entry.awaits_nodes =
                    !entry.is_about_silence() && first_silence.is_some_and(is_missed);
            }
        }
        self.log(now, SETTLING_TIME);
    }

    /// Logs the entries whose last news is at least `settling_time` old, unless it is logged.
    pub(super) fn log(&mut self, now: Instant, settling_time: Duration) {
        for entry in &mut self.entries {
            if entry.unlogged.is_some_and(|at| now >= at + settling_time) && entry.has_effect() {
                (entry.unlogged, entry.was_logged) = (None, true);
                let (text, ago_s) = (entry.to_string(), (now - entry.began).as_secs());
                // The log limits each statement by itself, so reports do not displace this node's lines.
                if entry.own.is_some() {
                    info!(
                        text,
                        ago_s,
                        reported = entry.totals().reported,
                        "cluster event"
                    );
                } else {
                    info!(
                        text,
                        ago_s,
                        reported = entry.totals().reported,
                        "cluster event"
                    );
                }
            }
        }
    }

    /// The entries, if they have changed since the last call. Those that matter most are first: this
    /// node's own, and the newest. `date` is `now` in milliseconds since 1970.
    pub(super) fn take_unsaved(&mut self, now: Instant, date: u64) -> Option<Vec<SavedEntry>> {
        if !self.is_unsaved {
            return None;
        }
        self.is_unsaved = false;
        let mut entries = self.entries();
        entries.reverse();
        entries.sort_by_key(|entry| entry.own.is_none());
        Some(
            entries
                .iter()
                .map(|entry| SavedEntry::of(entry, now, date))
                .collect(),
        )
    }

    /// Adds what [`Journal::take_unsaved`] has given an earlier process. Nodes may have repeated some of it.
    pub(super) fn restore(&mut self, now: Instant, date: u64, saved: Vec<SavedEntry>) {
        // A clock that is behind, as after a boot, must not cost the entries their order.
        let date = saved.iter().map(|entry| entry.latest).fold(date, u64::max);
        let restored = saved
            .into_iter()
            .rev()
            .filter_map(|saved| saved.restore(now, date));
        let mut all: Vec<Entry> = restored.collect();
        all.sort_by_key(|entry| entry.began);
        for entry in all.iter().filter(|entry| entry.is_about_silence()) {
            for name in entry.nodes() {
                if entry.topic == Topic::Done(ActionKind::Silent.into()) {
                    self.silent.insert(name.to_owned(), entry.began);
                } else {
                    self.silent.remove(name);
                }
            }
        }
        let count = all.len();
        for entry in std::mem::take(&mut self.entries) {
            match all[..count]
                .iter_mut()
                .rfind(|old| is_same_event(old, &entry))
            {
                Some(old) => {
                    old.own = entry.own.or(old.own.take());
                    old.others.extend(entry.others);
                }
                None => all.push(entry),
            }
        }
        self.entries = all.into();
    }
}

/// Whether a new agent process has heard again of what an `old` entry says.
fn is_same_event(old: &Entry, new: &Entry) -> bool {
    old.topic == new.topic
        && (old.server == new.server || old.endpoint.is_some() && old.endpoint == new.endpoint)
        && old.began < new.began + AGE_TOLERANCE
        && new.began < old.latest + AGE_TOLERANCE
}
