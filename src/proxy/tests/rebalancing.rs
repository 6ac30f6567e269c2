//! Tests of rebalancing: the proxy resets one idle HTTP/2 connection, so that its client
//! reconnects.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::Behaviour::{Answers, AnswersOnce, DropsPackets, Refuses};
use super::handover::restart;
use super::*;
use crate::engine::Event;
use crate::engine::event::{RebalanceOrder, ResetOrder};
use crate::proxy::testing::hello_offering_http2;

pub(super) async fn http2_client(fixture: &Fixture) -> MemStream {
    let mut client = fixture.client();
    client
        .write_all(&hello_offering_http2())
        .await
        .expect("written");
    read_answer(&mut client).await.expect("an answer");
    client
}

/// Asks the proxy to rebalance one HTTP/2 connection that has been idle for `pause` milliseconds to
/// another upstream.
async fn order(fixture: &mut Fixture, pause: u64) -> (u32, u32) {
    let order = RebalanceOrder {
        pause: ms(pause),
        ..towards(&[2])
    };
    carry_out(fixture, order).await
}

fn towards(preferred: &[u16]) -> RebalanceOrder {
    RebalanceOrder {
        pause: ms(0),
        min_age: ms(0),
        preferred: preferred.iter().map(|port| endpoint(*port)).collect(),
        detour: None,
    }
}

/// Returns how many connections were reset, and how many are still to be rebalanced.
async fn carry_out(fixture: &mut Fixture, order: RebalanceOrder) -> (u32, u32) {
    fixture
        .proxy
        .reset(endpoint(1), ResetOrder::Rebalance(order));
    sleep(ms(10)).await;
    let result = fixture
        .all_events()
        .into_iter()
        .find_map(|event| match event {
            Event::ResetFinished(result) => Some((result.reset, result.spared)),
            _ => None,
        });
    result.expect("a result")
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_order_resets_one_http2_connection() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let _clients = [
        http2_client(&fixture).await,
        http2_client(&fixture).await,
        fixture.served_client().await.0,
    ];
    for expected in [(1, 1), (1, 0), (0, 0)] {
        assert_eq!(order(&mut fixture, 0).await, expected);
    }
    assert_eq!(fixture.connections(), [(endpoint(1), 1)].into());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_connection_is_rebalanced_only_after_its_client_has_paused() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let mut client = http2_client(&fixture).await;
    client.write_all(b"request").await.expect("written");
    client.read_exact(&mut [0; 7]).await.expect("an answer");
    sleep(ms(500)).await;
    assert_eq!(order(&mut fixture, 1_000).await, (0, 1));
    assert_eq!(order(&mut fixture, 500).await, (1, 0));
    assert_eq!(read_to_close(&mut client).await, (vec![], StreamEnd::Reset));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_waits_for_an_answer_is_passed_over() {
    let mut fixture = Fixture::new(&[(1, AnswersOnce)]);
    let (mut waiting, mut idle) = (http2_client(&fixture).await, http2_client(&fixture).await);
    sleep(ms(10)).await;
    waiting.write_all(b"request").await.expect("written");
    sleep(ms(3_000)).await;
    assert_eq!(order(&mut fixture, 1_000).await, (1, 1));
    assert_eq!(read_to_close(&mut idle).await, (vec![], StreamEnd::Reset));
    assert_eq!(order(&mut fixture, 1_000).await, (0, 1));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_has_not_read_its_answer_is_passed_over() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let mut slow = http2_client(&fixture).await;
    // Block forwarding to the client: the upstream echoes twice as much as the client's buffer
    // holds.
    slow.write_all(&[7; 128 * 1024]).await.expect("written");
    sleep(ms(3_000)).await;
    assert_eq!(order(&mut fixture, 1_000).await, (0, 1));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_connection_leaves_a_preferred_upstream_only_if_another_was_unavailable() {
    for (was_available, resets) in [(false, 1), (true, 0)] {
        let mut fixture = Fixture::new(&[(1, Answers), (2, Answers)]);
        let mut routing = Arc::unwrap_or_clone(ready(&[1, 2]));
        routing.upstreams[1].is_available = was_available;
        fixture.routing.send_replace(Arc::new(routing));
        let _client = http2_client(&fixture).await;
        assert_eq!(carry_out(&mut fixture, towards(&[1])).await, (0, 0));
        assert_eq!(carry_out(&mut fixture, towards(&[1, 2])).await, (resets, 0));
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_upstream_that_has_refused_was_unavailable_but_a_late_one_was_not() {
    for (first, resets) in [(Refuses, 1), (DropsPackets, 0)] {
        let mut fixture = Fixture::new(&[(2, first), (1, Answers)]);
        let mut routing = Arc::unwrap_or_clone(ready(&[2, 1]));
        routing.upstreams[1].group = 0;
        routing.upstreams[1].is_available = true;
        fixture.routing.send_replace(Arc::new(routing));
        let mut clients = Vec::new();
        while fixture.net.dials_to(2).is_empty() {
            clients.push(http2_client(&fixture).await);
        }
        assert_eq!(carry_out(&mut fixture, towards(&[1, 2])).await, (resets, 0));
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_young_connection_stays_and_restarts_do_not_make_it_younger() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let _client = http2_client(&fixture).await;
    let order = |preferred| RebalanceOrder {
        min_age: ms(3_000),
        ..towards(preferred)
    };
    for _ in 0..3 {
        assert_eq!(carry_out(&mut fixture, order(&[2])).await, (0, 0));
        sleep(ms(1_000)).await;
        fixture = restart(&fixture).await;
        sleep(ms(10)).await;
    }
    assert_eq!(carry_out(&mut fixture, order(&[1])).await, (0, 0));
    assert_eq!(carry_out(&mut fixture, order(&[1, 2])).await, (1, 0));
}
