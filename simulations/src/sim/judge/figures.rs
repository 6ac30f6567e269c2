//! What clients have noticed in a run, in a few numbers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Record;
use crate::sim::model::log::{Client, ClientKind, Connection, End, Latency, Request};
use crate::sim::model::state::{MachineId, Ms};

/// A request that has waited for this long at the end of the run has failed, in ms.
const MAX_PENDING_TIME: Ms = 10_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Figures {
    /// New connections with one request each, and those whose request failed in spite of a retry.
    pub(crate) connections: usize,
    pub(crate) failed: usize,
    /// The failed ones whose node could reach only apiservers in a minority of etcd.
    pub(crate) failed_in_minority: usize,
    /// The number of leases that leaders and kubelets have lost. A client that never recovers counts
    /// only once.
    pub(crate) lost_leases: usize,
    /// Those of kubelets, whose nodes become `NotReady`.
    pub(crate) lost_node_leases: usize,
    /// For each lost lease, the time until the next renewal, or until the end of the run.
    pub(crate) times_without_lease: Vec<Ms>,
    pub(crate) cut_watches: usize,
    pub(crate) most_cuts_of_a_client: usize,
    /// Each cut watch costs an apiserver a handshake.
    pub(crate) most_cuts_in_a_second: usize,
    /// For each apiserver, the watches that are open at the end of the run.
    pub(crate) open_watches: Vec<usize>,
    /// The longest time without an event on a watch that is not quiet.
    pub(crate) longest_silence: Ms,
    pub(crate) request_latency: Histogram,
    pub(crate) renewal_latency: Histogram,
}

/// A period in which a client was without its lease.
pub(crate) struct LostLease {
    pub(crate) node: MachineId,
    kind: ClientKind,
    pub(crate) at: Ms,
    until: Ms,
}

/// How often each latency in ms has occurred.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Histogram(BTreeMap<Ms, usize>);

impl Histogram {
    pub(crate) fn add(&mut self, latency: Ms, count: usize) {
        *self.0.entry(latency).or_default() += count;
    }

    fn of(latencies: impl Iterator<Item = Latency>) -> Histogram {
        let mut histogram = Histogram::default();
        for latency in latencies {
            histogram.add(latency.took, 1);
        }
        histogram
    }

    fn merge(&mut self, other: &Histogram) {
        for (latency, count) in &other.0 {
            self.add(*latency, *count);
        }
    }

    /// By the nearest-rank method; [`None`] without samples.
    pub(crate) fn percentile(&self, percent: usize) -> Option<Ms> {
        let rank = (self.0.values().sum::<usize>() * percent).div_ceil(100);
        let mut seen = 0;
        for (latency, count) in &self.0 {
            seen += count;
            if seen >= rank {
                return Some(*latency);
            }
        }
        None
    }
}

impl Figures {
    pub(crate) fn of(record: &Record<'_>) -> Figures {
        let watchers = record.log.clients.iter().filter(|client| {
            client.kind.has_watch() && !matches!(client.kind, ClientKind::Quiet | ClientKind::Exec)
        });
        let silences = watchers.flat_map(|client| record.gaps(client, &client.events));
        let open_on = |apiserver: &MachineId| {
            let open = record.watches().filter(|watch| watch.ended.is_none());
            open.filter(|watch| {
                watch
                    .answer
                    .is_some_and(|answer| answer.apiserver == *apiserver)
            })
            .count()
        };
        let lost_leases = record.lost_leases();
        Figures {
            most_cuts_of_a_client: largest_group(record.cuts().map(|(client, _)| client)),
            most_cuts_in_a_second: largest_group(record.cuts().map(|(_, at)| at / 1_000)),
            open_watches: record.apiservers.iter().map(open_on).collect(),
            connections: record.log.requests.len(),
            failed: record.failed_connections().count(),
            failed_in_minority: record
                .failed_connections()
                .filter(|request| record.is_in_minority(request.node, request.began))
                .count(),
            lost_leases: lost_leases.len(),
            lost_node_leases: lost_leases
                .iter()
                .filter(|lost| lost.kind == ClientKind::Kubelet)
                .count(),
            times_without_lease: lost_leases
                .iter()
                .map(|lost| lost.until - lost.at)
                .collect(),
            cut_watches: record.cut_watches().len(),
            longest_silence: silences.map(|(from, to)| to - from).max().unwrap_or(0),
            request_latency: Histogram::of(record.request_latencies()),
            renewal_latency: Histogram::of(record.renewal_latencies()),
        }
    }

