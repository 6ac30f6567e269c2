//! An agent of a later build: the current agent with a later format version in its signed items.
//!
//! Only its socket differs. It opens outgoing datagrams, raises the version of the agent's own
//! signed items and seals them again. Split and compressed messages are joined first. Of chitchat's
//! format it knows only where an item begins. Messages of an unknown form pass unchanged.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use prismesh::internal::engine::NodeId;
use prismesh::internal::gossip::Keyring;
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind, MAX_PLAINTEXT};
use prismesh::internal::gossip::wire::{CoreMessage, FORMAT, Report, SignedItem, Update};
use prismesh::internal::world::{BoxFuture, Datagram, DatagramSocket, Received};

use crate::sim::model::addresses::CLUSTER;
use crate::sim::model::world::host::Host;

/// A version that this build cannot read.
const LATER: u8 = FORMAT + 1;
/// Kinds of packets, by their first byte.
const WHOLE: u8 = 1;
const PART: u8 = 2;
/// Length of a part's header: kind, message, index and count.
const PART_HEAD: usize = 7;
/// chitchat's messages that carry records, and its maximum length of a block and of a message.
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
const BLOCK: usize = 16_384;
const MESSAGE: usize = 64 * 1024;

pub(crate) struct LaterBuild {
    host: Host,
    of: Arc<Translator>,
}

struct Translator {
    cipher: DatagramCipher,
    keyring: Keyring,
    own: String,
    /// Parts of messages whose last part has not been sent yet.
    waiting: Mutex<Waiting>,
}

type Waiting = BTreeMap<(SocketAddr, u32), Vec<Vec<u8>>>;

impl LaterBuild {
    pub(crate) fn new(host: Host, name: &str, keyring: &Keyring) -> LaterBuild {
        let cipher = DatagramCipher::new(keyring, CLUSTER);
        let own = NodeId::of(name).as_str().to_owned();
        LaterBuild {
            host,
            of: Arc::new(Translator {
                cipher,
                keyring: keyring.clone(),
                own,
                waiting: Mutex::default(),
            }),
        }
    }
}

impl Datagram for LaterBuild {
    fn bind(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        Box::pin(async move {
            let socket = Datagram::bind(&self.host, addr).await?;
            Ok(Box::new(LaterBuildSocket {
                socket,
                of: self.of.clone(),
            }) as Box<dyn DatagramSocket>)
        })
    }

    fn source_address_for(&self, to: SocketAddr) -> io::Result<IpAddr> {
        Datagram::source_address_for(&self.host, to)
    }
}

struct LaterBuildSocket {
    socket: Box<dyn DatagramSocket>,
    of: Arc<Translator>,
}

impl DatagramSocket for LaterBuildSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn send<'a>(&'a self, to: SocketAddr, bytes: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            for datagram in self.of.translated(to, bytes) {
                self.socket.send(to, &datagram).await?;
            }
            Ok(())
        })
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<Received>> {
        self.socket.receive(buffer)
    }
}

impl Translator {
    /// The datagrams to send instead. There are none while parts of the message are missing.
    fn translated(&self, to: SocketAddr, datagram: &[u8]) -> Vec<Vec<u8>> {
        let Ok(opened) = self.cipher.open(datagram) else {
            return vec![datagram.to_vec()];
        };
        let plaintext = opened.plaintext;
        let raised = match (opened.kind, plaintext.first()) {
            (DatagramKind::Update, _) => self.raised_update(&plaintext),
            (DatagramKind::Report, _) => self.raised_report(&plaintext),
            (DatagramKind::Core, Some(&WHOLE)) => self
                .raised_packet(&plaintext[1..])
                .map(|packet| [&[WHOLE], packet.as_slice()].concat()),
            (DatagramKind::Core, Some(&PART)) => return self.part(to, plaintext),
            _ => None,
        };
        match raised {
            None => vec![datagram.to_vec()],
            // A real later build would split this message. Here the message is lost, and gossip
            // sends it again.
            Some(plaintext) if plaintext.len() > MAX_PLAINTEXT => Vec::new(),
            Some(plaintext) => self
                .cipher
                .seal(opened.kind, &plaintext)
                .into_iter()
                .collect(),
        }
    }

    /// An Update in which this node's own items have the later version.
    fn raised_update(&self, plaintext: &[u8]) -> Option<Vec<u8>> {
        let mut update = Update::decode(plaintext)?;
        update
            .items
            .iter_mut()
            .chain([&mut update.view])
            .for_each(|item| self.raise(item));
        update.encode()
    }

    fn raised_report(&self, plaintext: &[u8]) -> Option<Vec<u8>> {
        let mut report = Report::decode(plaintext)?;
        report.items.iter_mut().for_each(|item| self.raise(item));
        report.encode()
    }

    /// A packet between core members in which this node's own items have the later version.
    fn raised_packet(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let mut core = CoreMessage::decode(packet)?;
        self.raise(&mut core.record);
        match raised_message(&core.message, &self.own) {
            Some(raised) => core.message = raised,
            None if core.record.is_empty() => return None,
            None => {}
        }
        core.encode()
    }

    fn raise(&self, item: &mut [u8]) {
        let signed = SignedItem::verify(item, &self.keyring, CLUSTER);
        if signed.is_ok_and(|signed| signed.item.node().as_str() == self.own) {
            item[0] = LATER;
        }
    }

