//! The stored form of the journal. It has each entry's sums, and only some names.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::entry::{Entry, Share, Topic, Totals};
use crate::engine::Endpoint;
use crate::gossip::actions::RETENTION;

const MAX_SAVED_NAMES: usize = 100;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedEntry {
    /// In milliseconds since 1970.
    began: u64,
    pub(super) latest: u64,
    topic: Topic,
    server: String,
    endpoint: Option<Endpoint>,
    load_balancer: bool,
    ordered_by: Option<String>,
    /// This node's name, if it has seen or done it.
    own: Option<String>,
    others: Vec<String>,
    totals: Totals,
}

impl SavedEntry {
    /// `date` is `now` in milliseconds since 1970.
    pub(super) fn of(entry: &Entry, now: Instant, date: u64) -> SavedEntry {
        let date_of = |at: Instant| {
            date.saturating_sub(u64::try_from((now - at).as_millis()).unwrap_or(u64::MAX))
        };
        SavedEntry {
            began: date_of(entry.began),
            latest: date_of(entry.latest),
            topic: entry.topic.clone(),
            server: entry.server.clone(),
            endpoint: entry.endpoint,
            load_balancer: entry.is_load_balancer,
            ordered_by: entry.ordered_by.clone(),
            own: entry.own.as_ref().map(|(name, _)| name.clone()),
            others: entry
                .others
                .keys()
                .take(MAX_SAVED_NAMES)
                .map(ToString::to_string)
                .collect(),
            totals: entry.totals(),
        }
    }

    /// [`None`] if it is too old.
    pub(super) fn restore(self, now: Instant, date: u64) -> Option<Entry> {
        let age = |at: u64| Duration::from_millis(date.saturating_sub(at));
        if age(self.latest) >= RETENTION {
            return None;
        }
        let began = now.checked_sub(age(self.began))?;
        Some(Entry {
            endpoint: self.endpoint,
            is_load_balancer: self.load_balancer,
            ordered_by: self.ordered_by,
            latest: now.checked_sub(age(self.latest))?,
            own: self.own.map(|name| (name, Share::default())),
            others: self
                .others
                .into_iter()
                .map(|name| (name.into(), Share::default()))
                .collect(),
            earlier: self.totals,
            was_logged: true,
            ..Entry::new(began, self.topic, self.server)
        })
    }
}
