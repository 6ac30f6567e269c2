//! Encryption of single datagrams.
//!
//! ```text
//! format 1 | kind 1 | key id 4 | nonce 24 | ciphertext | tag 16
//! ```
//!
//! Reports and Updates are sealed with a key that all nodes have, traffic between core members with
//! a key that only full keyrings contain. The cluster's id is part of both derivations, so a
//! datagram of another cluster does not open, even if the keyrings are the same.

use super::keyring::{Key, KeyId, Keyring};
use super::sealing::{self, OpenError, SealingKey};
use crate::gossip::stats::DropReason;

/// The format of this build.
const FORMAT: u8 = 1;
/// Format and kind.
const HEADER: usize = 2;
/// Bytes of a datagram beside its plaintext.
pub(crate) const OVERHEAD: usize = HEADER + sealing::OVERHEAD;
/// Maximum bytes of a datagram: what passes every path of an IPv6 network (1,280) with room for
/// tunnels.
pub const MAX_DATAGRAM: usize = 1_200;
/// Maximum bytes of plaintext in a datagram.
pub const MAX_PLAINTEXT: usize = MAX_DATAGRAM - OVERHEAD;

/// What a datagram carries. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DatagramKind {
    /// A [`Report`](crate::gossip::wire::Report).
    Report = 1,
    /// An [`Update`](crate::gossip::wire::Update): an answer or a push.
    Update = 2,
    /// A message of chitchat between core members, or a fragment of one.
    Core = 3,
}

impl DatagramKind {
    pub const ALL: [DatagramKind; 3] = [
        DatagramKind::Report,
        DatagramKind::Update,
        DatagramKind::Core,
    ];
}

/// A decrypted datagram.
#[derive(Debug, PartialEq, Eq)]
pub struct OpenedDatagram {
    pub kind: DatagramKind,
    /// The key that sealed the datagram. The answer is sealed with the same key, so nodes at
    /// different steps of a rotation understand each other.
    pub key: KeyId,
    pub plaintext: Vec<u8>,
}

/// Seals and opens datagrams with the keys of one keyring, for one cluster.
pub struct DatagramCipher {
    group: Vec<SealingKey>,
    /// Empty with a reader keyring.
    core: Vec<SealingKey>,
}

impl DatagramCipher {
    pub fn new(keyring: &Keyring, cluster: &str) -> DatagramCipher {
        let group = |key: &Key| SealingKey::new(key, cluster, &key.derive("datagram 1", cluster));
        let core = |key: &Key| {
            Some(SealingKey::new(
                key,
                cluster,
                &*key.derive_core("core 1", cluster)?,
            ))
        };
        let keys = keyring.keys();
        DatagramCipher {
            group: keys.iter().map(group).collect(),
            core: keys.iter().filter_map(core).collect(),
        }
    }

    fn keys(&self, kind: DatagramKind) -> &[SealingKey] {
        if kind == DatagramKind::Core {
            &self.core
        } else {
            &self.group
        }
    }

    /// Seals with the primary key. [`None`] for a plaintext that is too long, and for core traffic
    /// with a reader keyring.
    pub fn seal(&self, kind: DatagramKind, plaintext: &[u8]) -> Option<Vec<u8>> {
        seal(self.keys(kind).first()?, kind, plaintext)
    }

    /// Seals with the key of this id, or with the primary key if there is none.
    pub fn seal_with(&self, id: KeyId, kind: DatagramKind, plaintext: &[u8]) -> Option<Vec<u8>> {
        let keys = self.keys(kind);
        seal(
            keys.iter().find(|key| key.id() == id).or(keys.first())?,
            kind,
            plaintext,
        )
    }

    /// Opens with the key that the datagram names.
    pub fn open(&self, datagram: &[u8]) -> Result<OpenedDatagram, OpenError> {
        let reject = |reason| Err(OpenError { reason, key: None });
        let code = match datagram {
            _ if datagram.len() > MAX_DATAGRAM => return reject(DropReason::Oversized),
            [FORMAT, code, ..] => *code,
            [_, _, ..] => return reject(DropReason::Version),
            _ => return reject(DropReason::Short),
        };
        let Some(kind) = DatagramKind::ALL
            .into_iter()
            .find(|kind| *kind as u8 == code)
        else {
            return reject(DropReason::Version);
        };
        match sealing::open(self.keys(kind), HEADER, datagram) {
            Ok((key, plaintext)) => Ok(OpenedDatagram {
                kind,
                key,
                plaintext,
            }),
            // The key is known, but a reader keyring lacks the part of it that seals core traffic.
            Err(error)
                if self.keys(kind).is_empty()
                    && self.group.iter().any(|key| Some(key.id()) == error.key) =>
            {
                Err(OpenError {
                    reason: DropReason::NotCore,
                    ..error
                })
            }
            Err(error) => Err(error),
        }
    }
}

