//! Signed items: arbitrary bytes, and arbitrary content that is signed with the right key. A signed
//! item verifies and keeps its content.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use prismesh::internal::gossip::crypto::Keyring;
use prismesh::internal::gossip::fuzz;
use prismesh::internal::gossip::wire::SignedItem;

/// A fixed key, so that a finding can be reproduced.
const KEY: &[u8] = b"prismesh-full-1:MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n";

static KEYRING: LazyLock<Keyring> =
    LazyLock::new(|| Keyring::parse(KEY).expect("a keyring of one key"));

fuzz_target!(|bytes: &[u8]| {
    assert!(
        SignedItem::verify(bytes, &KEYRING, "fuzz").is_err(),
        "arbitrary bytes are not signed"
    );
    let Some((kind, body)) = bytes.split_first() else {
        return;
    };
    let Some(item) = fuzz::item(*kind, body) else {
        return;
    };
    let Some(signed) = item.clone().sign(&KEYRING, "fuzz") else {
        return;
    };
    let again =
        SignedItem::verify(&signed.bytes, &KEYRING, "fuzz").expect("a signed item verifies");
    assert_eq!(again.item.node(), item.node());
});
