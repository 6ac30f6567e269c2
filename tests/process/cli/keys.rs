//! Keyrings: `prismesh key`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use prismesh::internal::gossip::Keyring;

use super::{Directory, error_line, out};

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn a_new_keyring_is_private_and_never_overwrites_a_file() {
    let dir = Directory::new();
    assert_eq!(mode(&dir.path("k")), 0o600);
    let before = fs::read(dir.path("k")).unwrap();
    assert!(error_line(&dir.run("key generate k"), 1).contains("exists and was not changed"));
    assert_eq!(fs::read(dir.path("k")).unwrap(), before);
    let printed = Keyring::parse(&dir.run("key generate").stdout).unwrap();
    assert!(printed.is_full());
    assert_ne!(
        printed.key_ids(),
        Keyring::parse(&before).unwrap().key_ids()
    );
}

#[test]
fn key_reader_prints_the_reader_keyring() {
    let dir = Directory::new();
    let full = Keyring::parse(&fs::read(dir.path("k")).unwrap()).unwrap();
    let printed = out(&dir.run("key reader k"));
    let reader = Keyring::parse(printed.as_bytes()).unwrap();
    assert!(full.is_full() && !reader.is_full());
    assert_eq!(reader.key_ids(), full.key_ids());
    dir.write("reader", &printed);
    assert_eq!(out(&dir.run("key reader reader")), printed);
    let ids = out(&dir.run("key list k"));
    assert!(
        ids.len() == "01234567 full\n".len() && ids.ends_with(" full\n"),
        "{ids}"
    );
    assert_eq!(
        out(&dir.run("key list reader")),
        ids.replace("full", "reader")
    );
    let listed: serde_json::Value =
        serde_json::from_str(&out(&dir.run("key list --json reader"))).unwrap();
    assert_eq!(
        listed,
        serde_json::json!({"keys": [&ids[..8]], "full_keyring": false})
    );
    assert!(error_line(&dir.run("key reader none"), 1).contains("cannot read none"));
    assert!(
        error_line(&dir.run("key reader ca.pem"), 1).contains("ca.pem is not a keyring: line 1: ")
    );
}
