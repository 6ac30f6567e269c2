//! Datagrams: arbitrary bytes, as anyone may send them, and arbitrary content that is sealed with
//! the right key.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use prismesh::internal::gossip::crypto::{DatagramCipher, DatagramKind, Keyring, MAX_PLAINTEXT};
use prismesh::internal::gossip::fuzz::Receiver;

/// A fixed key, so that a finding can be reproduced.
const KEY: &[u8] = b"prismesh-full-1:MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n";

static CIPHER: LazyLock<DatagramCipher> = LazyLock::new(|| {
    let keyring = Keyring::parse(KEY).expect("a keyring of one key");
    DatagramCipher::new(&keyring, "fuzz")
});

fuzz_target!(|bytes: &[u8]| {
    assert!(
        CIPHER.open(bytes).is_err(),
        "arbitrary bytes are not sealed"
    );

    let mut receiver = Receiver::default();
    for plaintext in plaintexts(bytes) {
        let sealed = CIPHER
            .seal(DatagramKind::Report, plaintext)
            .expect("it fits");
        let opened = CIPHER
            .open(&sealed)
            .expect("a datagram that was sealed with a key of the keyring opens");
        assert_eq!(opened.plaintext, plaintext);
        receiver.take(plaintext);
    }
});

/// Splits the input into the content of several datagrams. Each is preceded by its length in two
/// bytes.
fn plaintexts(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first_chunk::<2>()?;
        let length = usize::from(u16::from_be_bytes(*length))
            .min(after.len())
            .min(MAX_PLAINTEXT);
        let (one, others) = after.split_at(length);
        rest = others;
        Some(one)
    })
}
