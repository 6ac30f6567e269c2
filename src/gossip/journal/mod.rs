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

use super::actions::{Action, ActionKind, LONGEST_ACTION, RETENTION, Subject};
use super::message::Record;
use crate::engine::Endpoint;

mod words;

/// The limit for this node's own entries, and that for reported ones.
const MAX_ENTRIES: usize = 1_000;
/// The limit for the reporting nodes of all entries together: twenty faults on 5,000 nodes.
const MAX_SHARES: usize = 100_000;
/// An entry is logged once no node has joined it for this long, and again once it has stopped growing.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// What this node has seen, as opposed to done.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Sight {
    /// Holds the evidence.
    NotReady(String),
    Ready,
    /// Holds the length of the pause.
    Paused(Duration),
    Resumed,
    PauseExpired,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Topic {
    Seen(Sight),
    Done(Subject),
}

/// What one node has contributed to an entry.
#[derive(Clone, Copy, Default)]
struct Share {
    /// The agent process and the number of the last action, with that action's counts so far.
    last: ([u8; 8], u32, [u32; 2]),
    /// The connections through the agent, and those in pods.
    counts: [u32; 2],
    /// How many agent processes have acted.
    processes: u32,
}

impl Share {
    /// Reports repeat an action, so only the growth of its counts is news. Returns whether there is any.
    fn add(&mut self, instance: [u8; 8], action: &Action) -> bool {
        let (known_instance, number, mut known) = self.last;
        let before = (self.counts, self.processes);
        if instance != known_instance || action.number > number {
            known = [0; 2];
        } else if action.number < number {
            return false;
        }
        self.processes = self
            .processes
            .saturating_add((instance != known_instance).into());
        for (place, count) in [action.connections, action.in_pods].into_iter().enumerate() {
            self.counts[place] =
                self.counts[place].saturating_add(count.saturating_sub(known[place]));
            known[place] = known[place].max(count);
        }
        self.last = (instance, action.number, known);
        before != (self.counts, self.processes)
    }
}

pub(crate) struct Entry {
    pub(crate) topic: Topic,
    /// The name of the apiserver's node, or else the endpoint's address; empty without an endpoint.
    pub(crate) server: String,
    pub(crate) is_load_balancer: bool,
    pub(crate) began: Instant,
    /// When the last of its actions began.
    pub(crate) latest: Instant,
    /// The most nodes that were live when one joined the entry.
    cluster_size: u32,
    /// It began before this journal, so nodes that have restarted since are missing.
    is_partial: bool,
    /// This node's name, and its share.
    own: Option<(String, Share)>,
    reported: BTreeMap<Box<str>, Share>,
    /// When the entry last had news; [`None`] once that is logged.
    unlogged: Option<Instant>,
    was_logged: bool,
}

impl Entry {
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &str> {
        let own = self.own.iter().map(|(name, _)| name.as_str());
        own.chain(self.reported.keys().map(|name| &**name))
    }

    pub(crate) fn is_reported(&self) -> bool {
        !self.reported.is_empty()
    }

    /// The connections through the agents, and those in pods.
    pub(crate) fn counts(&self) -> [u64; 2] {
        [0, 1].map(|place| self.sum(|share| share.counts[place]))
    }

    fn sum(&self, part: impl Fn(&Share) -> u32) -> u64 {
        let own = self.own.iter().map(|(_, share)| share);
        let shares = own.chain(self.reported.values());
        shares.map(|share| u64::from(part(share))).sum()
    }

    /// The number of the last action that it has of this agent process.
    fn last_of(&self, actor: &Record, is_own: bool) -> Option<u32> {
        let share = match is_own {
            true => self.own.as_ref().map(|(_, share)| share),
            false => self.reported.get(actor.name.as_str()),
        };
        let (instance, number, _) = share?.last;
        (instance == actor.instance).then_some(number)
    }

    /// An apiserver that starts looks hung, but has no clients that could notice. An eviction that is
    /// held back does not count pods, so it matters even without connections, except at a load balancer.
    fn has_effect(&self) -> bool {
        let needs_clients = match self.topic {
            Topic::Done(subject) => {
                self.is_load_balancer
                    || matches!(subject.kind, ActionKind::Evicted | ActionKind::Stayed)
            }
            Topic::Seen(_) => false,
        };
        !needs_clients || self.counts() != [0; 2]
    }
}

