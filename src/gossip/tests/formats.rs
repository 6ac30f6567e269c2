//! Tests wire compatibility between versions, using each release's samples in `tests/samples`.

use std::fs;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::*;
use crate::config::keyring::MAX_KEYS;
use crate::engine::event::{Cpu, HealthState, Observation, Role};
use crate::engine::policy::{MAX_ENDPOINTS_PER_MEMBER, MAX_OBSERVATIONS, MAX_REASON_BYTES};
use crate::engine::{Endpoint, EndpointTag};
use crate::gossip::Record;
use crate::gossip::actions::{Action, ActionKind, MAX_ACTIONS, Subject};
use crate::gossip::cookies::Header;
use crate::gossip::crypto::{Cipher, Kind, Opened};
use crate::gossip::membership;
use crate::gossip::message::{
    MAX_APISERVER_ADDRESSES, MAX_MEMBERS, Referral, Report, Update, decode, encode,
};

fn keyring(release: &Path, name: &str) -> Keyring {
    Keyring::parse(&fs::read(release.join(name)).unwrap()).unwrap()
}

fn releases_with(file: &str) -> Vec<PathBuf> {
    let mut releases = lab::samples::releases();
    releases.retain(|release| release.join(file).exists());
    releases
}

fn datagrams(release: &Path) -> Vec<Opened> {
    let cipher = Cipher::new(&keyring(release, "signing-keyring"), CLUSTER);
    let mut all = Vec::new();
    for line in fs::read_to_string(release.join("datagrams"))
        .unwrap()
        .lines()
    {
        let opened = cipher.open(&BASE64_STANDARD.decode(line).unwrap()).unwrap();
        assert_eq!(cipher.verify(&opened).is_ok(), opened.kind == Kind::Update);
        all.push(opened);
    }
    all
}

/// Decodes a message from an earlier release, and encodes it again. The result must begin with the
/// original bytes, or that release could not read this build's messages.
fn decode_both_ways<T: serde::Serialize + serde::de::DeserializeOwned>(stored: &[u8]) -> T {
    let message = decode(stored).unwrap();
    assert!(encode(&message).starts_with(stored));
    message
}

#[test]
fn released_keyrings_have_the_same_keys() {
    for release in releases_with("signing-keyring") {
        let [signing, verify_only] =
            ["signing-keyring", "verify-only-keyring"].map(|name| keyring(&release, name));
        assert!(
            signing.can_sign()
                && !verify_only.can_sign()
                && signing.verify_only_text() == verify_only.verify_only_text()
        );
        let ids: String = signing
            .key_ids()
            .iter()
            .map(|id| format!("{id}\n"))
            .collect();
        assert_eq!(ids, fs::read_to_string(release.join("key-ids")).unwrap());
    }
}

#[test]
fn released_datagrams_have_the_same_meaning_in_both_directions() {
    for release in releases_with("datagrams") {
        let datagrams = datagrams(&release);
        assert!(datagrams.iter().map(|datagram| datagram.kind).eq(Kind::ALL));
        let body = |place: usize| Header::split(&datagrams[place].plaintext).unwrap().1;

        let report: Report = decode_both_ways(body(0));
        let shortened = crate::gossip::message::encode_short(&report);
        assert!(shortened.len() < encode(&report).len() && body(0).starts_with(&shortened));
        assert_eq!(decode(&shortened).as_ref(), Some(&report));
        let record = report.record;
        assert_eq!(
            (&*record.name, record.role),
            ("node-10", Some(Role::Worker))
        );
        let seen = record.observations[0];
        assert_eq!((seen.state, seen.connections), (HealthState::Suspect, 2));
        assert_eq!(seen.rtt.unwrap().as_millis(), 10);
        let Update { record, .. } = decode_both_ways(&datagrams[1].plaintext);
        assert_eq!(record.endpoints[0].to_string(), "10.0.0.1:6443");
        assert_eq!(record.status, Some(ApiserverState::Ready));
        assert_eq!(record.members, [at(2), at(3)]);
        assert_eq!(record.member_endpoints[0].to_string(), "10.0.0.2:6443");
        assert!(membership::decode(body(2)).is_some());
        let referral: Referral = decode_both_ways(&datagrams[3].plaintext);
        assert_eq!(referral.members, [at(1), at(2), at(3)]);
        assert!(body(4).is_empty());
    }
}

