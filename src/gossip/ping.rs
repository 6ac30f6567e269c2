//! Asks a node whether it answers, for `doctor`. The Report has no valid cookie, so it changes
//! nothing at the receiver.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::time::timeout;

use super::crypto::{DatagramCipher, DatagramKind, Keyring, MAX_DATAGRAM, UNSET};
use super::wire::{Item, Report, SignedItem, Update};
use crate::engine::{Endpoint, NodeId};
use crate::world::Datagram;

const ATTEMPTS: u32 = 3;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(700);

/// The size of the datagram that is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Size {
    Smallest,
    /// [`MAX_DATAGRAM`]. Only its answer has room for records.
    Largest,
}

/// Returns the apiservers in the answer; [`None`] without an answer.
pub(crate) async fn ping(
    network: &dyn Datagram,
    keyring: &Keyring,
    cluster: &str,
    to: SocketAddr,
    size: Size,
) -> Option<Vec<Endpoint>> {
    let any = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = network.bind(SocketAddr::new(any, 0)).await.ok()?;
    let cipher = DatagramCipher::new(keyring, cluster);
    // A Report without any cookie is padded.
    let cookie = if size == Size::Largest {
        UNSET
    } else {
        rand::random()
    };
    let report = Report {
        echo: rand::random(),
        cookie,
        ..Report::new(NodeId::of("prismesh doctor"), 1, 1)
    };
    let datagram = cipher.seal(DatagramKind::Report, &report.encode()?)?;
    let mut buffer = [0; MAX_DATAGRAM];
    for _ in 0..ATTEMPTS {
        socket.send(to, &datagram).await.ok()?;
        let Ok(Ok(received)) = timeout(ANSWER_TIMEOUT, socket.receive(&mut buffer)).await else {
            continue;
        };
        let opened = buffer
            .get(..received.length)
            .and_then(|answer| cipher.open(answer).ok());
        if let Some(update) = opened
            .and_then(|opened| Update::decode(&opened.plaintext))
            .filter(|one| one.echo == report.echo)
        {
            let endpoints = |item: &Vec<u8>| match SignedItem::verify(item, keyring, cluster)
                .map(|signed| signed.item)
            {
                Ok(Item::Record(record)) => record.endpoints,
                _ => Vec::new(),
            };
            return Some(update.items.iter().flat_map(endpoints).collect());
        }
    }
    None
}
