//! Whatever is encoded can be decoded, also if a list is longer than receivers accept.

use std::net::SocketAddr;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::engine::event::{AgentState, HealthState, Observation, Role};
use crate::engine::{EndpointTag, NodeId};
use crate::gossip::core::{Reassembler, split};
use crate::gossip::{KeyId, Keyring, Stats};

/// Up to 50 elements, which is above each limit of a list.
fn list<T: Strategy>(element: T) -> impl Strategy<Value = Vec<T::Value>> {
    vec(element, 0..50)
}

fn node() -> impl Strategy<Value = NodeId> {
    any::<u8>().prop_map(|n| NodeId::of(&n.to_string()))
}

fn address() -> impl Strategy<Value = SocketAddr> {
    any::<(std::net::IpAddr, u16)>().prop_map(SocketAddr::from)
}

fn name() -> impl Strategy<Value = String> {
    (0..300_usize, prop_oneof![4 => Just("n"), 1 => Just("\n")])
        .prop_map(|(length, letter)| letter.repeat(length))
}

fn round_trips() -> impl Strategy<Value = Vec<RoundTrip>> {
    list(any::<u32>().prop_map(|n| RoundTrip::new(EndpointTag(n), Duration::from_micros(n.into()))))
}

prop_compose! {
    fn report()(
        tags in list(any::<([u8; 4], [u8; 4])>()),
        connections in list(any::<u32>()),
        unreachable in list(node()),
        info in proptest::option::of((name(), name(), 0..12_usize)),
    ) -> Report {
        let observation = |connections| EncodedObservation::from(&Observation {
            endpoint: EndpointTag(connections),
            rtt: None,
            state: HealthState::Down,
            connections,
        });
        Report {
            tags: tags.into_iter().map(|(subject, content)| ItemTag { subject, content }).collect(),
            observations: connections.into_iter().map(observation).collect(),
            unreachable,
            info: info.map(|(name, version, keys)| AgentInfo {
                name,
                version,
                keys: vec![KeyId([1; 4]); keys],
                full_keyring: false,
            }),
            ..Report::new(NodeId::of("worker"), u64::MAX, u32::MAX)
        }
    }
}

prop_compose! {
    fn update()(
        wanted in list(any::<[u8; 4]>()),
        priors in round_trips(),
        sample in list(address()),
        seen in address(),
    ) -> Update {
        Update { wanted, priors, sample, ..Update::new(NodeId::of("cp"), true, seen) }
    }
}

prop_compose! {
    fn items()(
        name in name(),
        number in any::<u64>(),
        gossip in list(address()),
        live in list((node(), any::<u64>())),
        round_trips in round_trips(),
        cluster_size in any::<u32>(),
    ) -> [Item; 2] {
        [
            Item::Record(Record {
                name,
                generation: number,
                version: number,
                role: Role::ControlPlane,
                agent: AgentState::Running,
                apiserver: None,
                endpoints: gossip.iter().copied().map(Into::into).collect(),
                gossip,
            }),
            Item::View(View {
                live,
                cluster_size,
                round_trips,
                ..View::new(NodeId::of("cp"), number, number)
            }),
        ]
    }
}

proptest! {
    #![proptest_config(crate::proptest_config())]

    #[test]
    fn a_report_can_be_decoded_however_long_its_lists_are(report in report()) {
        prop_assert!(Report::decode(&report.encode().unwrap()).is_some());
    }

    #[test]
    fn an_update_can_be_decoded_however_long_its_lists_are(update in update()) {
        prop_assert!(Update::decode(&update.encode().unwrap()).is_some());
    }

    #[test]
    fn an_item_that_is_signed_is_accepted(items in items()) {
        let keyring = Keyring::random();
        for signed in items.into_iter().filter_map(|item| item.sign(&keyring, "c")) {
            prop_assert_eq!(SignedItem::verify(&signed.bytes, &keyring, "c"), Ok(signed));
        }
    }
}

#[test]
fn the_longest_message_of_chitchat_arrives_with_the_longest_record() {
    let message = CoreMessage {
        sender: "[fd00::1]:65535".parse().unwrap(),
        sequence: u64::MAX,
        record: vec![1; 960],
        message: vec![2; 65_510],
    };
    let (mut reassembler, now) = (Reassembler::default(), tokio::time::Instant::now());
    let fragments = split(&message.encode().unwrap()).unwrap();
    let whole = fragments
        .iter()
        .find_map(|fragment| reassembler.take(now, fragment, &Stats::default()).unwrap());
    assert!(CoreMessage::decode(&whole.unwrap()) == Some(message));
}
