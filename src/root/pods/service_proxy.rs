//! Finds out whether this node's kube-proxy, or the CNI in its place, still sends pods to a failed apiserver
//! that the Service `kubernetes` no longer lists. It usually follows the list within a second. After a
//! restore of etcd, it can keep the old addresses until it is restarted.
//!
//! A *trial* dials the ClusterIP many times. A rule notes where each dial would go, and drops it, so no
//! packet leaves the node. The rule stays between trials, because each change of nftables makes a running
//! `iptables-restore` start over.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::time::Instant;

use super::plan::SteeringPlan;
use crate::root::redirect::nftables::HeaderSide::Destination;
use crate::root::redirect::nftables::{Field, Hook, SetKey, SetOperation, Table};
use crate::root::redirect::rules::{FIRST, tcp};

/// Marks the dials of a trial. Unlike a firewall mark, a priority means nothing to kube-proxy and CNIs.
pub(super) const TRIAL_PRIORITY: u32 = 0x7072_6d73;
/// kube-proxy chooses at random. So many dials miss one of five endpoints less than once in 10^12 trials.
const DIALS: usize = 128;
/// The nftables set of the destinations of the last trial.
const REACHED: &str = "reached";
const REACHED_EXPIRY: Duration = Duration::from_secs(2);
const TRIAL_INTERVAL: Duration = Duration::from_secs(3);
/// A kube-proxy that must fail over itself follows the list within this time.
const LAG_TIME: Duration = Duration::from_secs(30);

pub(super) struct ServiceProxy {
    /// The unlisted apiservers to which the Service was seen to lead no more.
    pub(super) dropped: BTreeSet<SocketAddr>,
    /// The failed and unlisted apiservers that the last trial has reached, and since when there are such.
    reached: Option<(Instant, BTreeSet<SocketAddr>)>,
    next_trial: Instant,
    may_have_table: bool,
}

impl ServiceProxy {
    pub(super) fn new() -> ServiceProxy {
        ServiceProxy {
            dropped: BTreeSet::new(),
            reached: None,
            next_trial: Instant::now(),
            may_have_table: true,
        }
    }

    /// Makes a trial if one is due.
    pub(super) fn update(&mut self, plan: &SteeringPlan) {
        self.dropped
            .retain(|address| plan.apiservers.contains(address) && !plan.listed.contains(address));
        let suspects = &(&plan.avoided - &plan.listed) - &self.dropped;
        if suspects.is_empty() {
            self.reached = None;
            self.may_have_table = self.may_have_table && remove_table(plan.cluster_ip).is_err();
            return;
        } else if Instant::now() < self.next_trial {
            return;
        }
        self.next_trial = Instant::now() + TRIAL_INTERVAL;
        self.may_have_table = true;
        // A trial that reaches no known apiserver shows nothing, so pods stay steered. Some CNIs translate the
        // ClusterIP only at the interface.
        let reached = trial(plan.cluster_ip, &plan.apiservers).unwrap_or_default();
        if !reached.is_empty() {
            self.dropped.extend(&suspects - &reached);
        }
        let since = self
            .reached
            .take()
            .map_or(Instant::now(), |(since, _)| since);
        if !suspects.is_disjoint(&reached) {
            self.reached = Some((since, &suspects & &reached));
        }
    }

    /// The failed and unlisted apiservers to which the Service has led for longer than is usual.
    pub(super) fn misrouted(&self) -> BTreeSet<SocketAddr> {
        match &self.reached {
            Some((since, addresses)) if since.elapsed() >= LAG_TIME => addresses.clone(),
            _ => BTreeSet::new(),
        }
    }
}

pub(super) fn remove_table(cluster_ip: SocketAddr) -> io::Result<()> {
    let table = table(cluster_ip);
    if table.exists()? {
        table.remove()?;
    }
    Ok(())
}

fn table(cluster_ip: SocketAddr) -> Table {
    let mut table = Table::named("prismesh-service", cluster_ip.ip());
    table.set(REACHED, SetKey::Socket, REACHED_EXPIRY);
    table.chain("postrouting", ("filter", Hook::Postrouting, FIRST));
    let rule = tcp(&table)
        .is(Field::Priority, &TRIAL_PRIORITY.to_ne_bytes())
        .change(REACHED, SetOperation::Update, Field::Socket(Destination))
        .drop();
    table.add("postrouting", "the root service tests the Service", &rule);
    table
}

/// Those of `apiservers` to which the ClusterIP leads.
fn trial(cluster_ip: SocketAddr, apiservers: &[SocketAddr]) -> io::Result<BTreeSet<SocketAddr>> {
    let table = table(cluster_ip);
    if !table.exists()? {
        table.overwrite(REACHED, &[])?;
    }
    for _ in 0..DIALS {
        let socket = Socket::new(
            Domain::for_address(cluster_ip),
            Type::STREAM.nonblocking(),
            None,
        )?;
        socket.set_priority(TRIAL_PRIORITY)?;
        // The SYN has passed the rules when this returns.
        let _ = socket.connect(&cluster_ip.into());
    }
    let mut reached = BTreeSet::new();
    for address in apiservers {
        if table.contains(REACHED, *address)? {
            reached.insert(*address);
        }
    }
    Ok(reached)
}
