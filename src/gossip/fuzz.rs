//! Entry points of the fuzz targets in `tests/fuzz`: they pass in what was sealed or signed, as a
//! holder of a key could send it.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::time::Instant;

use super::core::{Reassembler, decode_message};
use super::crypto::{DatagramKind, Keyring, OpenedDatagram};
use super::exchange::{Exchange, ExchangeConfig};
use super::stats::Stats;
use super::wire::{CoreMessage, Item, decode_item};
use super::{LocalState, SavedState, codec};
use crate::engine::event::{AgentState, Role};
use crate::engine::policy;

/// A core member that receives datagrams, but does not run chitchat.
pub struct Receiver {
    reassembler: Reassembler,
    exchange: Exchange,
    stats: Arc<Stats>,
    now: Instant,
}

impl Default for Receiver {
    fn default() -> Receiver {
        let (now, keyring) = (Instant::now(), Keyring::random());
        let config = ExchangeConfig {
            cluster: "fuzz".to_owned(),
            name: "fuzz".to_owned(),
            core: true,
            names_per_address: policy::COUNTED_NODES_PER_ADDRESS,
            allow_reports: Vec::new(),
        };
        let local = LocalState {
            role: Role::ControlPlane,
            agent: AgentState::Running,
            endpoints: Vec::new(),
            health: Default::default(),
        };
        let mut exchange = Exchange::new(now, config, keyring, local, rand::make_rng());
        exchange.begin(now, 1, SocketAddr::from((Ipv4Addr::new(10, 0, 0, 1), 7447)));
        Receiver {
            reassembler: Reassembler::default(),
            stats: exchange.stats(),
            exchange,
            now,
        }
    }
}

impl Receiver {
    /// Takes the plaintext of a datagram among core members. Returns what chitchat would get.
    pub fn take_core(&mut self, plaintext: &[u8]) -> Option<chitchat::ChitchatMessage> {
        let message = self.reassembler.take(self.now, plaintext, &self.stats);
        decode_message(&CoreMessage::decode(&message.ok()??)?.message)
    }

    /// Takes the plaintext of a datagram, as each kind.
    pub fn take(&mut self, plaintext: &[u8]) {
        let from = SocketAddr::from((Ipv4Addr::new(10, 0, 0, 2), 7447));
        self.take_core(plaintext);
        for kind in DatagramKind::ALL {
            let key = self.exchange.catalog().keyring().primary().id();
            let _ = self.exchange.receive(
                self.now,
                from,
                &OpenedDatagram {
                    kind,
                    key,
                    plaintext: plaintext.to_vec(),
                },
            );
        }
        self.exchange.tick(self.now);
        while self.exchange.next_event().is_some() {}
    }
}

/// Whether this is gossip's part of the peer cache.
pub fn cache(plaintext: &[u8]) -> bool {
    codec::decode::<SavedState>(plaintext).is_some()
}

/// Decodes the body of a signed item, as one of the two kinds.
pub fn item(kind: u8, body: &[u8]) -> Option<Item> {
    decode_item(kind % 2 + 1, body)
}