fn seal(key: &SealingKey, kind: DatagramKind, plaintext: &[u8]) -> Option<Vec<u8>> {
    (plaintext.len() <= MAX_PLAINTEXT)
        .then(|| key.seal(rand::random(), &[FORMAT, kind as u8], plaintext))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn full() -> Keyring {
        Keyring::random()
    }

    fn reader(of: &Keyring) -> Keyring {
        Keyring::parse(of.reader_text().as_bytes()).unwrap()
    }

    #[test]
    fn full_and_reader_keyrings_open_each_others_datagrams() {
        let keyring = full();
        let (core, worker) = (
            DatagramCipher::new(&keyring, "c"),
            DatagramCipher::new(&reader(&keyring), "c"),
        );
        let datagram = core.seal(DatagramKind::Update, b"hello").unwrap();
        let opened = worker.open(&datagram).unwrap();
        assert_eq!(
            (opened.kind, opened.plaintext.as_slice()),
            (DatagramKind::Update, &b"hello"[..])
        );
        assert_eq!(
            core.open(&worker.seal(DatagramKind::Report, b"x").unwrap())
                .unwrap()
                .kind,
            DatagramKind::Report
        );
        assert!(!datagram.windows(5).any(|window| window == b"hello"));
    }

    #[test]
    fn a_reader_keyring_neither_opens_nor_seals_core_traffic() {
        let keyring = full();
        let (core, worker) = (
            DatagramCipher::new(&keyring, "c"),
            DatagramCipher::new(&reader(&keyring), "c"),
        );
        let datagram = core.seal(DatagramKind::Core, b"digest").unwrap();
        assert_eq!(
            worker.open(&datagram).unwrap_err().reason,
            DropReason::NotCore
        );
        assert_eq!(worker.seal(DatagramKind::Core, b"digest"), None);
        let mut changed = worker.seal(DatagramKind::Report, b"digest").unwrap();
        changed[1] = DatagramKind::Core as u8;
        assert_eq!(
            core.open(&changed).unwrap_err().reason,
            DropReason::Unauthentic
        );
    }

    #[test]
    fn another_key_or_cluster_opens_nothing_and_the_key_is_named() {
        let keyring = full();
        let datagram = DatagramCipher::new(&keyring, "a")
            .seal(DatagramKind::Report, b"x")
            .unwrap();
        let id = Some(keyring.keys()[0].id());
        let opened = |keyring: &Keyring, cluster: &str| {
            DatagramCipher::new(keyring, cluster)
                .open(&datagram)
                .unwrap_err()
        };
        assert_eq!(
            opened(&full(), "a"),
            OpenError {
                reason: DropReason::UnknownKey,
                key: id
            }
        );
        assert_eq!(
            opened(&keyring, "b"),
            OpenError {
                reason: DropReason::Unauthentic,
                key: id
            }
        );
    }

    #[test]
    fn an_answer_is_sealed_with_the_key_of_its_request() {
        let (old, new) = (full(), full());
        let both =
            Keyring::parse(format!("{}{}", new.to_text(), old.to_text()).as_bytes()).unwrap();
        let (before, during) = (
            DatagramCipher::new(&old, "c"),
            DatagramCipher::new(&both, "c"),
        );
        let question = during
            .open(&before.seal(DatagramKind::Report, b"?").unwrap())
            .unwrap();
        let answer = during
            .seal_with(question.key, DatagramKind::Update, b"!")
            .unwrap();
        assert!(before.open(&answer).is_ok());
        assert_eq!(
            before
                .open(&during.seal(DatagramKind::Update, b"!").unwrap())
                .unwrap_err()
                .reason,
            DropReason::UnknownKey
        );
    }

    #[test]
    fn every_byte_of_a_datagram_is_authenticated() {
        let cipher = DatagramCipher::new(&full(), "c");
        let datagram = cipher.seal(DatagramKind::Report, b"payload").unwrap();
        for place in 0..datagram.len() {
            let mut changed = datagram.clone();
            changed[place] ^= 1;
            assert!(cipher.open(&changed).is_err(), "byte {place}");
        }
    }

    #[test]
    fn a_truncated_long_or_later_datagram_has_its_own_reason() {
        let cipher = DatagramCipher::new(&full(), "c");
        let datagram = cipher.seal(DatagramKind::Report, b"").unwrap();
        let reason = |bytes: &[u8]| cipher.open(bytes).unwrap_err().reason;
        assert_eq!(datagram.len(), OVERHEAD);
        assert_eq!(reason(&datagram[..datagram.len() - 1]), DropReason::Short);
        assert_eq!(reason(&[]), DropReason::Short);
        assert_eq!(reason(&[0; MAX_DATAGRAM]), DropReason::Version);
        assert_eq!(reason(&[FORMAT; MAX_DATAGRAM + 1]), DropReason::Oversized);
        let mut later = datagram;
        later[1] = 77;
        assert_eq!(reason(&later), DropReason::Version);
        assert_eq!(
            cipher.seal(DatagramKind::Report, &[0; MAX_PLAINTEXT + 1]),
            None
        );
        assert_eq!(
            cipher
                .seal(DatagramKind::Report, &[0; MAX_PLAINTEXT])
                .unwrap()
                .len(),
            MAX_DATAGRAM
        );
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn arbitrary_bytes_do_not_open(mut bytes in proptest::collection::vec(any::<u8>(), 0..1300), known in any::<bool>()) {
            let keyring = full();
            let cipher = DatagramCipher::new(&keyring, "c");
            if known && bytes.len() > 5 {
                bytes[0] = FORMAT;
                bytes[1] = DatagramKind::Report as u8;
                bytes[2..6].copy_from_slice(&keyring.keys()[0].id().0);
            }
            prop_assert!(cipher.open(&bytes).is_err());
        }
    }
}