#[derive(Default)]
pub(crate) struct Journal {
    /// In the order of their creation.
    entries: VecDeque<Entry>,
    /// The servers whose last entry says that they are not ready.
    unready: BTreeSet<String>,
    /// The addresses of this node's load balancers.
    pub(super) load_balancers: BTreeSet<String>,
    pub(super) cluster_size: u32,
    /// The time of the first tick.
    started: Option<Instant>,
}

impl Journal {
    /// The oldest is first.
    pub(crate) fn entries(&self) -> Vec<&Entry> {
        let mut entries = Vec::from_iter(self.entries.iter().filter(|entry| entry.has_effect()));
        entries.sort_by_key(|entry| entry.began);
        entries
    }

    /// Makes an entry, unless it would only repeat whether `server` is ready.
    pub(super) fn see(&mut self, at: Instant, own: &Record, server: String, sight: Sight) {
        let is_news = match sight {
            Sight::NotReady(_) => self.unready.insert(server.clone()),
            Sight::Ready => self.unready.remove(&server),
            _ => true,
        };
        if is_news {
            // The ages of orders are rounded, which must not change their sequence.
            let is_earlier =
                |entry: &&Entry| matches!(entry.topic, Topic::Seen(_)) && entry.server == server;
            let last = self.entries.iter().rfind(is_earlier);
            let began = last.map_or(at, |entry| entry.began.max(at));
            let place = self.push(began, Topic::Seen(sight), server);
            let entry = &mut self.entries[place];
            (entry.own, entry.unlogged) = (Some((own.name.clone(), Share::default())), Some(at));
            self.limit();
        }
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
            .or_else(|| near.find_map(|(place, entry)| is_same_fault(entry).then_some(place)))
            .unwrap_or_else(|| self.push(began, topic, server));
        let entry = &mut self.entries[place];
        (entry.began, entry.latest) = (entry.began.min(began), entry.latest.max(began));

        let before = (entry.own.is_some(), entry.reported.len());
        let share = if is_own {
            &mut entry
                .own
                .get_or_insert_with(|| (actor.name.clone(), Share::default()))
                .1
        } else {
            entry
                .reported
                .entry(actor.name.as_str().into())
                .or_default()
        };
        if share.add(actor.instance, action) && entry.was_logged {
            entry.unlogged = Some(now);
        }
        if before != (entry.own.is_some(), entry.reported.len()) {
            entry.unlogged = Some(now);
            entry.cluster_size = entry.cluster_size.max(self.cluster_size);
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

    fn push(&mut self, began: Instant, topic: Topic, server: String) -> usize {
        // A node names its own apiserver by the public address, and this node may have no local proxy.
        let is_local_proxy = (server.parse::<SocketAddr>())
            .is_ok_and(|address| Endpoint::from(address).is_localhost());
        self.entries.push_back(Entry {
            topic,
            is_load_balancer: is_local_proxy || self.load_balancers.contains(&server),
            server,
            began,
            latest: began,
            cluster_size: self.cluster_size,
            is_partial: self.started.is_none_or(|started| began < started),
            own: None,
            reported: BTreeMap::new(),
            unlogged: None,
            was_logged: false,
        });
        self.entries.len() - 1
    }

    /// Drops the oldest shares that exceed a limit, and the entries that have none left.
    fn limit(&mut self) {
        let (mut own, mut reported, mut shares) = (0, 0, 0);
        for entry in self.entries.iter_mut().rev() {
            own += usize::from(entry.own.is_some());
            reported += usize::from(entry.is_reported());
            shares += entry.reported.len();
            if own > MAX_ENTRIES {
                entry.own = None;
            }
            if reported > MAX_ENTRIES || shares > MAX_SHARES {
                entry.reported.clear();
            }
        }
        self.entries
            .retain(|entry| entry.own.is_some() || entry.is_reported());
    }

    /// Logs the entries that have settled, and forgets old ones. Call it once a second.
    pub(super) fn tick(&mut self, now: Instant) {
        self.started.get_or_insert(now);
        self.entries.retain(|entry| now < entry.latest + RETENTION);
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
                    info!(text, ago_s, reported = entry.is_reported(), "cluster event");
                } else {
                    info!(text, ago_s, reported = true, "cluster event");
                }
            }
        }
    }
}
