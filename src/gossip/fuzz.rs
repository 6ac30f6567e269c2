//! The entry point of the fuzz target `datagram`.

use std::net::SocketAddr;

use tokio::time::Instant;

use super::cookies::Header;
use super::crypto::{Cipher, Keyring, Kind};
use super::protocol::GossipProtocol;
use super::{GossipSettings, membership};

/// Sends `body` to a control-plane node in each kind of datagram. The encryption, signatures and
/// anti-replay fields are valid, so that the fuzzed bytes reach the parsers.
pub fn receive(keyring: &Keyring, body: &[u8]) {
    let settings = GossipSettings {
        cluster: "fuzz".to_owned(),
        name: "fuzz".to_owned(),
        apiservers: vec![SocketAddr::from(([10, 0, 0, 1], 6443))],
        advertise: None,
        pause: tokio::sync::watch::Sender::default(),
        keyring: keyring.clone(),
    };
    let (now, from) = (Instant::now(), SocketAddr::from(([10, 0, 0, 2], 7447)));
    let cipher = Cipher::new(keyring, &settings.cluster);
    let mut node = GossipProtocol::new(now, &settings, false);
    node.contacts.add(now, [&from]);
    let nonce = node.contacts.take_due(0)[0].1;
    let mut send = |kind, plaintext: &[u8]| {
        let answer = node.receive(now, from, None, &cipher.seal(None, kind, plaintext).ok()?)?;
        Some(cipher.open(&answer).expect("a valid answer").plaintext)
    };

    let retry = send(Kind::Report, &Header::default().join(&[])).expect("a retry");
    send(Kind::Report, &[&retry, body].concat());
    send(Kind::Update, &[&[1], &nonce[..], body].concat());
    send(Kind::Referral, &[&nonce, body].concat());
    for kind in Kind::ALL {
        send(kind, body);
    }
    membership::decode(body);
    node.tick(now);
    node.news(now);
    node.take_transmits(now);
}