#[test]
fn missing_fields_new_fields_and_unknown_states_reject_no_record() {
    let stored = datagrams(&lab::samples::releases()[0])
        .swap_remove(1)
        .plaintext;
    let update: Update = decode(&stored).unwrap();

    let longer = [encode(&update), encode(&("a new field", 7))].concat();
    assert_eq!(decode(&longer), Some(update.clone()));

    let record = &update.record;
    assert_eq!(record.cpu, None);
    let tail = encode(&(&record.members, &record.reason, &record.member_endpoints));
    let status_at = stored.len() - tail.len() - 1;
    let mut expected = update;
    expected.record.status = None;
    let mut unknown_state = stored.clone();
    unknown_state[status_at] = 99;
    assert_eq!(decode(&unknown_state), Some(expected.clone()));

    expected.record.members.clear();
    expected.record.member_endpoints.clear();
    assert_eq!(decode(&stored[..status_at]), Some(expected));
}

#[test]
fn the_largest_messages_are_valid_and_fit_into_a_datagram() {
    const ROOM_FOR_NEW_FIELDS: usize = 8;
    let address: SocketAddr = "[fd00::1]:65535".parse().unwrap();
    let observation = Observation {
        endpoint: EndpointTag(1),
        rtt: None,
        state: HealthState::Ready,
        connections: u32::MAX,
    };
    let mut update = Update {
        nonce: Some([1; 8]),
        serial: u64::MAX,
        cluster_size: u32::MAX,
        ..Update::default()
    };
    let (record, keyring) = (&mut update.record, Keyring::random());
    record.name = "n".repeat(253);
    record.version = env!("CARGO_PKG_VERSION").to_owned();
    record.cpu = Some(Cpu {
        used: u32::MAX,
        load: u32::MAX,
        spare: u32::MAX,
        limit: u32::MAX,
        serial: u8::MAX,
    });
    record.pause = crate::gossip::PauseOrder {
        generation: u32::MAX,
        lasts_s: u32::MAX,
        age_s: u32::MAX,
    };
    record.pause_giver = u32::MAX;
    record.reason = "r".repeat(MAX_REASON_BYTES);
    record.keys = keyring.key_ids().repeat(MAX_KEYS);
    record.observations = vec![observation; MAX_OBSERVATIONS];
    record.endpoints = vec![Endpoint::from(address); MAX_ENDPOINTS_PER_MEMBER];
    record.members = vec![address; MAX_MEMBERS];
    record.member_endpoints =
        vec![address.into(); MAX_APISERVER_ADDRESSES - record.endpoints.len()];
    assert!(record.is_valid());
    let cipher = Cipher::new(&keyring, CLUSTER);
    let longer = [encode(&update), vec![0; ROOM_FOR_NEW_FIELDS]].concat();
    assert!(cipher.seal(None, Kind::Update, &longer).is_ok());

    let subject = Subject {
        endpoint: Some(address.into()),
        ..ActionKind::Evicted.into()
    };
    let action = Action {
        number: u32::MAX,
        age_s: u32::MAX,
        subject,
        connections: u32::MAX,
        in_pods: u32::MAX,
    };
    let record = Record {
        actions: vec![action; MAX_ACTIONS],
        ..update.record.unsigned_part()
    };
    let report = Report {
        record,
        ..Report::default()
    };
    let decoded: Report = decode(&encode(&report)).unwrap();
    assert_eq!(decoded.record.actions, report.record.actions);
    // The header against replays needs less than 100 bytes.
    assert!(
        cipher
            .seal(
                None,
                Kind::Report,
                &[encode(&report), vec![0; 100]].concat()
            )
            .is_ok()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
#[ignore = "writes the datagrams of a new release: see tests/samples/README.md"]
async fn record_samples() {
    let release = Path::new("tests/samples").join(env!("CARGO_PKG_VERSION"));
    // The samples of a release never change.
    if !release.join("signing-keyring").exists() || release.join("datagrams").exists() {
        return;
    }
    let mut lan = Lan::new();
    lan.keyring = keyring(&release, "signing-keyring");
    let _cluster = lan.cluster().await;
    let worker = lan.worker(10, &[9]);
    worker.gossip.publish(LocalHealth {
        reason: String::new(),
        apiserver: None,
        observations: vec![Observation {
            endpoint: Endpoint::from(at(1)).tag(),
            rtt: Some(Duration::from_micros(10_500)),
            state: HealthState::Suspect,
            connections: 2,
        }],
    });
    let packets = lan.record(sleep(secs(2))).await;
    let cipher = Cipher::new(&lan.keyring, CLUSTER);
    let mut text = String::new();
    for (kind, from) in Kind::ALL.into_iter().zip([10, 1, 1, 9, 9]) {
        let is_wanted = |packet: &&Packet| {
            packet.from == at(from) && cipher.open(&packet.bytes).unwrap().kind == kind
        };
        text += &BASE64_STANDARD.encode(&packets.iter().find(is_wanted).unwrap().bytes);
        text += "\n";
    }
    fs::write(release.join("datagrams"), text).unwrap();
}
