//! Decides how far this node trusts a Report that arrives.
//!
//! | [`ReportClass`] | enters the worker table | its signed items are merged | answer | rate limit |
//! |---|---|---|---|---|
//! | `Unproven` | no | no | no longer than the Report | [`STRICT_LIMIT`] |
//! | `Replayed`, `Behind` | no | yes | no longer than the Report | [`STRICT_LIMIT`] |
//! | `OwnName`, `Untracked`, `Refused` | no | yes | full | [`STRICT_LIMIT`] |
//! | `Fresh` | yes | yes | full | [`REPORT_LIMIT`]; with signed items a [`STRICT_LIMIT`] of its own |
//!
//! Above its rate limit, a Report gets an answer that is no longer than itself, and its signed items
//! are not merged. Silence would let an attacker cut off any node, by using up the limit of that
//! node's address. Only the exact copy of a recent Report gets no answer then.
//!
//! A valid cookie shows that the sender receives at its source address. An attacker can therefore
//! neither invent nodes at the addresses of others, nor use this node to amplify traffic.
//!
//! An answer is sealed with the key of its Report, so that nodes at different steps of a rotation
//! understand each other.

use std::collections::HashSet;
use std::hash::BuildHasher as _;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::time::Instant;

use super::limiter::{REPORT_LIMIT, RateLimiter, STRICT_LIMIT};
use super::summary::same_network;
use super::{DropReason, LocalNode, ReportClass, WorkerTable};
use crate::gossip::crypto::{Cookie, Cookies};
use crate::gossip::wire::{MAX_SAMPLE, Report};

/// The cost of a sample grows with the number of workers, and so does the time for which it is
/// reused: a second with 5,000.
const SAMPLE_LIFETIME_PER_WORKER: Duration = Duration::from_micros(200);
/// Nodes that have reported for this long go into a sample before others.
const SETTLED: Duration = Duration::from_secs(600);
/// Maximum number of addresses of one network in a sample, as long as other networks have addresses
/// left.
const MAX_SAMPLE_PER_NETWORK: usize = 2;
/// Maximum number of Reports whose copies are recognised.
const MAX_RECENT: usize = 3_584;

pub(super) struct Responder {
    cookies: Cookies,
    /// For all datagrams that may be replays with a forged source address.
    unproven: RateLimiter,
    /// For fresh Reports with signatures to check. Replays cannot use up their share.
    with_items: RateLimiter,
    /// For the ordinary Reports of workers.
    ordinary: RateLimiter,
    /// Hashes of recent Reports with their source addresses.
    recent: HashSet<u64>,
    sample: Vec<SocketAddr>,
    sample_expires: Instant,
    rng: StdRng,
}

impl Responder {
    pub(super) fn new(now: Instant, mut rng: StdRng) -> Responder {
        Responder {
            cookies: Cookies::new(now, rng.random()),
            unproven: RateLimiter::new(now, STRICT_LIMIT),
            with_items: RateLimiter::new(now, STRICT_LIMIT),
            ordinary: RateLimiter::new(now, REPORT_LIMIT),
            recent: HashSet::new(),
            sample: Vec::new(),
            sample_expires: now,
            rng,
        }
    }

    pub(super) fn cookie_for(&self, now: Instant, addr: SocketAddr) -> Cookie {
        self.cookies.cookie_for(now, addr)
    }

    /// Remembers a Report. Returns whether the same has come from this address a short time ago.
    pub(super) fn is_copy(&mut self, from: SocketAddr, plaintext: &[u8]) -> bool {
        if self.recent.len() >= MAX_RECENT {
            self.recent.clear();
        }
        let hash = self.recent.hasher().hash_one((from, plaintext));
        !self.recent.insert(hash)
    }

    /// Classifies a Report. A fresh Report is stored in the table of workers.
    pub(super) fn classify(
        &self,
        now: Instant,
        from: SocketAddr,
        report: &Report,
        me: &LocalNode,
        workers: &mut WorkerTable,
    ) -> ReportClass {
        let allowed = &me.config.allow_reports;
        if !self.cookies.is_valid(now, from, report.cookie) {
            ReportClass::Unproven
        } else if report.node == me.node {
            ReportClass::OwnName
        } else if report.core || !me.config.core {
            ReportClass::Untracked
        } else if !allowed.is_empty()
            && !allowed
                .iter()
                .any(|network| network.contains(&from.ip().to_canonical()))
        {
            ReportClass::Refused(DropReason::NotAllowed)
        } else {
            workers.record(now, from, report)
        }
    }

    /// Counts a Report against the rate limit of its class. Returns whether it is within that limit.
    pub(super) fn admits(
        &mut self,
        now: Instant,
        from: SocketAddr,
        class: ReportClass,
        report: &Report,
    ) -> bool {
        let limiter = match class {
            ReportClass::Fresh { .. } if report.items.is_empty() => &mut self.ordinary,
            ReportClass::Fresh { .. } => &mut self.with_items,
            // No earlier Report of the sender is kept to compare with, so this one may be a replay.
            _ => &mut self.unproven,
        };
        limiter.admits(now, from.ip(), &mut self.rng)
    }

    /// The same for another datagram that may be a replay, and has signatures to check.
    pub(super) fn admits_unproven(&mut self, now: Instant, from: SocketAddr) -> bool {
        self.unproven.admits(now, from.ip(), &mut self.rng)
    }

    /// Addresses of other workers, which the receiver can ask if it loses the core.
    pub(super) fn sample(
        &mut self,
        now: Instant,
        receiver: SocketAddr,
        workers: &WorkerTable,
    ) -> Vec<SocketAddr> {
        if now >= self.sample_expires {
            self.sample = self.draw_sample(now, workers);
            self.sample_expires = now + SAMPLE_LIFETIME_PER_WORKER.mul_f64(workers.len() as f64);
        }
        self.sample
            .iter()
            .copied()
            .filter(|addr| *addr != receiver)
            .collect()
    }

    /// Draws from as many networks as possible, and one port of each IP address, so that one
    /// machine cannot fill the sample.
    fn draw_sample(&mut self, now: Instant, workers: &WorkerTable) -> Vec<SocketAddr> {
        let mut candidates: Vec<_> = workers.iter().filter(|worker| !worker.behind_nat).collect();
        candidates.shuffle(&mut self.rng);
        candidates.sort_by_key(|worker| now < worker.since + SETTLED);
        let (mut sample, mut rest, mut seen) =
            (Vec::<SocketAddr>::new(), Vec::new(), HashSet::new());
        for addr in candidates
            .into_iter()
            .map(|worker| worker.addr)
            .filter(|addr| seen.insert(addr.ip()))
        {
            let same = sample
                .iter()
                .filter(|other| same_network(other.ip(), addr.ip()))
                .count();
            if same < MAX_SAMPLE_PER_NETWORK && sample.len() < MAX_SAMPLE {
                sample.push(addr);
            } else {
                rest.push(addr);
            }
        }
        sample.into_iter().chain(rest).take(MAX_SAMPLE).collect()
    }
}
