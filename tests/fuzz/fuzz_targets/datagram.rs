//! Datagrams: arbitrary bytes, as anyone may send them, and arbitrary content of each kind that is
//! sealed and signed with the right key.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use prismesh::internal::gossip::{Cipher, Keyring, fuzz};

/// A fixed key, so that a finding can be reproduced.
const KEY: &[u8] = b"prismesh-signing-1:MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n";

static KEYRING: LazyLock<Keyring> = LazyLock::new(|| Keyring::parse(KEY).expect("one key"));

fuzz_target!(|bytes: &[u8]| {
    let opened = Cipher::new(&KEYRING, "fuzz").open(bytes);
    assert!(opened.is_err(), "arbitrary bytes are not sealed");
    fuzz(&KEYRING, bytes);
});
