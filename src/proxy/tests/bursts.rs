//! Tests of bursts of handshakes, as a client with many watches causes them after a reset, and of
//! the steady traffic that the limit on such bursts must not delay.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Behaviour::{Answers, AnswersAfter, DropsPackets, Echoes, Refuses, RoundRobin, Silent};
use super::handover::restart;
use super::*;
use crate::protection::redirect::CLIENT_WAIT_TIMEOUT;

/// How long a busy apiserver takes to answer a ClientHello.
const BUSY: Duration = Duration::from_millis(400);
/// How many handshakes of a burst may reach a busy apiserver at once.
const FEW: RangeInclusive<usize> = 6..=12;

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

async fn single_dials(fixture: &Fixture, count: usize) -> Vec<MemStream> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(fixture.client_with_hello().await);
        sleep(ms(20)).await;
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

/// Lets clients arrive independently of each other for 12 s. Returns the share of them that have no
/// answer after 2.5 s, and give up.
async fn failed_share_of_stream(fixture: &Fixture, per_second: f64) -> f64 {
    let (mut clients, begun) = (JoinSet::new(), Instant::now());
    let mut arrival = begun;
    while arrival < begun + ms(12_000) {
        // The gaps of a Poisson process are distributed exponentially.
        arrival += Duration::from_secs_f64(-(1.0 - rand::random::<f64>()).ln() / per_second);
        sleep_until(arrival).await;
        let mut client = fixture.client_with_hello().await;
        clients.spawn(async move { timeout(ms(2_500), read_answer(&mut client)).await });
    }
    let answers = clients.join_all().await;
    let failed = answers.iter().filter(|answer| !matches!(answer, Ok(Ok(_))));
    failed.count() as f64 / answers.len() as f64
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_steady_stream_of_slow_handshakes_loses_no_client() {
    for (handshake, per_second) in [(200, 60.0), (200, 120.0), (450, 30.0), (1_500, 50.0)] {
        let fixture = fixture(AnswersAfter(ms(handshake)));
        let failed = failed_share_of_stream(&fixture, per_second).await;
        assert_eq!(failed, 0.0, "{handshake} ms, {per_second} a second");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_steady_stream_on_a_distant_node_loses_no_client() {
    let fixture = fixture(AnswersAfter(ms(600)));
    fixture.make_distant();
    assert_eq!(failed_share_of_stream(&fixture, 140.0).await, 0.0);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_hung_backend_of_a_load_balancer_fails_only_its_own_clients() {
    let fixture = fixture(RoundRobin(&[Answers, Answers, Silent]));
    let failed = failed_share_of_stream(&fixture, 40.0).await;
    assert!(failed < 0.34, "{failed}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_small_group_does_not_wait_for_an_earlier_burst() {
    let fixture = fixture(AnswersAfter(BUSY));
    let _kubelet = burst(&fixture, 150).await;
    sleep(ms(20)).await;
    assert_eq!(time_to_serve(&mut burst(&fixture, 4).await).await, BUSY);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn single_dials_that_get_no_answer_do_not_delay_a_burst() {
    let fixture = fixture(Silent);
    let _stuck = single_dials(&fixture, 40).await;
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(time_to_serve(&mut burst(&fixture, 90).await).await, ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn single_dials_that_leave_the_wait_queue_together_are_no_burst() {
    let fixture = fixture(Refuses);
    let mut clients = single_dials(&fixture, 90).await;
    fixture.net.set_behaviour(1, AnswersAfter(BUSY));
    fixture.proxy.release_clients();
    assert!(time_to_serve(&mut clients).await <= BUSY + ms(50));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_burst_that_leaves_the_wait_queue_is_still_limited() {
    let fixture = fixture(Refuses);
    let _clients = burst(&fixture, 90).await;
    sleep(ms(1_000)).await;
    let refused = fixture.net.dials().len();
    fixture.net.set_behaviour(1, AnswersAfter(BUSY));
    fixture.proxy.release_clients();
    sleep(BUSY / 2).await;
    assert!(FEW.contains(&(fixture.net.dials().len() - refused)));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_burst_reaches_a_busy_apiserver_a_few_at_a_time() {
    let fixture = fixture(AnswersAfter(BUSY));
    let mut clients = burst(&fixture, 90).await;
    sleep(BUSY / 2).await;
    let at_once = fixture.net.dials().len();
    assert!(FEW.contains(&at_once), "{at_once}");
    sleep(BUSY).await;
    let next = fixture.net.dials().len() - at_once;
    assert!(FEW.contains(&next), "{next}");
    time_to_serve(&mut clients).await;
}

/// client-go needs up to a millisecond for each ClientHello.
#[tokio::test(crate = "lab::virtual_time")]
async fn dials_that_are_a_millisecond_apart_are_a_burst() {
    let fixture = fixture(AnswersAfter(BUSY));
    let mut clients = Vec::new();
    for _ in 0..90 {
        clients.push(fixture.client_with_hello().await);
        sleep(ms(1)).await;
    }
    let at_once = fixture.net.dials().len();
    assert!(FEW.contains(&at_once), "{at_once}");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn each_handshake_that_has_to_wait_is_counted_once() {
    let fixture = fixture(AnswersAfter(BUSY));
    let mut clients = burst(&fixture, 300).await;
    sleep(BUSY / 2).await;
    let waiting = (clients.len() - fixture.net.dials().len()) as u64;
    assert_eq!(fixture.proxy.stats().handshake_waits, waiting);
    time_to_serve(&mut clients).await;
    assert_eq!(fixture.proxy.stats().handshake_waits, waiting);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_burst_that_has_been_queued_for_5_s_waits_for_no_permit() {
    let fixture = fixture(Refuses);
    let mut clients = burst(&fixture, 90).await;
    sleep(ms(6_000)).await;
    let waits = fixture.proxy.stats().handshake_waits;
    fixture.net.set_behaviour(1, AnswersAfter(BUSY));
    fixture.proxy.release_clients();
    assert!(time_to_serve(&mut clients).await <= BUSY + ms(50));
    assert_eq!(fixture.proxy.stats().handshake_waits, waits);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_burst_does_not_wait_for_an_idle_apiserver() {
    let fixture = fixture(Answers);
    let mut clients = burst(&fixture, 300).await;
    assert!(time_to_serve(&mut clients).await <= ms(50));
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

#[tokio::test(crate = "lab::virtual_time")]
async fn a_leader_that_dials_early_in_a_second_burst_is_not_buried() {
    let fixture = fixture(AnswersAfter(BUSY));
    let _kubelet = burst(&fixture, 150).await;
    sleep(ms(20)).await;
    let mut clients = burst(&fixture, 150).await;
    assert!(time_to_serve(&mut clients[8..=8]).await <= 4 * BUSY);
}

/// As behind a load balancer that has sent some clients to a hung apiserver.
#[tokio::test(crate = "lab::virtual_time")]
async fn handshakes_that_get_no_answer_do_not_keep_their_permits() {
    let fixture = fixture(Silent);
    let _stuck = burst(&fixture, *FEW.end()).await;
    sleep(ms(3_000)).await;
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(time_to_serve(&mut burst(&fixture, 90).await).await, ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_hello_in_an_incomplete_record_holds_no_permit() {
    let fixture = fixture(Silent);
    let mut unanswerable = hello();
    unanswerable[4] += 1;
    let mut hostile: Vec<_> = (0..40).map(|_| fixture.client()).collect();
    for client in &mut hostile {
        client.write_all(&unanswerable).await.expect("written");
    }
    sleep(ms(10)).await;
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(time_to_serve(&mut burst(&fixture, 90).await).await, ms(0));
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

    // No permit has been lost.
    let mut next = burst(&fixture, dialled).await;
    assert!(time_to_serve(&mut next).await < 2 * BUSY);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_handover_takes_the_waiting_clients_along() {
    let old = fixture(Silent);
    let mut clients = burst(&old, 90).await;
    sleep(ms(10)).await;
    let dialled = old.net.dials().len();
    let _new = restart(&old).await;
    assert!(time_to_serve(&mut clients).await <= ms(50));
    assert_eq!(
        old.net.dials().len(),
        dialled,
        "the old proxy dials no more"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_without_a_client_hello_neither_hold_a_permit_nor_need_one() {
    let fixture = fixture(Silent);
    let mut others: Vec<_> = (0..40).map(|_| fixture.client()).collect();
    for client in &mut others[..20] {
        client.write_all(b"GET /").await.expect("written");
    }
    sleep(ms(10)).await;
    let _clients = burst(&fixture, 90).await;
    sleep(ms(10)).await;
    assert!(FEW.contains(&(fixture.net.dials().len() - 20)));

    fixture.net.set_behaviour(1, Echoes);
    let _just_before = burst(&fixture, 90).await;
    let (mut plain, begun) = (fixture.client(), Instant::now());
    plain.write_all(b"G").await.expect("written");
    assert_eq!(plain.read_u8().await.ok(), Some(b'G'));
    assert_eq!(begun.elapsed(), ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_in_the_wait_queue_hold_no_permit() {
    let fixture = fixture(Refuses);
    let _queued = burst(&fixture, 90).await;
    sleep(ms(10)).await;
    assert_eq!(fixture.clients_waiting(), 90);
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(time_to_serve(&mut burst(&fixture, 90).await).await, ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_wait_for_a_permit_is_part_of_the_whole_wait() {
    let fixture = fixture(DropsPackets);
    let (mut clients, begun) = (burst(&fixture, 90).await, Instant::now());
    sleep(ms(3_000)).await;
    fixture.proxy.release_clients();
    for client in &mut clients {
        assert_eq!(read_to_close(client).await, (vec![], StreamEnd::Reset));
    }
    assert_eq!(begun.elapsed(), CLIENT_WAIT_TIMEOUT);
}
