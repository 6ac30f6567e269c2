use ed25519_dalek::Signer as _;
use proptest::prelude::*;

use super::*;

const CLUSTER: &str = "prod";

/// A signing key line whose secret is the bytes 0 to 31.
const SIGNING: &str = "prismesh-signing-1:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn keyring(text: &str) -> Keyring {
    Keyring::parse(text.as_bytes()).unwrap()
}

fn error(text: impl AsRef<[u8]>) -> KeyringError {
    Keyring::parse(text.as_ref()).unwrap_err()
}

fn at(line: usize, problem: KeyringProblem) -> KeyringError {
    KeyringError { line, problem }
}

/// Encodes a verify-only keyring line from a shared secret and an Ed25519 public key.
fn verify_only_line(group: [u8; 32], verifying: &[u8]) -> String {
    KeyKind::VerifyOnly.prefix().to_owned() + &STANDARD.encode([&group, verifying].concat())
}

/// A signing keyring of three keys, and its verify-only keyring.
fn pair() -> (Keyring, Keyring) {
    let signing = Keyring {
        keys: (0..3).map(|_| Key::random()).collect(),
    };
    let verify_only = keyring(&signing.verify_only_text());
    (signing, verify_only)
}

#[test]
fn a_generated_file_is_a_signing_keyring_with_one_new_key() {
    let made = keyring(&Keyring::generate());
    assert!(made.can_sign());
    assert_eq!(made.keys().len(), 1);
    assert_ne!(made.key_ids(), keyring(&Keyring::generate()).key_ids());
}

#[test]
fn the_text_of_a_keyring_reads_back_as_the_same_keyring() {
    let (signing, verify_only) = pair();
    assert_eq!(keyring(&signing.to_text()), signing);
    assert_eq!(keyring(&verify_only.to_text()), verify_only);
    assert_eq!(verify_only.verify_only_text(), signing.verify_only_text());
    assert_eq!(verify_only.to_text(), signing.verify_only_text());
}

#[test]
fn a_key_has_the_same_id_and_group_keys_in_both_files() {
    let (signing, verify_only) = pair();
    assert_eq!(signing.key_ids(), verify_only.key_ids());
    for (signing, verify_only) in signing.keys().iter().zip(verify_only.keys()) {
        assert_eq!(
            signing.derive("cache", CLUSTER),
            verify_only.derive("cache", CLUSTER)
        );
        assert_eq!(signing.verifying(), verify_only.verifying());
    }
}

#[test]
fn a_verify_only_key_verifies_what_its_signing_key_signed_and_nothing_else() {
    let (signing, verify_only) = pair();
    for (index, key) in signing.keys().iter().enumerate() {
        let signature = key.signing().unwrap().sign(b"record");
        assert!(key.verifying().verify_strict(b"record", &signature).is_ok());
        for (other, verify_only) in verify_only.keys().iter().enumerate() {
            assert_eq!(
                verify_only
                    .verifying()
                    .verify_strict(b"record", &signature)
                    .is_ok(),
                other == index
            );
            assert!(
                verify_only
                    .verifying()
                    .verify_strict(b"other", &signature)
                    .is_err()
            );
        }
    }
}

#[test]
fn a_verify_only_key_neither_signs_nor_reads_control_plane_traffic() {
    let (signing, verify_only) = pair();
    assert!(!verify_only.can_sign());
    for (signing, verify_only) in signing.keys().iter().zip(verify_only.keys()) {
        assert!(signing.derive_control_plane("chitchat", CLUSTER).is_some());
        assert!(verify_only.signing().is_none());
        assert!(
            verify_only
                .derive_control_plane("chitchat", CLUSTER)
                .is_none()
        );
    }
}

#[test]
fn every_purpose_cluster_and_secret_has_a_key_of_its_own() {
    let (signing, _) = pair();
    let key = signing.primary();
    let mut derived = vec![*key.0.group, key.signing().unwrap().to_bytes()];
    for (purpose, cluster) in [("a", "b"), ("b", "a"), ("a", "a"), ("ab", ""), ("", "ab")] {
        derived.push(*key.derive(purpose, cluster));
        derived.push(*key.derive_control_plane(purpose, cluster).unwrap());
    }
    let different: std::collections::BTreeSet<_> = derived.iter().collect();
    assert_eq!(different.len(), derived.len());
}

