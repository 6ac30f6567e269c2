//! Keyrings: `prismesh key`.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use prismesh::internal::gossip::crypto::{KeyId, Keyring};

use super::{Directory, admin, error_line, out};

/// The status of a control-plane node whose worker has a foreign key.
const WITH_WORKER: &str = r#"{"node":"cp1","role":"control-plane","core":true,"cluster":"prod","cluster_size":2,"version":"0.1.0","listen":[],
"admin":"127.0.0.1:7446","gossip":"10.0.0.1:7447","server_name":"kubernetes","seeds":[],"keys":[],"isolated":false,
"started_s_ago":3.5,"upstreams":[],"peers":[
{"node":"abcdefgh","name":"w-1","core":false,"generation":1,"endpoints":[],"role":"worker","agent":"running","address":"10.0.0.21:7447","alive":true,"keys":["00000000"]}]}"#;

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
    assert!(
        error_line(&dir.run("key add reader"), 1)
            .contains("`prismesh key add`, and replace this file")
    );
}

#[test]
fn keys_are_rotated_in_three_steps_and_each_names_the_next() {
    let dir = Directory::new();
    symlink("k", dir.path("link")).unwrap();
    let keys = || {
        Keyring::parse(&fs::read(dir.path("k")).unwrap())
            .unwrap()
            .key_ids()
    };
    let step = |line: &str| {
        let output = dir.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        assert_eq!(mode(&dir.path("k")), 0o600);
        let ids: Vec<String> = keys().iter().map(KeyId::to_string).collect();
        let output = out(&output);
        assert!(
            output.contains(&format!("the one in use first: {}\n", ids.join(", "))),
            "{output}"
        );
        output
    };
    let old = keys()[0];
    let output = step("key add link");
    let new = keys()[1];
    let next = format!("key promote {new} link");
    assert!(output.contains(&next), "{output}");
    let output = step(&format!("{next} --force"));
    assert_eq!(keys(), [new, old]);
    let next = format!("key remove {old} link");
    assert!(output.contains(&next), "{output}");
    assert!(step(&format!("{next} --force")).contains("the rotation is complete"));
    assert_eq!(keys(), [new]);
    assert!(
        fs::symlink_metadata(dir.path("link")).unwrap().is_symlink(),
        "the target of the link was changed, not the link"
    );
}

#[test]
fn a_failed_change_leaves_the_keyring_as_it_was() {
    let dir = Directory::new();
    let before = fs::read_to_string(dir.path("k")).unwrap();
    let only = Keyring::parse(before.as_bytes()).unwrap().key_ids()[0];
    let unknown = KeyId(only.0.map(|byte| !byte));
    assert!(
        error_line(&dir.run(&format!("key remove {only} k --force")), 1)
            .contains("k was not changed: the only key in this file")
    );
    let rejected = error_line(&dir.run(&format!("key remove {unknown} k --force")), 1);
    assert!(
        rejected.ends_with(&format!("no key {unknown} in this file; it has {only}")),
        "{rejected}"
    );
    assert!(error_line(&dir.run("key add none"), 1).contains("none"));
    assert!(error_line(&dir.run("key add ca.pem"), 1).contains("ca.pem was not changed"));
    let wrong = dir.run("key remove first k");
    assert_eq!(wrong.status.code(), Some(2));
    assert!(
        String::from_utf8(wrong.stderr)
            .unwrap()
            .contains("not a key id; expected 8 hexadecimal digits")
    );
    assert_eq!(fs::read_to_string(dir.path("k")).unwrap(), before);
}

#[test]
fn a_repeated_promotion_changes_nothing() {
    let dir = Directory::new();
    let keys = || {
        Keyring::parse(&fs::read(dir.path("k")).unwrap())
            .unwrap()
            .key_ids()
    };
    for _ in 0..2 {
        assert!(dir.run("key add k").status.success());
    }
    let before = keys();
    assert_eq!(
        dir.run("key promote k --force").status.code(),
        Some(2),
        "the key must be named"
    );
    for _ in 0..2 {
        assert!(
            dir.run(&format!("key promote {} k --force", before[2]))
                .status
                .success()
        );
        assert_eq!(keys(), [before[2], before[0], before[1]]);
    }
}

#[test]
fn a_key_that_a_live_node_lacks_is_promoted_by_force_only() {
    let dir = Directory::new();
    assert!(dir.run("key add k").status.success());
    let before = fs::read(dir.path("k")).unwrap();
    let new = Keyring::parse(&before).unwrap().key_ids()[1];
    let line = |more: &str| {
        format!(
            "key promote {new} k --admin {} {more}",
            admin("200 OK", WITH_WORKER)
        )
    };
    let rejected = error_line(&dir.run(&line("")), 1);
    assert!(
        rejected.contains("1 of 2 nodes do not have the key")
            && rejected.contains(": w-1 at 10.0.0.21:7447;"),
        "{rejected}"
    );
    assert_eq!(fs::read(dir.path("k")).unwrap(), before);
    assert!(dir.run(&line("--force")).status.success());
    assert_ne!(fs::read(dir.path("k")).unwrap(), before);
}

#[test]
fn a_rotation_warns_of_a_node_that_is_away() {
    let dir = Directory::new();
    assert!(dir.run("key add k").status.success());
    let keys = Keyring::parse(&fs::read(dir.path("k")).unwrap())
        .unwrap()
        .key_ids();
    for (step, key) in [("promote", keys[1]), ("remove", keys[0])] {
        let away = WITH_WORKER.replace(r#""alive":true"#, r#""alive":false"#);
        let away = away.replace("00000000", &keys[0].to_string());
        let admin = admin("200 OK", away.leak());
        let warning = error_line(&dir.run(&format!("key {step} {key} k --admin {admin}")), 0);
        assert!(
            warning.starts_with("warning: ") && warning.contains("w-1"),
            "{warning}"
        );
    }
}
