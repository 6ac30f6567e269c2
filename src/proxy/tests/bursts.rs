//! Tests of bursts of handshakes, as a client with many watches causes them after a reset.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::Behaviour::{Answers, AnswersAfter, DropsPackets, Echoes, Refuses, Silent};
use super::handover::restart;
use super::*;
use crate::protection::redirect::CLIENT_WAIT_TIMEOUT;

/// How long a busy apiserver takes to answer a ClientHello.
const BUSY: Duration = Duration::from_millis(400);

fn fixture(behaviour: Behaviour) -> Fixture {
    Fixture::with_limits(&[(1, behaviour)], 10_000, 10_000)
}

async fn burst(fixture: &Fixture, count: usize) -> Vec<MemStream> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(fixture.client_with_hello().await);
    }
    clients
}

/// The time from now until all these clients have an answer.
async fn time_to_serve(clients: &mut [MemStream]) -> Duration {
    let begun = Instant::now();
    for client in clients {
        read_answer(client).await.expect("an answer");
    }
    begun.elapsed()
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_burst_reaches_a_busy_apiserver_a_few_at_a_time() {
    let fixture = fixture(AnswersAfter(BUSY));
    let mut clients = burst(&fixture, 90).await;
    sleep(BUSY / 2).await;
    let at_once = fixture.net.dials().len();
    assert!((4..=10).contains(&at_once), "{at_once}");
    sleep(BUSY).await;
    assert_eq!(fixture.net.dials().len(), 2 * at_once);
    time_to_serve(&mut clients).await;
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_burst_does_not_wait_for_an_idle_apiserver() {
    let fixture = fixture(Answers);
    let mut clients = burst(&fixture, 300).await;
    assert!(time_to_serve(&mut clients).await <= ms(50));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_leader_that_dials_after_a_burst_goes_first() {
    let fixture = fixture(AnswersAfter(BUSY));
    let _kubelet = burst(&fixture, 150).await;
    sleep(ms(20)).await;
    let mut leader = burst(&fixture, 1).await;
    assert!(time_to_serve(&mut leader).await <= 2 * BUSY);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_leader_that_dials_early_or_late_in_a_burst_is_not_buried() {
    for position in [15, 140, 149] {
        let fixture = fixture(AnswersAfter(BUSY));
        let mut clients = burst(&fixture, 150).await;
        let waited = time_to_serve(&mut clients[position..=position]).await;
        assert!(waited <= 4 * BUSY, "{position}: {waited:?}");
    }
}

/// As behind a load balancer that has sent some clients to a hung apiserver.
#[tokio::test(crate = "lab::virtual_time")]
async fn handshakes_that_get_no_answer_do_not_keep_their_places() {
    let fixture = fixture(Silent);
    let _stuck = burst(&fixture, 8).await;
    sleep(ms(3_000)).await;
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(time_to_serve(&mut burst(&fixture, 1).await).await, ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_hello_in_an_incomplete_record_holds_no_place() {
    let fixture = fixture(Silent);
    let mut unanswerable = hello();
    unanswerable[4] += 1;
    let mut hostile: Vec<_> = (0..40).map(|_| fixture.client()).collect();
    for client in &mut hostile {
        client.write_all(&unanswerable).await.expect("written");
    }
    sleep(ms(10)).await;
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(time_to_serve(&mut burst(&fixture, 1).await).await, ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_leader_between_two_bursts_is_not_buried() {
    let fixture = fixture(AnswersAfter(BUSY));
    let _kubelet = burst(&fixture, 150).await;
    sleep(ms(20)).await;
    let mut leader = burst(&fixture, 1).await;
    sleep(ms(20)).await;
    let mut controller_manager = burst(&fixture, 150).await;
    let waited = time_to_serve(&mut leader).await;
    assert!(waited + time_to_serve(&mut controller_manager[..1]).await <= 2 * BUSY);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn no_client_of_a_flood_waits_for_more_than_5_s() {
    let fixture = fixture(AnswersAfter(BUSY));
    let mut clients = burst(&fixture, 2_000).await;
    assert!(time_to_serve(&mut clients).await <= ms(5_100) + BUSY);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_distant_node_has_more_handshakes_under_way() {
    let fixture = fixture(AnswersAfter(ms(200)));
    fixture.make_distant();
    let mut clients = burst(&fixture, 300).await;
    let took = time_to_serve(&mut clients).await;
    assert!((ms(1_000)..ms(2_500)).contains(&took), "{took:?}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_that_close_while_they_wait_cost_no_handshake() {
    let fixture = fixture(AnswersAfter(BUSY));
    let clients = burst(&fixture, 90).await;
    sleep(ms(10)).await;
    let dialled = fixture.net.dials().len();
    let first: Vec<_> = clients.into_iter().take(dialled).collect();
    sleep(ms(10)).await;
    assert_eq!(fixture.proxy.stats().clients, dialled);
    drop(first);
    sleep(ms(10)).await;
    assert!(dialled < 90 && fixture.net.dials().len() == dialled);

    // No place has been lost.
    let mut next = burst(&fixture, dialled).await;
    assert!(time_to_serve(&mut next).await < 2 * BUSY);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_handover_takes_the_waiting_clients_along() {
    let old = fixture(Silent);
    let mut clients = burst(&old, 90).await;
    let _new = restart(&old).await;
    assert!(time_to_serve(&mut clients).await <= ms(50));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_without_a_client_hello_neither_hold_a_place_nor_need_one() {
    let fixture = fixture(Silent);
    let mut others: Vec<_> = (0..40).map(|_| fixture.client()).collect();
    for client in &mut others[..20] {
        client.write_all(b"GET /").await.expect("written");
    }
    sleep(ms(10)).await;
    let _clients = burst(&fixture, 90).await;
    sleep(ms(10)).await;
    assert!(fixture.net.dials().len() > 20);

    fixture.net.set_behaviour(1, Echoes);
    let (mut plain, begun) = (fixture.client(), Instant::now());
    plain.write_all(b"G").await.expect("written");
    assert_eq!(plain.read_u8().await.ok(), Some(b'G'));
    assert_eq!(begun.elapsed(), ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_in_the_wait_queue_hold_no_place() {
    let fixture = fixture(Refuses);
    let _queued = burst(&fixture, 90).await;
    sleep(ms(10)).await;
    assert_eq!(fixture.clients_waiting(), 90);
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(time_to_serve(&mut burst(&fixture, 1).await).await, ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_wait_for_a_place_is_part_of_the_whole_wait() {
    let fixture = fixture(DropsPackets);
    let (mut clients, begun) = (burst(&fixture, 90).await, Instant::now());
    sleep(ms(3_000)).await;
    fixture.proxy.release_clients();
    for client in &mut clients {
        assert_eq!(read_to_close(client).await, (vec![], StreamEnd::Reset));
    }
    assert_eq!(begun.elapsed(), CLIENT_WAIT_TIMEOUT);
}