    /// Nobody can serve a node in a minority. Its requests fail, unless their dials hang until the
    /// fault is over, so promise 4 does not compare them.
    pub(crate) fn failed_outside_minority(&self) -> usize {
        self.failed - self.failed_in_minority
    }

    /// Summed over all clients.
    pub(crate) fn seconds_without_lease(&self) -> f64 {
        self.times_without_lease.iter().sum::<Ms>() as f64 / 1e3
    }

    pub(crate) fn add(&mut self, other: &Figures) {
        self.connections += other.connections;
        self.failed += other.failed;
        self.failed_in_minority += other.failed_in_minority;
        self.lost_leases += other.lost_leases;
        self.lost_node_leases += other.lost_node_leases;
        self.times_without_lease.extend(&other.times_without_lease);
        self.cut_watches += other.cut_watches;
        self.longest_silence = self.longest_silence.max(other.longest_silence);
        self.most_cuts_of_a_client = self.most_cuts_of_a_client.max(other.most_cuts_of_a_client);
        self.most_cuts_in_a_second = self.most_cuts_in_a_second.max(other.most_cuts_in_a_second);
        self.request_latency.merge(&other.request_latency);
        self.renewal_latency.merge(&other.renewal_latency);
        self.open_watches.resize(other.open_watches.len(), 0);
        for (sum, more) in self.open_watches.iter_mut().zip(&other.open_watches) {
            *sum += more;
        }
    }
}

/// How often the most frequent key occurs.
fn largest_group(keys: impl Iterator<Item = impl Ord>) -> usize {
    let mut counts = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    counts.into_values().max().unwrap_or(0)
}

/// What clients have noticed, and when.
impl Record<'_> {
    pub(crate) fn failed_connections(&self) -> impl Iterator<Item = &Request> {
        self.log
            .requests
            .iter()
            .filter(|request| match request.ended {
                Some((_, end)) => end != End::Done,
                None => request.began + MAX_PENDING_TIME <= self.plan.lasts,
            })
    }

    /// The requests on new connections that were answered. Each includes its handshake and its retry.
    pub(crate) fn request_latencies(&self) -> impl Iterator<Item = Latency> {
        self.log.requests.iter().filter_map(|request| {
            let (began, (ended, end)) = (request.began, request.ended?);
            let took = ended - began;
            (end == End::Done).then_some(Latency { began, took })
        })
    }

    pub(crate) fn renewal_latencies(&self) -> impl Iterator<Item = Latency> {
        let clients = self.log.clients.iter();
        clients.flat_map(|client| client.renewal_latencies.iter().copied())
    }

    pub(crate) fn lost_leases(&self) -> Vec<LostLease> {
        let mut losses = Vec::new();
        for client in &self.log.clients {
            let Some(lease) = client.kind.lease_duration() else {
                continue;
            };
            for (from, to) in self.gaps(client, &client.renewals) {
                if to - from > lease {
                    losses.push(LostLease {
                        node: client.node,
                        kind: client.kind,
                        at: from + lease,
                        until: to,
                    });
                }
            }
        }
        losses
    }

    pub(crate) fn cut_watches(&self) -> Vec<Ms> {
        self.cuts().map(|(_, at)| at).collect()
    }

    /// The client and the time of each cut watch.
    fn cuts(&self) -> impl Iterator<Item = (usize, Ms)> {
        self.watches().filter_map(|watch| match watch.ended? {
            (_, End::Done | End::GoAway) => None,
            (at, _) => Some((watch.client, at)),
        })
    }

    /// Leaves out sessions such as `kubectl exec`, although the model treats their stream as a watch.
    pub(crate) fn watches(&self) -> impl Iterator<Item = &Connection> {
        self.log.connections.iter().filter(|connection| {
            connection.has_watch && self.log.clients[connection.client].kind != ClientKind::Exec
        })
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