/// Nodes of different versions share keyring files, so key derivation must not change within format
/// version 1. The expected values come from an independent implementation in Python.
#[test]
fn the_derivations_of_format_1_are_fixed() {
    let ring = keyring(SIGNING);
    let key = ring.primary();
    assert_eq!(key.line(), SIGNING);
    let hex = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    let actual = [
        key.id().to_string(),
        hex(&key.0.group[..]),
        hex(key.verifying().as_bytes()),
        hex(&*key.derive("gossip", CLUSTER)),
        hex(&*key.derive_control_plane("gossip", CLUSTER).unwrap()),
    ];
    let expected = [
        "c851a084",
        "e15c822b14a58ac630b6c675e43670b237965b200e70aac155797c4c2be688a6",
        "6d4a6cb69cec846ab38049386c9e7370d7e8a9582266caf22d4643f147319a59",
        "e88762a7377830ae2b19eafaacb6e9bfa3aaed5e6a7636cd35302c8fd203c8f4",
        "2759560ed2894eb6a2a8745fe9ef0368442b4787bb63fca968a4104872caea4c",
    ];
    assert_eq!(actual, expected);
}

#[test]
fn comments_blank_lines_and_surrounding_spaces_are_skipped() {
    let text = format!("# ours\r\n\r\n  {SIGNING}\t\r\n   # end");
    assert_eq!(keyring(&text), keyring(SIGNING));
}

#[test]
fn a_bad_file_names_its_line_and_problem() {
    assert_eq!(error(""), at(1, KeyringProblem::Empty));
    assert_eq!(error("# nothing\n"), at(1, KeyringProblem::Empty));
    assert_eq!(error("\nsecret!\n"), at(2, KeyringProblem::NotAKey));
    assert_eq!(error(b"# x\n\xff\xfe\n"), at(2, KeyringProblem::NotText));
    assert_eq!(
        error("prismesh-signing-1:secret!"),
        at(1, KeyringProblem::NotAKey)
    );
    assert_eq!(
        error("prismesh-signing-2:AAAA"),
        at(1, KeyringProblem::NotAKey)
    );
    assert_eq!(error("c2hvcnQ="), at(1, KeyringProblem::NotAKey));
    assert_eq!(
        error(format!("# x\n{}", STANDARD.encode([7; 32]))),
        at(2, KeyringProblem::NotAKey)
    );
    assert_eq!(
        error("prismesh-signing-1:c2hvcnQ="),
        at(
            1,
            KeyringProblem::Length {
                kind: KeyKind::Signing,
                bytes: 5
            }
        )
    );
    let many: String = (0..=MAX_KEYS)
        .map(|_| Key::random().line() + "\n")
        .collect();
    assert_eq!(error(many), at(MAX_KEYS + 1, KeyringProblem::TooMany));
    assert_eq!(
        error(format!("{SIGNING}\n#\n{SIGNING}\n")),
        at(3, KeyringProblem::Twice(1))
    );
}

#[test]
fn a_verify_only_key_of_any_other_length_is_refused() {
    let line = Key::random().verify_only_line();
    let bytes = STANDARD
        .decode(line.strip_prefix(KeyKind::VerifyOnly.prefix()).unwrap())
        .unwrap();
    for length in (0..130).filter(|length| *length != 64) {
        let encoded: Vec<u8> = bytes.iter().cycle().take(length).copied().collect();
        let problem =
            error(KeyKind::VerifyOnly.prefix().to_owned() + &STANDARD.encode(encoded)).problem;
        assert_eq!(
            problem,
            KeyringProblem::Length {
                kind: KeyKind::VerifyOnly,
                bytes: length
            }
        );
    }
}

#[test]
fn signing_and_verify_only_keys_in_one_file_are_refused() {
    let (signing, verify_only) = pair();
    let (signing_line, verify_only_line) = (signing.keys()[0].line(), verify_only.keys()[1].line());
    let mixed = error(format!("#\n{signing_line}\n{verify_only_line}\n"));
    assert_eq!(
        mixed,
        at(
            3,
            KeyringProblem::Mixed {
                found: KeyKind::VerifyOnly,
                first: 2
            }
        )
    );
    let mixed = error(format!("{verify_only_line}\n{signing_line}\n"));
    assert_eq!(
        mixed,
        at(
            2,
            KeyringProblem::Mixed {
                found: KeyKind::Signing,
                first: 1
            }
        )
    );
}

#[test]
fn a_secret_that_anyone_can_guess_is_refused() {
    let verifying = keyring(SIGNING).primary().verifying().to_bytes();
    for byte in [0, 7, 255] {
        let signing = KeyKind::Signing.prefix().to_owned() + &STANDARD.encode([byte; 32]);
        assert_eq!(error(signing), at(1, KeyringProblem::Weak));
        assert_eq!(
            error(verify_only_line([byte; 32], &verifying)),
            at(1, KeyringProblem::Weak)
        );
    }
}

#[test]
fn a_weak_or_malformed_verifying_key_is_refused() {
    let group = *keyring(SIGNING).primary().0.group;
    // y = 1 (the identity) and y = 0 are weak, small-order points; y = 2 is not on the curve.
    let small = |y: u8| {
        let mut bytes = [0; 32];
        bytes[0] = y;
        bytes
    };
    for y in [1, 0, 2] {
        assert_eq!(
            error(verify_only_line(group, &small(y))),
            at(1, KeyringProblem::VerifyingKey),
            "y = {y}"
        );
    }
}

