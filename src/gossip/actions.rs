//! What this node has lately done to connections. Its reports repeat each action to a control-plane
//! node until that node has answered, so a node that was cut off reports when it is back.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::engine::Endpoint;
use crate::engine::event::ResetReason;
use crate::support::metrics::label_values;

/// The most actions that a node keeps, and that a report carries.
pub(super) const MAX_ACTIONS: usize = 12;
/// How long actions and the entries of the [journal](super::journal) are kept.
pub(crate) const RETENTION: Duration = Duration::from_hours(24);
/// What lasts longer becomes a new action and a new entry, so that it stays among the recent events.
pub(super) const LONGEST_ACTION: Duration = Duration::from_mins(5);

label_values! {
    /// The order is part of the format of gossip, so add only at the end.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ActionKind {
        Evicted = "evicted",
        /// An eviction that `evict: false` has prevented.
        HeldBySetting = "held_by_setting",
        HeldByPause = "held_by_pause",
        /// The clients of a slow apiserver had nowhere better to go.
        Stayed = "stayed",
        Rebalanced = "rebalanced",
        /// The agent has connected clients to the load balancer.
        FellBack = "fell_back",
        RedirectExpired = "redirect_expired",
        ResetBypassing = "reset_bypassing",
        ResetLost = "reset_lost",
        Crashed = "crashed",
        LostHandover = "lost_handover",
        EvictionsOff = "evictions_off",
        EvictionsOn = "evictions_on",
        /// The agent has stopped with open connections, and without a successor.
        Stopped = "stopped",
        /// The agent has ended the redirect on purpose, for one of these two reasons.
        NoApiserver = "no_apiserver",
        NoCapacity = "no_capacity",
        /// The redirect has expired while the agent did not run.
        Stalled = "stalled",
        /// No node reports these two. A journal notes them for another node.
        Silent = "silent",
        Returned = "returned",
    }
}

impl ActionKind {
    pub(super) fn is_about_silence(self) -> bool {
        matches!(self, ActionKind::Silent | ActionKind::Returned)
    }
}

/// Actions with the same subject, and without a long gap, belong to one fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    pub kind: ActionKind,
    pub endpoint: Option<Endpoint>,
    pub reason: Option<ResetReason>,
}

impl From<ActionKind> for Subject {
    fn from(kind: ActionKind) -> Subject {
        Subject {
            kind,
            endpoint: None,
            reason: None,
        }
    }
}

impl Subject {
    pub(super) fn longest_gap(self) -> Duration {
        match self.kind {
            ActionKind::Rebalanced => LONGEST_ACTION,
            _ => Duration::from_secs(30),
        }
    }
}

/// An action as a report carries it. Its counts grow while it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Action {
    /// Counts the actions of one agent process.
    pub number: u32,
    /// The seconds since it began.
    pub age_s: u32,
    pub subject: Subject,
    pub connections: u32,
    pub in_pods: u32,
}

struct Kept {
    action: Action,
    began: Instant,
    changed: Instant,
    /// Its endpoint has recovered since.
    is_over: bool,
    revision: u64,
}

#[derive(Default)]
pub(super) struct Actions {
    /// The newest is last.
    kept: VecDeque<Kept>,
    /// Counts all changes.
    pub(super) revision: u64,
}

impl Actions {
    pub(super) fn add(&mut self, now: Instant, subject: Subject, connections: u32) {
        let goes_on = |kept: &Kept| {
            kept.action.subject == subject
                && !kept.is_over
                && now < kept.changed + subject.longest_gap()
                && now < kept.began + LONGEST_ACTION
        };
        if !self.kept.iter().any(goes_on) {
            let last = self.kept.back().map_or(0, |kept| kept.action.number);
            if self.kept.len() == MAX_ACTIONS {
                self.kept.pop_front();
            }
            self.kept.push_back(Kept {
                action: Action {
                    number: last.saturating_add(1),
                    age_s: 0,
                    subject,
                    connections: 0,
                    in_pods: 0,
                },
                began: now,
                changed: now,
                is_over: false,
                revision: 0,
            });
        }
        if let Some(action) = self.change_newest(now, goes_on) {
            action.connections = action.connections.saturating_add(connections);
        }
    }

    /// Whatever happens to this endpoint from now on is another action.
    pub(super) fn end(&mut self, endpoint: Option<Endpoint>) {
        for kept in &mut self.kept {
            kept.is_over |= kept.action.subject.endpoint == endpoint;
        }
    }

    /// The root service resets the connections of pods only in an eviction, and does not say in which.
    pub(super) fn add_in_pods(&mut self, now: Instant, connections: u32) {
        let is_eviction = |kept: &Kept| kept.action.subject.kind == ActionKind::Evicted;
        if let Some(action) = self.change_newest(now, is_eviction) {
            action.in_pods = action.in_pods.saturating_add(connections);
        }
    }

    fn change_newest(&mut self, now: Instant, fits: impl Fn(&Kept) -> bool) -> Option<&mut Action> {
        let kept = self.kept.iter_mut().rfind(|kept| fits(kept))?;
        self.revision += 1;
        (kept.changed, kept.revision) = (now, self.revision);
        Some(&mut kept.action)
    }

    /// The actions that have changed after this revision.
    pub(super) fn since(&self, now: Instant, revision: u64) -> Vec<Action> {
        let news = self.kept.iter().filter(|kept| kept.revision > revision);
        news.filter(|kept| now < kept.began + RETENTION)
            .map(|kept| Action {
                age_s: u32::try_from((now - kept.began).as_secs()).unwrap_or(u32::MAX),
                ..kept.action
            })
            .collect()
    }
}
