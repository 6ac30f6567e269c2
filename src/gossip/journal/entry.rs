//! One entry of the journal, and how it counts each node's actions once.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::engine::Endpoint;
use crate::gossip::actions::{Action, ActionKind, Subject};
use crate::gossip::message::Record;

/// What this node has seen, as opposed to done.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Sight {
    /// Holds the evidence.
    NotReady(String),
    Ready,
    /// Holds the length of the pause.
    Paused(Duration),
    Resumed,
    /// Another order has won, whose own pause has ended already.
    Overruled,
    PauseExpired,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Topic {
    Seen(Sight),
    Done(Subject),
}

/// What one node has contributed to an entry.
#[derive(Clone, Copy, Default)]
pub(super) struct Share {
    /// The agent process and the number of the last action, with that action's counts so far.
    last: ([u8; 8], u32, [u32; 2]),
    /// The connections through the agent, and those in pods.
    counts: [u32; 2],
    /// How many agent processes have acted.
    processes: u32,
}

impl Share {
    /// Reports repeat an action, so only the growth of its counts is news. Returns whether there is any.
    pub(super) fn add(&mut self, instance: [u8; 8], action: &Action) -> bool {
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

/// The sums of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) nodes: usize,
    /// The agent processes that have acted.
    pub(super) processes: u64,
    pub(crate) connections: u64,
    pub(crate) in_pods: u64,
    /// They rest on unsigned reports.
    pub(crate) reported: bool,
}

impl Totals {
    /// A node may count in both, so only the higher figures are certain.
    pub(super) fn max(self, other: Totals) -> Totals {
        Totals {
            nodes: self.nodes.max(other.nodes),
            processes: self.processes.max(other.processes),
            connections: self.connections.max(other.connections),
            in_pods: self.in_pods.max(other.in_pods),
            reported: self.reported || other.reported,
        }
    }
}

pub(crate) struct Entry {
    pub(crate) topic: Topic,
    /// The name of the apiserver's node, or else the endpoint's address; empty without an endpoint.
    pub(crate) server: String,
    /// One address of that server.
    pub(super) endpoint: Option<Endpoint>,
    pub(crate) is_load_balancer: bool,
    /// The node that has ordered a pause or its end.
    pub(super) ordered_by: Option<String>,
    pub(crate) began: Instant,
    /// When the last of its actions began.
    pub(crate) latest: Instant,
    /// When its counts last grew, as far as the age of their action allows.
    pub(super) grown: Instant,
    /// It began before this journal, so nodes that have restarted since are missing.
    pub(super) is_partial: bool,
    /// A node that was silent then has not returned to report.
    pub(super) awaits_nodes: bool,
    /// This node's name, and its share.
    pub(super) own: Option<(String, Share)>,
    pub(super) others: BTreeMap<Box<str>, Share>,
    /// The sums from before shares were dropped, for a limit or in a restart.
    pub(super) earlier: Totals,
    /// When the entry last had news; [`None`] once that is logged.
    pub(super) unlogged: Option<Instant>,
    pub(super) was_logged: bool,
}

impl Entry {
    pub(super) fn new(began: Instant, topic: Topic, server: String) -> Entry {
        Entry {
            topic,
            server,
            endpoint: None,
            is_load_balancer: false,
            ordered_by: None,
            began,
            latest: began,
            grown: began,
            is_partial: true,
            awaits_nodes: false,
            own: None,
            others: BTreeMap::new(),
            earlier: Totals::default(),
            unlogged: None,
            was_logged: false,
        }
    }

    /// The names that are still known.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &str> {
        let own = self.own.iter().map(|(name, _)| name.as_str());
        own.chain(self.others.keys().map(|name| &**name))
    }

    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals {
            reported: !self.others.is_empty() && !self.is_about_silence(),
            ..Totals::default()
        };
        for share in self
            .own
            .iter()
            .map(|(_, share)| share)
            .chain(self.others.values())
        {
            totals.nodes += 1;
            totals.processes += u64::from(share.processes);
            totals.connections += u64::from(share.counts[0]);
            totals.in_pods += u64::from(share.counts[1]);
        }
        totals.max(self.earlier)
    }

    pub(super) fn is_about_silence(&self) -> bool {
        matches!(self.topic, Topic::Done(subject) if subject.kind.is_about_silence())
    }

    /// Keeps only the sums of the other nodes.
    pub(super) fn drop_others(&mut self) {
        self.earlier = self.totals();
        self.is_partial |= !self.others.is_empty();
        self.others.clear();
    }

    /// The number of the last action that it has of this agent process.
    pub(super) fn last_of(&self, actor: &Record, is_own: bool) -> Option<u32> {
        let share = match is_own {
            true => self.own.as_ref().map(|(_, share)| share),
            false => self.others.get(actor.name.as_str()),
        };
        let (instance, number, _) = share?.last;
        (instance == actor.instance).then_some(number)
    }

    /// An apiserver that starts looks hung, but has no clients that could notice. An eviction that is
    /// held back does not count pods, so it matters even without connections, except at a load balancer.
    pub(super) fn has_effect(&self) -> bool {
        let needs_clients = match self.topic {
            Topic::Done(subject) => {
                self.is_load_balancer
                    || matches!(subject.kind, ActionKind::Evicted | ActionKind::Stayed)
            }
            Topic::Seen(_) => false,
        };
        let totals = self.totals();
        !needs_clients || totals.connections + totals.in_pods > 0
    }
}
