//! Detects another machine with this node's name.
//!
//! There is one rule: **a name is in conflict while a second address keeps using it in Reports and
//! their answers.** Cookies and echoes show that such a datagram is no replay. Two workers never
//! talk to each other, so the core member that hears both tells them
//! ([`Update::namesake`](crate::gossip::wire::Update::namesake)). Both machines report the
//! conflict, and both go on.
//!
//! A record with this node's name and another address shows no conflict, because this machine may
//! have signed it before it moved. It only makes its author a *rival*, to which this node sends
//! Reports. If none is answered, the rival was this node's former self, unless it signs on.
//!
//! Any holder of a reader keyring can use any name. So a conflict changes only what operators see,
//! unless the answer contains a [`proof`] that its sender holds the full keyring.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::Record;
use crate::engine::NodeId;
use crate::gossip::wire::Echo;
use crate::gossip::{KeyId, Keyring};

const QUESTION_INTERVAL: Duration = Duration::from_millis(500);
/// A rival is gone after so many questions in a row without a proof. With 30% loss in each
/// direction, 1 in 800 series is lost.
const MAX_UNANSWERED: u32 = 10;
/// A name conflict is over when there has been no sign of the other machine for this time.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq)]
pub(super) enum NameStep {
    /// Send a Report to the rival at this address.
    Ask(SocketAddr),
    RivalGone {
        addr: SocketAddr,
        generation: u64,
        /// The same address was given up before, with a lower generation. So a machine runs there,
        /// which this node cannot reach.
        has_restarted: bool,
    },
    ConflictOver,
}

#[derive(Default)]
pub(super) struct NameWatch {
    /// Where another machine has last used this node's name, and when the conflict is over.
    conflict: Option<(SocketAddr, Instant)>,
    rival: Option<Rival>,
    /// The address and the generation of the last rival that did not answer.
    gone: Option<(SocketAddr, u64)>,
}

struct Rival {
    record: Record,
    next_question: Instant,
    unanswered: u32,
    is_proven: bool,
}

impl NameWatch {
    /// Another machine has used this node's name. Returns whether a conflict begins.
    pub(super) fn used_at(&mut self, now: Instant, addr: SocketAddr) -> bool {
        self.conflict
            .replace((addr, now + CONFLICT_TIMEOUT))
            .is_none()
    }

    /// Takes a record with this node's name and another address. Only the newest such record
    /// counts, so that replays of older records cannot displace it.
    pub(super) fn suspect(&mut self, now: Instant, record: &Record) {
        match &mut self.rival {
            Some(rival)
                if (record.generation, record.version)
                    <= (rival.record.generation, rival.record.version) => {}
            Some(rival) if rival.record.gossip.first() == record.gossip.first() => {
                rival.record = record.clone();
            }
            _ => {
                self.rival = Some(Rival {
                    record: record.clone(),
                    next_question: now,
                    unanswered: 0,
                    is_proven: false,
                });
            }
        }
    }

    /// A question to this address was answered with a valid [`proof`].
    pub(super) fn proven(&mut self, addr: SocketAddr) {
        if let Some(rival) = self
            .rival
            .as_mut()
            .filter(|rival| rival.record.gossip.first() == Some(&addr))
        {
            (rival.unanswered, rival.is_proven) = (0, true);
        }
    }

    /// For a keyring that has lost a key, which may have signed the rival's record. A real machine
    /// sends its record again.
    pub(super) fn forget_rival(&mut self) {
        self.rival = None;
    }

    pub(super) fn due(&mut self, now: Instant) -> Option<NameStep> {
        if self.conflict.take_if(|(_, over)| now >= *over).is_some() {
            return Some(NameStep::ConflictOver);
        }
        let rival = self
            .rival
            .as_mut()
            .filter(|rival| now >= rival.next_question)?;
        (rival.next_question, rival.unanswered) = (now + QUESTION_INTERVAL, rival.unanswered + 1);
        let (addr, generation) = (*rival.record.gossip.first()?, rival.record.generation);
        if rival.unanswered <= MAX_UNANSWERED {
            return Some(NameStep::Ask(addr));
        }
        self.rival = None;
        let before = self.gone.replace((addr, generation));
        let has_restarted = before.is_some_and(|before| before.0 == addr && before.1 < generation);
        Some(NameStep::RivalGone {
            addr,
            generation,
            has_restarted,
        })
    }

    /// When to call [`NameWatch::due`].
    pub(super) fn next(&self) -> Option<Instant> {
        self.rival
            .iter()
            .map(|rival| rival.next_question)
            .chain(self.conflict.map(|(_, over)| over))
            .min()
    }

    /// The address of the other machine, during a conflict.
    pub(super) fn conflict(&self) -> Option<SocketAddr> {
        self.conflict.map(|(addr, _)| addr)
    }

    /// The record of a core member that has this node's name, and has proven that it runs.
    pub(super) fn namesake(&self) -> Option<&Record> {
        self.rival
            .as_ref()
            .filter(|rival| rival.is_proven)
            .map(|rival| &rival.record)
    }
}

/// A keyed hash that shows that the holder of a full keyring who advertises `addr` has received the
/// Report with this echo. The name and the address keep an attacker from getting the proof from
/// another core member. [`None`] with a reader keyring.
pub(super) fn proof(
    keyring: &Keyring,
    key: KeyId,
    node: NodeId,
    addr: SocketAddr,
    echo: Echo,
) -> Option<[u8; 8]> {
    let key = keyring
        .keys()
        .iter()
        .find(|candidate| candidate.id() == key)?;
    key.derive_core(
        "name proof 1",
        &format!("{node} {addr} {}", u64::from_be_bytes(echo)),
    )?
    .first_chunk()
    .copied()
}
