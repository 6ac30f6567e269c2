//! Tests in which the upstream list or an upstream's health changes while a client is connecting.

use tokio::time::{Instant, sleep};

use super::Behaviour::{Answers, AnswersAfter, ConnectsAfter, DropsPackets, Refuses, Silent};
use super::*;
use crate::engine::event::HealthState;

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_becomes_down_is_left_at_once_without_the_budget() {
    let fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(100)).await;
    fixture
        .routing
        .send_replace(ranked(&[(2, HealthState::Ready), (1, HealthState::Down)]));
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert_eq!(
        (fixture.net.dials()[1].at, fixture.proxy.stats().replays),
        (ms(100), 0)
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_leaves_the_routing_is_left_at_once() {
    let fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(100)).await;
    fixture.routing.send_replace(ready(&[2]));
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_becomes_down_is_kept_if_there_is_no_other() {
    let fixture = Fixture::new(&[(1, AnswersAfter(ms(3_000))), (2, Refuses)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(1_000)).await;
    fixture
        .routing
        .send_replace(ranked(&[(1, HealthState::Down), (2, HealthState::Down)]));
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 1);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_recovering_upstream_is_not_left_for_one_that_refused() {
    let fixture = Fixture::new(&[(1, AnswersAfter(ms(1_000))), (2, Refuses)]);
    fixture
        .routing
        .send_replace(ranked(&[(2, HealthState::Suspect), (1, HealthState::Down)]));
    let mut client = fixture.client_with_hello().await;
    for _ in 0..9 {
        sleep(ms(100)).await;
        fixture
            .routing
            .send_replace(ranked(&[(2, HealthState::Suspect), (1, HealthState::Down)]));
    }
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 1);
    assert_eq!(fixture.net.dialled_ports(), [2, 1], "each is dialled once");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_becomes_down_is_not_left_for_one_that_refused() {
    let fixture = Fixture::new(&[(1, Refuses), (2, AnswersAfter(ms(400)))]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(100)).await;
    fixture
        .routing
        .send_replace(ranked(&[(1, HealthState::Suspect), (2, HealthState::Down)]));
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert_eq!(fixture.net.dialled_ports(), [1, 2]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_recovering_upstream_continues_beside_a_new_one() {
    for (late, winner) in [(ms(400), 1), (ms(800), 2)] {
        let fixture = Fixture::new(&[(1, AnswersAfter(late)), (2, AnswersAfter(ms(200)))]);
        fixture
            .routing
            .send_replace(ranked(&[(1, HealthState::Down)]));
        let mut client = fixture.client_with_hello().await;
        sleep(ms(300)).await;
        fixture
            .routing
            .send_replace(ranked(&[(2, HealthState::Ready), (1, HealthState::Down)]));
        assert_eq!(read_answer(&mut client).await.expect("an answer"), winner);
        assert_eq!(
            (fixture.net.dialled_ports(), fixture.proxy.stats().replays),
            (vec![1, 2], 0)
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_refused_is_dialled_again_once_it_recovers() {
    let fixture = Fixture::new(&[(1, Refuses), (2, Silent)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(100)).await;
    fixture
        .routing
        .send_replace(ranked(&[(1, HealthState::Suspect), (2, HealthState::Down)]));
    sleep(ms(100)).await;
    fixture.net.set_behaviour(1, Answers);
    fixture
        .routing
        .send_replace(ranked(&[(1, HealthState::Ready), (2, HealthState::Down)]));
    let begun = Instant::now();
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 1);
    assert_eq!((begun.elapsed(), fixture.proxy.stats().replays), (ms(0), 0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_leaves_the_routing_during_its_dial_gets_no_data() {
    let fixture = Fixture::new(&[(1, ConnectsAfter(ms(100)))]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(20)).await;
    fixture.net.set_behaviour(2, Answers);
    fixture.routing.send_replace(ready(&[2]));
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    sleep(ms(200)).await;
    assert!(fixture.net.dials_to(1)[0].received.is_empty());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_race_follows_changes_of_the_routing() {
    let fixture = Fixture::new(&[(1, DropsPackets)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(1_000)).await;
    fixture.net.set_behaviour(2, Answers);
    fixture.routing.send_replace(ready(&[1, 2]));
    let begun = Instant::now();
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert_eq!(begun.elapsed(), ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_late_dial_to_an_upstream_that_left_the_routing_gets_no_data() {
    let fixture = Fixture::new(&[(1, ConnectsAfter(ms(2_400)))]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(2_200)).await;
    fixture.net.set_behaviour(2, Answers);
    fixture.routing.send_replace(ready(&[2]));
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert!(fixture.net.dials_to(1)[0].received.is_empty());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_becomes_down_continues_beside_a_new_one() {
    let fixture = Fixture::new(&[(1, AnswersAfter(ms(400))), (2, DropsPackets)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(100)).await;
    fixture
        .routing
        .send_replace(ranked(&[(2, HealthState::Suspect), (1, HealthState::Down)]));
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 1);
    assert_eq!(fixture.net.dialled_ports(), [1, 2]);
}
