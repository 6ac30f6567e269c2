//! The file of the peer cache: as it is on disk, and as it is after it was opened.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use prismesh::internal::gossip::SavedState;
use prismesh::internal::gossip::crypto::{Keyring, open_file, seal_file};

/// A fixed key, so that a finding can be reproduced.
const KEY: &[u8] = b"prismesh-full-1:MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n";

static KEYRING: LazyLock<Keyring> =
    LazyLock::new(|| Keyring::parse(KEY).expect("a keyring of one key"));

fuzz_target!(|bytes: &[u8]| {
    assert!(
        open_file::<SavedState>(bytes, &KEYRING, "fuzz").is_err(),
        "arbitrary bytes are not sealed"
    );

    let _ = prismesh::internal::gossip::fuzz::cache(bytes);

    // A valid file with one changed byte is invalid.
    if let [place, change, ..] = *bytes
        && change != 0
    {
        let mut file = seal_file(&SavedState::default(), &KEYRING, "fuzz");
        assert!(open_file::<SavedState>(&file, &KEYRING, "fuzz").is_ok());
        let place = usize::from(place) % file.len();
        file[place] ^= change;
        assert!(
            open_file::<SavedState>(&file, &KEYRING, "fuzz").is_err(),
            "a change of byte {place} must be detected"
        );
    }
});
