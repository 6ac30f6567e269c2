//! Handles Reports and answers them.
//!
//! A Report without a valid cookie changes nothing and is answered by no more bytes than it has. Such answers are limited: 50 a
//! second for one address, and about 5,000 in all, above which a random choice is answered.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tokio::time::Instant;

use super::summary::{FAILURE_SUMMARY_INTERVAL, VIEW_INTERVAL, is_failing, same_network};
use super::worker_table::Recorded;
use super::{Change, Exchange, Merged, NodeId};
use crate::gossip::crypto::{DatagramKind, KeyId, MAX_PLAINTEXT, OpenedDatagram};
use crate::gossip::stats::DropReason;
use crate::gossip::wire::{ItemError, MAX_PRIORS, MAX_SAMPLE, MAX_TAGS, Report, RoundTrip, Update};

/// The cost of a sample grows with the number of workers, and so does the time for which it is reused: a second with 5,000.
const SAMPLE_LIFETIME_PER_WORKER: Duration = Duration::from_micros(200);
/// Nodes that have reported for this long go into a sample before others.
const SETTLED: Duration = Duration::from_secs(600);
/// Maximum number of addresses of one network in a sample, as long as there are others.
const MAX_SAMPLE_PER_NETWORK: usize = 2;

impl Exchange {
    pub(super) fn handle_report(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &OpenedDatagram,
    ) -> Result<NodeId, DropReason> {
        let report = Report::decode(&datagram.plaintext).ok_or(DropReason::Malformed)?;
        let is_own = report.generation == self.generation && Some(from) == self.own_addr;
        // A Report that this node sent to another address of its own machine comes back as well.
        if report.node == self.node && (is_own || self.schedule.pending.contains_key(&report.echo)) {
            return Err(DropReason::Own);
        }
        let cookie = self.cookies.cookie_for(now, from);
        let mut update = Update { echo: report.echo, cookie, ..Update::new(self.node, self.config.core, from) };
        let has_cookie = self.cookies.is_valid(now, from, report.cookie);
        // A Report that is not compared with the last one of its sender may be a replay, with a victim's address as its source.
        let is_fresh = has_cookie && self.record_report(now, from, &report, datagram.key, &mut update)?;
        // Signatures are expensive to check.
        let limiter = match (is_fresh, report.items.is_empty()) {
            (true, true) => &mut self.report_limiter,
            (true, false) => &mut self.expensive_limiter,
            (false, _) => &mut self.limiter,
        };
        if !limiter.admits(now, from.ip()) {
            return Err(DropReason::Limited);
        }
        if has_cookie {
            self.take_items(now, &report.items);
        }
        // An old Report may be replayed in order to send its answer to a victim: it gets a short answer, too.
        let is_current = has_cookie && update.generation_floor == 0;
        let limit = if is_current { MAX_PLAINTEXT } else { datagram.plaintext.len() };
        update.digest = self.catalog.digest();
        let is_in_sync = report.digest == update.digest;
        if is_current && (is_in_sync || report.acknowledges) {
            self.workers.unconfirmed_pushes.remove(&from);
        }
        if report.acknowledges && is_current && is_in_sync && report.info.is_none() {
            return Ok(report.node);
        }
        update.wanted = self.catalog.unknown_subjects(&report.tags);
        if is_current && (report.info.is_some() || self.workers.sample_is_due(now, from, report.node)) {
            let priors = self.priors_for(from).into_iter().take(MAX_PRIORS);
            update.priors = priors.map(|(endpoint, rtt)| RoundTrip::new(endpoint, rtt)).collect();
            update.sample = self.sample(now, from);
        }
        update.view = self.view(now);
        let missing = if is_in_sync { Vec::new() } else { self.catalog.missing_from(&report.tags, MAX_TAGS) };
        if update.encode().is_none_or(|bytes| bytes.len() > limit) {
            // The cookie is enough: the sender reports again with it.
            update.view = Vec::new();
        }
        let plaintext = update.encode_with(missing, limit).ok_or(DropReason::Oversized)?;
        let answer = self.cipher.seal_with(datagram.key, DatagramKind::Update, &plaintext);
        self.sends.extend(answer.map(|answer| (from, answer)));
        Ok(report.node)
    }

