//! Tests of when the proxy reports its connection counts.

use tokio::time::sleep;

use super::Behaviour::Answers;
use super::*;
use crate::engine::Event;

fn connections(all: &[(u16, u32)]) -> Event {
    Event::Connections(
        all.iter()
            .map(|(port, open)| (endpoint(*port), *open))
            .collect(),
    )
}

/// The connection counts that the proxy has reported since the last call.
fn numbers(fixture: &mut Fixture) -> Vec<Event> {
    fixture
        .all_events()
        .into_iter()
        .filter(|event| !matches!(event, Event::ClientFailed(_)))
        .collect()
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_engine_learns_of_changed_numbers_and_of_nothing_else() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let client = fixture.served_client().await;
    drop(fixture.served_client().await);
    sleep(ms(60_000)).await;
    assert_eq!(
        numbers(&mut fixture),
        [connections(&[(1, 1)])],
        "neither short nor idle connections cause events"
    );
    drop(client);
    sleep(ms(2_000)).await;
    assert_eq!(numbers(&mut fixture), [connections(&[])]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_thousand_connections_in_a_second_are_counted_twice() {
    let mut fixture = Fixture::with_limits(&[(1, Answers)], 2_000, 10_000);
    let mut clients = Vec::new();
    for _ in 0..1_000 {
        clients.push(fixture.served_client().await);
        sleep(ms(1)).await;
    }
    sleep(ms(5_000)).await;
    let numbers = numbers(&mut fixture);
    assert!(numbers.len() <= 2, "{numbers:?}");
    assert_eq!(numbers.last(), Some(&connections(&[(1, 1_000)])));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_engine_that_was_busy_learns_the_last_numbers() {
    let mut fixture = Fixture::with_limits(&[(1, Answers)], 100, 1);
    let mut served = vec![
        fixture.served_client().await,
        fixture.served_client().await,
        fixture.served_client().await,
    ];
    sleep(ms(2_000)).await;
    served.pop();
    sleep(ms(2_000)).await;
    let mut received = Vec::new();
    for _ in 0..10 {
        received.extend(numbers(&mut fixture));
        sleep(ms(10)).await;
    }
    assert_eq!(received, [connections(&[(1, 3)]), connections(&[(1, 2)])]);
}
