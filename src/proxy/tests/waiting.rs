//! Tests of the queue in which clients wait while no upstream answers.

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};

use super::Behaviour::{Answers, Closes, ClosesAfter, ConnectsAfter, LocalError, Refuses, Silent};
use super::*;
use crate::engine::{Moment, Routing};
use crate::protection::redirect::CLIENT_WAIT_TIMEOUT;
use crate::proxy::stats::RejectReason;
use crate::proxy::wait_queue::MAX_WAITING_CLIENTS;
use crate::proxy::wait_queue::RELEASE_BATCH_INTERVAL;

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_waits_while_no_upstream_answers_and_is_served_when_released() {
    let fixture = Fixture::new(&[(1, Refuses), (2, Closes), (3, LocalError)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(3_000)).await;
    assert_eq!(fixture.clients_waiting(), 1);
    assert_eq!(
        fixture.net.dialled_ports(),
        [1, 2, 3],
        "waiting clients do not dial"
    );
    fixture.net.set_behaviour(2, Answers);
    fixture.proxy.release_clients();
    let begun = Instant::now();
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert_eq!((begun.elapsed(), fixture.clients_waiting()), (ms(0), 0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn with_an_empty_routing_clients_wait_until_they_are_released() {
    let fixture = Fixture::new(&[(1, Answers)]);
    fixture.routing.send_replace(Routing::default().into());
    let mut client = fixture.client_with_hello().await;
    sleep(ms(1_000)).await;
    fixture.routing.send_replace(ready(&[1]));
    sleep(ms(1_000)).await;
    assert_eq!(fixture.clients_waiting(), 1);
    fixture.proxy.release_clients();
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 1);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_waiting_client_is_reset_8_s_after_its_client_hello() {
    let fixture = Fixture::new(&[(1, Refuses)]);
    let mut client = fixture.client();
    sleep(ms(5_000)).await;
    client.write_all(&hello()).await.expect("written");
    let begun = Instant::now();
    for _ in 0..3 {
        sleep(ms(1_000)).await;
        fixture.proxy.release_clients();
    }
    assert_eq!(read_to_close(&mut client).await, (vec![], StreamEnd::Reset));
    assert_eq!(begun.elapsed(), CLIENT_WAIT_TIMEOUT);
    let counts = fixture.proxy.stats();
    assert_eq!(
        (fixture.net.dialled_ports().len(), counts.client_waits),
        (4, 4)
    );
    assert_eq!(
        (counts.rejections, counts.clients_waiting),
        ([(RejectReason::QueueTimeout, 1)].into(), 0)
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn waiting_clients_are_released_in_order_in_batches_of_32() {
    let fixture = Fixture::with_limits(&[(1, Refuses)], 1_000, 10_000);
    let mut clients = Vec::new();
    for _ in 0..80 {
        clients.push(fixture.client_with_hello().await);
        sleep(ms(1)).await;
    }
    fixture.net.set_behaviour(1, Answers);
    let before = fixture.net.dials().len();
    let begun = fixture.clock.now().since(Moment::START);
    fixture.proxy.release_clients();
    for client in &mut clients[..32] {
        read_answer(client).await.expect("an answer");
    }
    assert_eq!(
        fixture.clock.now().since(Moment::START),
        begun,
        "the first batch leaves at once"
    );
    for client in &mut clients[32..] {
        read_answer(client).await.expect("an answer");
    }
    let dialled_after: Vec<u128> = fixture.net.dials()[before..]
        .iter()
        .map(|dial| (dial.at - begun).as_millis())
        .collect();
    let pause = RELEASE_BATCH_INTERVAL.as_millis();
    assert_eq!(
        dialled_after,
        [vec![0; 32], vec![pause; 32], vec![2 * pause; 16]].concat()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_does_not_miss_a_release_during_its_race() {
    let fixture = Fixture::new(&[(1, Refuses), (2, ConnectsAfter(ms(10_000)))]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(1_000)).await;
    // Upstream 1 recovers after it has refused the client, while the dial to upstream 2 is pending.
    fixture.net.set_behaviour(1, Answers);
    fixture.proxy.release_clients();
    let begun = Instant::now();
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 1);
    assert_eq!(
        begun.elapsed(),
        ms(1_000),
        "when the second dial has timed out"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_raced_during_a_release_releases_no_other_client() {
    let fixture = Fixture::with_limits(&[(1, Refuses), (2, Refuses)], 1_000, 10_000);
    let mut clients = Vec::new();
    for _ in 0..200 {
        clients.push(fixture.client_with_hello().await);
    }
    sleep(ms(100)).await;
    fixture.net.set_behaviour(2, ClosesAfter(ms(1_000)));
    for _ in 0..21 {
        clients.push(fixture.client_with_hello().await);
        sleep(ms(20)).await;
    }
    fixture.net.set_behaviour(2, Refuses);
    fixture.proxy.release_clients();
    sleep(ms(300)).await;
    let before = fixture.net.dialled_ports().len();
    sleep(ms(1_000)).await;
    assert_eq!(
        fixture.net.dialled_ports().len() - before,
        21 * 2,
        "each late client dials both upstreams again, and no other client dials"
    );
    assert_eq!(fixture.clients_waiting(), 221);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_release_does_not_apply_to_clients_that_arrive_later() {
    let fixture = Fixture::new(&[(1, Refuses)]);
    fixture.proxy.release_clients();
    let _client = fixture.client_with_hello().await;
    sleep(ms(1_000)).await;
    assert_eq!(
        (fixture.net.dialled_ports().len(), fixture.clients_waiting()),
        (1, 1)
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn at_most_1024_clients_wait_and_a_closed_one_frees_its_slot() {
    let fixture = Fixture::with_limits(&[(1, Refuses)], 10_000, 10_000);
    let mut clients = Vec::new();
    for _ in 0..MAX_WAITING_CLIENTS {
        clients.push(fixture.client_with_hello().await);
    }
    sleep(ms(1)).await;
    assert_eq!(fixture.clients_waiting(), 1024);
    let mut surplus = fixture.client_with_hello().await;
    assert_eq!(
        read_to_close(&mut surplus).await,
        (vec![], StreamEnd::Reset)
    );
    assert_eq!(
        fixture.proxy.stats().rejections[&RejectReason::QueueFull],
        1
    );
    clients.pop();
    sleep(ms(1)).await;
    assert_eq!(fixture.clients_waiting(), 1023);
    clients.push(fixture.client_with_hello().await);
    sleep(ms(1)).await;
    assert_eq!(fixture.clients_waiting(), 1024);
    clients.clear();
    sleep(ms(1)).await;
    assert_eq!(
        (fixture.clients_waiting(), fixture.proxy.stats().clients),
        (0, 0)
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_whose_upstream_is_silent_does_not_enter_the_queue() {
    let fixture = Fixture::new(&[(1, Silent)]);
    let _client = fixture.client_with_hello().await;
    sleep(ms(60_000)).await;
    let counts = fixture.proxy.stats();
    assert_eq!((counts.client_waits, counts.clients), (0, 1));
}