    /// Takes in a Report from an address that has shown that it receives. Returns whether it is newer than the last one from there;
    /// `false` if no last one is kept.
    fn record_report(
        &mut self,
        now: Instant,
        from: SocketAddr,
        report: &Report,
        key: KeyId,
        update: &mut Update,
    ) -> Result<bool, DropReason> {
        if report.node == self.node {
            self.changes.push(Change::OwnNameConflict(from));
            return Ok(false);
        }
        if !self.config.core || report.core {
            return Ok(false);
        }
        let ip = from.ip().to_canonical();
        let allowed = &self.config.allow_reports;
        if !allowed.is_empty() && !allowed.iter().any(|network| network.contains(&ip)) {
            self.stats.count_drop(DropReason::NotAllowed);
            return Ok(false);
        }
        match self.workers.record(now, from, report, key) {
            Recorded::Stale => return Err(DropReason::Replayed),
            Recorded::Behind(generation) => {
                update.generation_floor = generation;
                return Ok(false);
            }
            Recorded::Full => {
                self.stats.count_drop(DropReason::TableFull);
                return Ok(false);
            }
            Recorded::Namesake(addr) => update.namesake = Some(addr),
            Recorded::Stored => {}
        }
        let mut failing = report.observations().filter(is_failing);
        let has_news = failing.any(|observation| !self.failing.contains(&observation.endpoint));
        self.summarise_within(if has_news { FAILURE_SUMMARY_INTERVAL } else { VIEW_INTERVAL });
        Ok(true)
    }

    fn take_items(&mut self, now: Instant, items: &[Vec<u8>]) {
        for item in items {
            match self.merge(now, item) {
                // This may be the only core member that the worker tells of a removal. If no record was dropped, the removal is
                // probably known everywhere else.
                Ok(Merged::Removal { node, dropped: true }) => self.spread_removal(now, node),
                Err(ItemError::Forged) => return,
                _ => {}
            }
        }
    }

    /// Addresses of other nodes.
    fn sample(&mut self, now: Instant, receiver: SocketAddr) -> Vec<SocketAddr> {
        if now >= self.sample.0 {
            self.sample = (now + SAMPLE_LIFETIME_PER_WORKER.mul_f64(self.workers.len() as f64), self.draw_sample(now));
        }
        self.sample.1.iter().copied().filter(|addr| *addr != receiver).collect()
    }

    /// Addresses of workers, from as many networks as possible.
    fn draw_sample(&self, now: Instant) -> Vec<SocketAddr> {
        let others = self.workers.iter().filter(|worker| !worker.behind_nat);
        let (mut settled, mut recent): (Vec<_>, Vec<_>) = others.partition(|worker| now >= worker.since + SETTLED);
        settled.shuffle(&mut rand::rng());
        recent.shuffle(&mut rand::rng());
        let (mut sample, mut rest): (Vec<SocketAddr>, Vec<SocketAddr>) = (Vec::new(), Vec::new());
        // One port of an IP address: several are one machine all the same.
        let mut seen: HashSet<IpAddr> = HashSet::new();
        let addrs = settled.into_iter().chain(recent).map(|worker| worker.addr);
        for addr in addrs.filter(|addr| seen.insert(addr.ip())) {
            let same = sample.iter().filter(|other| same_network(other.ip(), addr.ip())).count();
            if same < MAX_SAMPLE_PER_NETWORK && sample.len() < MAX_SAMPLE { sample.push(addr) } else { rest.push(addr) }
        }
        sample.extend(rest.into_iter().take(MAX_SAMPLE - sample.len()));
        sample
    }
}
