//! Detects that this node lacks gossip, and describes the symptoms for the log and the node's verdict.
//!
//! A node without any live peer is isolated, which is a warning after seconds. After five minutes
//! without an answer of a control-plane node, it is degraded even if workers report to it, because it
//! would hear of lost etcd too late for its leaders.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::Record;
use super::contacts::{Contacts, Identity};
use super::crypto::OpenError;
use super::stats::DropReason;
use crate::engine::policy::LASTING_FAULT_TIME;
use crate::protection::verdict::{Finding, Level};
use crate::support::text::list;

/// A node is isolated after this time without a live peer.
const ISOLATION_DELAY: Duration = Duration::from_secs(10);
/// How long a failure to decrypt or send a datagram is remembered. Meanwhile, the warning that this
/// node has no gossip peer quotes the failure, and further failures are not logged.
const ERROR_LIFETIME: Duration = Duration::from_secs(60);
const MAX_NAMED_ADDRESSES: usize = 3;

pub(super) struct IsolationWatch {
    last_connected: Instant,
    /// When this node last had the answers of the control plane, or had no reason to expect any.
    last_answered: Instant,
    has_peer: bool,
    current: Option<Finding>,
    /// The time and text of a recent failure to decrypt or send a datagram.
    error: Option<(Instant, String)>,
}

impl IsolationWatch {
    pub(super) fn new(now: Instant) -> IsolationWatch {
        IsolationWatch {
            last_connected: now,
            last_answered: now,
            has_peer: false,
            current: None,
            error: None,
        }
    }

    pub(super) fn problem(&self) -> Option<&Finding> {
        self.current.as_ref()
    }

    /// The problem, if this node has no live peer at all.
    pub(super) fn current(&self) -> Option<&Finding> {
        self.problem().filter(|_| !self.has_peer)
    }

    pub(super) fn handle_unreadable(&mut self, now: Instant, from: SocketAddr, error: OpenError) {
        // Ignore a datagram without a key ID, which is probably from another program. To avoid
        // flooding the log, also return if an error was recorded recently.
        let (Some(key), None) = (error.key, self.recent_error(now)) else {
            return;
        };
        let text = match error.reason {
            DropReason::UnknownKey => format!("datagrams from {from} use the unknown key {key}"),
            _ => format!(
                "datagrams from {from} use the known key {key}, but cannot be decrypted, as with \
                 another value of the setting `cluster`"
            ),
        };
        // The receiving node must log this error: the sender gets no reply, so it cannot tell what
        // is wrong.
        warn!("{text}");
        self.error = Some((now, text));
    }

    pub(super) fn handle_send_error(&mut self, now: Instant, to: SocketAddr, error: &io::Error) {
        if self.recent_error(now).is_none() {
            self.error = Some((now, format!("sending to {to} fails: {error}")));
        }
    }

    pub(super) fn check(
        &mut self,
        now: Instant,
        own: &Record,
        contacts: &Contacts,
        has_peer: bool,
    ) {
        self.has_peer = has_peer;
        if !misses_control_plane(now, own, contacts) {
            self.last_answered = now;
        }
        let is_lasting = now >= self.last_answered + LASTING_FAULT_TIME;
        let found = match has_peer && !is_lasting {
            true => None,
            false => self.describe(now, own, contacts),
        };
        let Some(mut found) = found else {
            self.last_connected = now;
            if self.current.is_some() {
                info!("gossip works again");
            }
            self.current = None;
            return;
        };
        if is_lasting {
            found.level = Level::Degraded;
        }
        if now >= self.last_connected + ISOLATION_DELAY {
            if self.current.is_none() && !has_peer {
                warn!("this node is isolated: {}", found.reason);
            }
            self.current = Some(found);
        }
    }

    /// Explains why this node is in contact with no control-plane node. Returns [`None`] if this is
    /// itself a control-plane node and knows of no other node, which is not a fault.
    fn describe(&self, now: Instant, own: &Record, contacts: &Contacts) -> Option<Finding> {
        let (mut workers, mut silent) = (Vec::new(), Vec::new());
        for (address, identity) in contacts.identities() {
            match identity {
                Identity::Worker => workers.push(address),
                Identity::Unknown | Identity::ControlPlane(_) => silent.push(address),
                Identity::Alias => {}
            }
        }

        // Mention workers that answer first, because they may really be control-plane nodes. A node
        // behind NAT does not have its apiserver's address on any interface, and so runs as a
        // worker.
        let (mut observation, remedy) = if !workers.is_empty() {
            let mut observation = format!("only workers answer: {}", name_some(&workers));
            if !silent.is_empty() {
                observation = format!("{observation}, and no answer from {}", name_some(&silent));
            }
            let remedy = "check the control-plane nodes. If one runs as a worker, because it does not \
                          have its apiserver's address (as behind NAT), set `apiservers` there";
            (observation, remedy.to_owned())
        } else if let Some(first) = silent.first() {
            let remedy = format!(
                "the cause is unknown: check those machines, their agents and logs, and then \
                 open UDP port {} in both directions",
                first.port()
            );
            (format!("no answer from {}", name_some(&silent)), remedy)
        } else if contacts
            .seeds
            .as_ref()
            .is_some_and(|seeds| seeds.is_empty())
        {
            let remedy = "check the names in `seeds`";
            ("no seed has an address".to_owned(), remedy.to_owned())
        } else if own.is_control_plane() {
            return None;
        } else {
            let remedy = "set `seeds` to the address of any other node";
            ("no other node is known".to_owned(), remedy.to_owned())
        };
        if let Some(error) = self.recent_error(now) {
            observation = format!("{observation}, and {error}");
        }
        Some(Finding::warning(observation, remedy))
    }

    fn recent_error(&self, now: Instant) -> Option<&str> {
        let (at, text) = self.error.as_ref()?;
        (now < *at + ERROR_LIFETIME).then_some(text)
    }
}

/// Whether no control-plane node answers, although one should. A control-plane node may be the
/// cluster's only one, so it misses the others only while a seed is silent.
fn misses_control_plane(now: Instant, own: &Record, contacts: &Contacts) -> bool {
    let is_silent_seed = |(address, identity): (SocketAddr, &Identity)| {
        contacts.is_seed(address)
            && matches!(identity, Identity::Unknown | Identity::ControlPlane(_))
    };
    contacts.live(now).next().is_none()
        && (!own.is_control_plane() || contacts.identities().any(is_silent_seed))
}

fn name_some(addresses: &[SocketAddr]) -> String {
    let (named, others) = addresses.split_at(addresses.len().min(MAX_NAMED_ADDRESSES));
    match others.len() {
        0 => list(named),
        more => format!("{} and {more} more", list(named)),
    }
}
