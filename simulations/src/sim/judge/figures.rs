//! What clients have noticed in a run, in a few numbers.

use serde::{Deserialize, Serialize};

use super::Record;
use crate::sim::model::log::{Client, End};
use crate::sim::model::state::Ms;

/// A request that has waited for this long at the end of the run has failed, in ms.
const MAX_PENDING_TIME: Ms = 10_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Figures {
    /// New connections with one request each, and those whose request failed in spite of a retry.
    pub(crate) connections: usize,
    pub(crate) failed: usize,
    /// The number of leases that leaders and kubelets have lost.
    pub(crate) lost_leases: usize,
    pub(crate) cut_watches: usize,
    /// The longest time without an event on a watch.
    pub(crate) longest_silence: Ms,
}

impl Figures {
    pub(crate) fn of(record: &Record<'_>) -> Figures {
        let watchers = record
            .log
            .clients
            .iter()
            .filter(|client| client.kind.has_watch());
        let silences = watchers.flat_map(|client| record.gaps(client, &client.events));
        Figures {
            connections: record.log.requests.len(),
            failed: record.failed_connections().len(),
            lost_leases: record.lost_leases().len(),
            cut_watches: record.cut_watches().len(),
            longest_silence: silences.map(|(from, to)| to - from).max().unwrap_or(0),
        }
    }

    pub(crate) fn add(&mut self, other: &Figures) {
        self.connections += other.connections;
        self.failed += other.failed;
        self.lost_leases += other.lost_leases;
        self.cut_watches += other.cut_watches;
        self.longest_silence = self.longest_silence.max(other.longest_silence);
    }
}

/// The times at which clients were harmed.
impl Record<'_> {
    pub(crate) fn failed_connections(&self) -> Vec<Ms> {
        let failed = self
            .log
            .requests
            .iter()
            .filter(|request| match request.end {
                Some(end) => end != End::Done,
                None => request.began + MAX_PENDING_TIME <= self.plan.lasts,
            });
        failed.map(|request| request.began).collect()
    }

    pub(crate) fn lost_leases(&self) -> Vec<Ms> {
        let mut times = Vec::new();
        for client in &self.log.clients {
            if let Some(lease) = client.kind.lease_duration() {
                let gaps = self.gaps(client, &client.renewals);
                times.extend(
                    gaps.filter(|(from, to)| to - from > lease)
                        .map(|(from, _)| from + lease),
                );
            }
        }
        times
    }

    pub(crate) fn cut_watches(&self) -> Vec<Ms> {
        let all = self.log.connections.iter();
        let watches = all.filter(|one| one.answer.is_some() && self.client(one).kind.has_watch());
        let ends = watches.filter_map(|connection| connection.ended);
        ends.filter(|(_, end)| !matches!(end, End::Done | End::GoAway))
            .map(|(at, _)| at)
            .collect()
    }

    /// The gaps between consecutive `times`, up to the end of the run. Skips gaps in which the
    /// client's node lost power.
    fn gaps(&self, client: &Client, times: &[Ms]) -> impl Iterator<Item = (Ms, Ms)> {
        let ends = times.iter().copied().skip(1).chain([self.plan.lasts]);
        let gaps = times.iter().copied().zip(ends);
        gaps.filter(|(from, to)| {
            self.history
                .throughout(*from, *to, |state| state.machines[client.node].up)
        })
    }
}
