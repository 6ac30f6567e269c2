//! Sends Reports, and handles Updates: answers and pushes.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use super::reporter::DueReport;
use super::{Change, Exchange, MAX_PEER_ADDRS, Merged, NodeId};
use crate::gossip::crypto::DatagramKind;
use crate::gossip::stats::DropReason;
use crate::gossip::wire::{EncodedObservation, ItemError, MAX_TAGS, Report, UNSET, Update, View};

impl Exchange {
    pub(super) fn send_reports(&mut self, now: Instant) {
        if self.generation > 0 && self.schedule.next().is_some_and(|next| now >= next) {
            let known = self.search_candidates();
            for due in self.schedule.due(now, &known) {
                self.send_report(due);
            }
        }
    }

    /// One seed and one other address if there are both, so that neither dead seeds nor an outdated cache hide a node that answers.
    fn search_candidates(&self) -> BTreeSet<SocketAddr> {
        if !self.schedule.is_searching() {
            return BTreeSet::new();
        }
        let known = self.known_addresses();
        let seed = known.intersection(&self.seeds).copied().choose(&mut rand::rng());
        let other = known.difference(&self.seeds).copied().choose(&mut rand::rng());
        seed.zip(other).map_or(known, |(seed, other)| [seed, other].into())
    }

    /// Addresses of nodes that may know the core: seeds, samples, the cache and records, without this node's own.
    pub(crate) fn known_addresses(&self) -> BTreeSet<SocketAddr> {
        let known = self.seeds.iter().chain(&self.peer_addrs).copied().chain(self.gossip_addresses());
        known.filter(|addr| Some(*addr) != self.own_addr).collect()
    }

    fn send_report(&mut self, due: DueReport) {
        self.sequence = self.sequence.saturating_add(1);
        let digest = self.catalog.digest();
        let view = due.node.and_then(|node| self.catalog.view(node));
        let mut items = due.items;
        if self.config.core {
            // A core member reports only in order to find the others, which learn of it in this way.
            items.extend(self.catalog.own().cloned());
        }
        let mut report = Report {
            core: self.config.core,
            behind_nat: self.schedule.behind_nat,
            next_within_s: due.next_within_s,
            cookie: due.cookie,
            echo: due.echo,
            digest,
            view: view.map_or(0, |view| low_bits(view.number)),
            tags: if due.peer_digest == Some(digest) { Vec::new() } else { self.catalog.tags(MAX_TAGS) },
            observations: self.observations.iter().map(EncodedObservation::from).collect(),
            unreachable: self.schedule.unreachable(),
            info: due.with_info.then(|| self.info()),
            items,
            acknowledges: due.acknowledges,
            ..Report::new(self.node, self.generation, self.sequence)
        };
        // Items that do not fit come with a later Report.
        let mut plaintext = report.encode();
        while plaintext.is_none() && report.items.pop().is_some() {
            plaintext = report.encode();
        }
        let Some(plaintext) = plaintext else { return self.stats.count_drop(DropReason::Oversized) };
        let datagram = self.cipher.seal(DatagramKind::Report, &plaintext);
        self.sends.extend(datagram.map(|datagram| (due.to, datagram)));
    }

    pub(super) fn handle_update(&mut self, now: Instant, from: SocketAddr, plaintext: &[u8]) -> Result<NodeId, DropReason> {
        let update = Update::decode(plaintext).ok_or(DropReason::Malformed)?;
        let is_push = update.echo == UNSET;
        // Signatures are expensive to check. A limit for the addresses of core members would let replays displace their pushes.
        if is_push && !self.catalog.names_address(from) && !self.admits_signature_check(now, from) {
            return Err(DropReason::Limited);
        }
        // A former core member may have become a worker.
        let report = self.schedule.answered(now, update.core.then_some(update.node), update.echo, update.cookie, update.digest);
        if update.node == self.node {
            // The sender has answered this node's Report and has its name, so it is another machine.
            report.ok_or(DropReason::Own)?;
            self.changes.push(Change::OwnNameConflict(from));
            return Ok(update.node);
        }
        if report.is_none() && !is_push {
            return Err(DropReason::Replayed);
        }
        // A core member sees for itself which others are live.
        let view = Some(&update.view).filter(|view| !view.is_empty() && !self.config.core);
        let (mut items, mut has_news) = (Vec::new(), false);
        for item in update.items.iter().chain(view) {
            match self.merge(now, item) {
                Ok(Merged::Record(_) | Merged::Removal { .. }) => has_news = true,
                Ok(Merged::Outdated(newer)) => items.push(newer),
                Ok(Merged::View { author, before }) => {
                    // A push with a newer view is no replay. Its sender repeats it until it is acknowledged, news or not.
                    has_news |= self.compare_view(now, author, before) || is_push && author == update.node;
                }
                Err(ItemError::Forged) => break,
                _ => {}
            }
        }
        self.resolve_contenders(now);
        items.extend(self.catalog.of_subjects(&update.wanted).cloned());
        if let Some(report) = report {
            self.take_answer(now, from, &update, report.node);
            // The Report left out the tags of this node's items, because the sender was assumed to hold the same.
            let is_out_of_sync = report.peer_digest.is_some_and(|assumed| assumed != update.digest);
            let needs_tags = is_out_of_sync && self.catalog.digest() != update.digest;
            if !items.is_empty() || update.more || needs_tags {
                self.schedule.follow_up(now, update.node, items, has_news);
            }
        } else {
            self.schedule.pushed(now, update.node, update.digest, items, has_news);
        }
        // The summary of a core member comes from Reports only.
        if !self.config.core {
            self.summarise(now);
        }
        Ok(update.node)
    }

    /// Takes in what only the answer to a Report can tell. `asked` is the core member that the Report went to, if it was one.
    fn take_answer(&mut self, now: Instant, from: SocketAddr, update: &Update, asked: Option<NodeId>) {
        self.changes.extend(update.namesake.map(Change::OwnNameConflict));
        if asked.is_some() {
            self.schedule.set_behind_nat(now, self.own_addr != Some(update.seen));
        }
        // A core member learns its own generation from what it has signed.
        if asked.is_some() && !self.config.core {
            self.raise_floor(update.generation_floor);
        }
        self.add_peer_addrs(update.sample.iter().copied().filter(|_| asked.is_some()).chain([from]));
        for (endpoint, rtt) in update.priors.iter().filter_map(|prior| prior.decode()) {
            if self.priors.len() < MAX_PEER_ADDRS || self.priors.contains_key(&endpoint) {
                self.priors.insert(endpoint, rtt);
            }
        }
    }

    /// Compares a core member's new view with its last one. Returns whether the core has changed, or an endpoint has begun to fail.
    fn compare_view(&mut self, now: Instant, author: NodeId, before: Option<View>) -> bool {
        // Views of different authors are not compared: they differ while the core is partitioned.
        let (Some(before), Some(view)) = (before, self.catalog.view(author)) else { return true };
        let live = |view: &View| view.live.iter().map(|(node, _)| *node).collect::<BTreeSet<NodeId>>();
        let (live_before, live) = (live(&before), live(view));
        for node in live_before.symmetric_difference(&live) {
            self.schedule.set_listed(now, *node, live.contains(node));
        }
        live_before != live || view.failing.iter().any(|endpoint| !before.failing.contains(endpoint))
    }
}

/// The low 32 bits.
pub(super) fn low_bits(number: u64) -> u32 {
    u32::try_from(number & u64::from(u32::MAX)).unwrap_or_default()
}
