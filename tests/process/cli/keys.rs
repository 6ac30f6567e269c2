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
    assert!(printed.can_sign());
    assert_ne!(
        printed.key_ids(),
        Keyring::parse(&before).unwrap().key_ids()
    );
}

#[test]
fn key_list_keeps_the_json_of_a_release() {
    let dir = Directory::new();
    let keyrings = lab::samples::texts("signing-keyring").into_iter();
    for (keyring, expected) in keyrings.zip(lab::samples::texts("output/key-list.json")) {
        dir.write("released", &keyring);
        let printed = dir.run("key list --json released").stdout;
        let printed: serde_json::Value = serde_json::from_slice(&printed).unwrap();
        lab::samples::assert_keeps(&expected, &printed);
    }
}

#[test]
fn key_verify_only_prints_the_verify_only_keyring() {
    let dir = Directory::new();
    let signing = Keyring::parse(&fs::read(dir.path("k")).unwrap()).unwrap();
    let printed = out(&dir.run("key verify-only k"));
    let verify_only = Keyring::parse(printed.as_bytes()).unwrap();
    assert!(signing.can_sign() && !verify_only.can_sign());
    assert_eq!(verify_only.key_ids(), signing.key_ids());
    dir.write("verify-only", &printed);
    assert_eq!(out(&dir.run("key verify-only verify-only")), printed);
    let ids = out(&dir.run("key list k"));
    assert!(
        ids.len() == "01234567 signing\n".len() && ids.ends_with(" signing\n"),
        "{ids}"
    );
    assert_eq!(
        out(&dir.run("key list verify-only")),
        ids.replace("signing", "verify-only")
    );
    let listed: serde_json::Value =
        serde_json::from_str(&out(&dir.run("key list --json verify-only"))).unwrap();
    assert_eq!(
        listed,
        serde_json::json!({"keys": [&ids[..8]], "signing_keyring": false})
    );
    assert!(error_line(&dir.run("key verify-only none"), 1).contains("cannot read none"));
    assert!(
        error_line(&dir.run("key verify-only ca.pem"), 1)
            .contains("ca.pem is not a keyring: line 1: ")
    );
}