#[test]
fn every_error_says_what_would_be_right() {
    let problems = [
        (KeyringProblem::NotText, "prismesh key generate"),
        (
            KeyringProblem::NotAKey,
            "expected `prismesh-signing-1:` or `prismesh-verify-only-1:`",
        ),
        (
            KeyringProblem::Length {
                kind: KeyKind::Signing,
                bytes: 5,
            },
            "signing key of 5 bytes; expected 32 bytes in base64, as `prismesh key generate`",
        ),
        (
            KeyringProblem::Length {
                kind: KeyKind::VerifyOnly,
                bytes: 5,
            },
            "expected 64 bytes in base64, as `prismesh key verify-only`",
        ),
        (KeyringProblem::Weak, "prismesh key generate"),
        (KeyringProblem::VerifyingKey, "prismesh key verify-only"),
        (
            KeyringProblem::Mixed {
                found: KeyKind::VerifyOnly,
                first: 2,
            },
            "a verify-only key, but line 2",
        ),
        (KeyringProblem::Twice(1), "line 1; remove one"),
        (KeyringProblem::TooMany, "more than 8 keys; remove old ones"),
        (KeyringProblem::Empty, "prismesh key generate"),
    ];
    for (problem, part) in problems {
        let text = at(4, problem).to_string();
        assert!(
            text.starts_with("line 4: ") && text.contains(part),
            "{text}"
        );
    }
}

#[test]
fn neither_debug_nor_an_error_shows_a_secret() {
    let (signing, verify_only) = pair();
    let ids: Vec<String> = signing
        .key_ids()
        .iter()
        .map(|id| format!("Key({id})"))
        .collect();
    let shown = format!("Keyring {{ keys: [{}] }}", ids.join(", "));
    assert_eq!(format!("{signing:?}"), shown);
    assert_eq!(format!("{verify_only:?}"), shown);
    assert!(
        !error(format!("x{SIGNING}"))
            .to_string()
            .contains(&SIGNING[20..30])
    );
}

#[test]
fn a_key_id_is_written_in_hexadecimal() {
    let id = KeyId([0x0a, 0xbc, 0, 0xff]);
    assert_eq!(id.to_string(), "0abc00ff");
}

#[test]
fn a_clone_of_a_keyring_shares_its_secrets() {
    let ring = Keyring::random();
    assert!(Arc::ptr_eq(&ring.primary().0, &ring.clone().primary().0));
}

/// Generates keyring lines: valid keys, slightly malformed keys and arbitrary bytes.
fn line() -> impl Strategy<Value = Vec<u8>> {
    let bytes = proptest::collection::vec(any::<u8>(), 0..70);
    let prefix = proptest::sample::select(vec![
        "prismesh-signing-1:",
        "prismesh-verify-only-1:",
        "prismesh-verify-only-1: ",
        "#",
        "",
    ]);
    prop_oneof![
        bytes.clone(),
        (prefix.clone(), bytes.clone())
            .prop_map(|(prefix, bytes)| [prefix.as_bytes(), &bytes].concat()),
        (prefix.clone(), bytes)
            .prop_map(|(prefix, bytes)| (prefix.to_owned() + &STANDARD.encode(bytes)).into_bytes()),
        (prefix, any::<[u8; 32]>(), any::<[u8; 32]>())
            .prop_map(|(prefix, first, second)| (prefix.to_owned()
                + &STANDARD.encode([first, second].concat()))
                .into_bytes()),
        any::<[u8; 32]>().prop_map(|secret| (KeyKind::Signing.prefix().to_owned()
            + &STANDARD.encode(secret))
            .into_bytes()),
    ]
}

proptest! {
    #![proptest_config(crate::proptest_config())]

    #[test]
    fn no_bytes_make_parsing_panic(lines in proptest::collection::vec(line(), 0..12)) {
        let file = lines.join(&b'\n');
        let parsed = Keyring::parse(&file);
        if let Ok(parsed) = &parsed {
            prop_assert_eq!(&keyring(&parsed.to_text()), parsed);
            prop_assert_eq!(keyring(&parsed.verify_only_text()).key_ids(), parsed.key_ids());
        }
    }
}

#[test]
fn a_keyring_may_have_a_byte_order_mark() {
    let keyring = Keyring::random();
    let text = keyring.to_text();
    for text in [&text, text.lines().last().unwrap()] {
        let marked = format!("\u{feff}{text}");
        let utf_16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [marked.as_bytes(), &utf_16] {
            assert_eq!(Keyring::parse(file).as_ref(), Ok(&keyring));
        }
    }
}