    fn part(&self, to: SocketAddr, plaintext: Vec<u8>) -> Vec<Vec<u8>> {
        let Some([_, a, b, c, d, _, count]) = plaintext.first_chunk::<PART_HEAD>().copied() else {
            return Vec::new();
        };
        let key = (to, u32::from_be_bytes([a, b, c, d]));
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let parts = waiting.entry(key).or_default();
        parts.push(plaintext);
        if parts.len() < usize::from(count) {
            return Vec::new();
        }
        let parts = waiting.remove(&key).unwrap_or_default();
        drop(waiting);
        let parts = self.raised_parts(&parts).unwrap_or(parts);
        parts
            .iter()
            .filter_map(|plaintext| self.cipher.seal(DatagramKind::Core, plaintext))
            .collect()
    }

    /// The message in as many parts; [`None`] if it has no record of this node, or no longer fits.
    fn raised_parts(&self, parts: &[Vec<u8>]) -> Option<Vec<Vec<u8>>> {
        let compressed: Vec<u8> = parts
            .iter()
            .flat_map(|plaintext| &plaintext[PART_HEAD..])
            .copied()
            .collect();
        let packet = zstd::bulk::decompress(&compressed, MESSAGE).ok()?;
        let raised = zstd::bulk::compress(&self.raised_packet(&packet)?, 1).ok()?;
        let each = raised.len().div_ceil(parts.len());
        let fits = each <= MAX_PLAINTEXT - PART_HEAD && raised.len().div_ceil(each) == parts.len();
        let heads = parts.iter().map(|plaintext| &plaintext[..PART_HEAD]);
        fits.then(|| {
            heads
                .zip(raised.chunks(each))
                .map(|(head, bytes)| [head, bytes].concat())
                .collect()
        })
    }
}

/// A message of chitchat in which this node's record, if there is one, has the later version.
fn raised_message(message: &[u8], own: &str) -> Option<Vec<u8>> {
    let mut input = Input {
        bytes: message,
        at: 4,
    };
    match *message.get(3)? {
        SYN_ACK => input.digests()?,
        ACK => {}
        _ => return None,
    }
    let mut raised = message[..input.at].to_vec();
    let mut stream = input.stream()?;
    let records = Input {
        bytes: &stream,
        at: 0,
    }
    .records_of(own)?;
    for at in &records {
        raise_text(stream.get_mut(*at..*at + 2)?)?;
    }
    for block in stream.chunks(BLOCK) {
        let compressed = zstd::bulk::compress(block, 1).ok()?;
        let (kind, block) = if compressed.len() < block.len() {
            (1, compressed.as_slice())
        } else {
            (2, block)
        };
        raised.push(kind);
        raised.extend(u16::try_from(block.len()).ok()?.to_le_bytes());
        raised.extend_from_slice(block);
    }
    raised.push(0);
    (!records.is_empty()).then_some(raised)
}

const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// The first byte is in the first two base64 characters.
fn raise_text(signs: &mut [u8]) -> Option<()> {
    let low = BASE64.iter().position(|sign| *sign == signs[1])? & 0b1111;
    signs[0] = BASE64[usize::from(LATER >> 2)];
    signs[1] = BASE64[usize::from(LATER & 0b11) << 4 | low];
    Some(())
}

struct Input<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Input<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let taken = self.bytes.get(self.at..self.at.checked_add(count)?)?;
        self.at += count;
        Some(taken)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take(1).map(|byte| byte[0])
    }

    fn sized(&mut self) -> Option<&'a [u8]> {
        let length = self.take(2)?;
        self.take(usize::from(u16::from_le_bytes([length[0], length[1]])))
    }

    fn id(&mut self) -> Option<&'a [u8]> {
        let name = self.sized()?;
        self.take(8)?;
        let ip = if self.u8()? == 4 { 4 } else { 16 };
        self.take(ip + 2)?;
        Some(name)
    }

    fn digests(&mut self) -> Option<()> {
        let count = self.take(2)?;
        for _ in 0..u16::from_le_bytes([count[0], count[1]]) {
            self.id()?;
            self.take(3 * 8)?;
        }
        Some(())
    }

    /// The records in the message, without the blocks that contain them.
    fn stream(&mut self) -> Option<Vec<u8>> {
        let mut stream = Vec::new();
        loop {
            match self.u8()? {
                0 => return Some(stream),
                1 => stream.extend(zstd::bulk::decompress(self.sized()?, BLOCK).ok()?),
                _ => stream.extend_from_slice(self.sized()?),
            }
        }
    }

    /// Offsets of this node's records.
    fn records_of(mut self, own: &str) -> Option<Vec<usize>> {
        let (mut found, mut ours) = (Vec::new(), false);
        while self.at < self.bytes.len() {
            match self.u8()? {
                0 => {
                    ours = self.id()? == own.as_bytes();
                    self.take(2 * 8)?;
                }
                1 => {
                    let record = self.sized()?.starts_with(format!("s{own}.").as_bytes());
                    let at = self.at + 2;
                    let length = self.sized()?.len();
                    found.extend((ours && record && length >= 2).then_some(at));
                    self.take(8 + 1)?;
                }
                _ => drop(self.take(8)?),
            }
        }
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_format_is_the_first_byte_in_base64() {
        // Version 1 and twelve more bits.
        let mut signs = *b"AQ";
        raise_text(&mut signs).expect("base64");
        assert_eq!(&signs, b"Ag");
        let mut signs = *b"Af";
        raise_text(&mut signs).expect("base64");
        assert_eq!(&signs, b"Av");
    }
}
