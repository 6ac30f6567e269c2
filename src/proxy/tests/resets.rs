//! When and how established connections are reset.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::Behaviour::{Answers, AnswersAfter, AnswersOnce};
use super::*;
use crate::engine::event::{
    ResetCondition, ResetOrder, ResetReason, ResetResult, ResetScope, UpstreamEvent,
};
use crate::engine::{Endpoint, Event, Moment};

fn hung(endpoint: Endpoint, since: Moment) -> ResetOrder {
    ResetOrder {
        endpoint,
        reason: ResetReason::Hung,
        scope: ResetScope::All,
        condition: ResetCondition::NothingReceivedSince(since),
        spread: ms(1_000),
    }
}

/// The results of orders that the engine has received since the last call.
fn results(fixture: &mut Fixture) -> Vec<(u32, u32)> {
    let counts = |event| match event {
        Event::ResetFinished(ResetResult { reset, spared, .. }) => Some((reset, spared)),
        _ => None,
    };
    fixture
        .all_events()
        .into_iter()
        .filter_map(counts)
        .collect()
}

#[tokio::test(crate = "lab::virtual_time")]
async fn if_a_hung_endpoint_sends_nothing_all_connections_are_reset() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let mut first = fixture.served_client().await.0;
    let mut second = fixture.served_client().await.0;
    sleep(ms(1_000)).await;
    let failed_probe = fixture.clock.now();
    sleep(ms(10)).await;
    fixture.proxy.reset(hung(endpoint(2), failed_probe));
    fixture.proxy.reset(hung(endpoint(1), failed_probe));
    assert_eq!(read_to_close(&mut first).await, (vec![], StreamEnd::Reset));
    assert_eq!(read_to_close(&mut second).await, (vec![], StreamEnd::Reset));
    assert_eq!(
        fixture.proxy.stats().upstreams[&endpoint(1)].resets,
        [(ResetReason::Hung, 2)].into()
    );
    assert_eq!(
        fixture.net.dials()[0].end,
        Some(StreamEnd::Reset),
        "the upstream's side is reset as well"
    );
}

/// Connects two clients. Only the second one receives data after the returned moment.
async fn silent_and_lively_client(fixture: &Fixture) -> (MemStream, MemStream, Moment) {
    let silent = fixture.served_client().await.0;
    let mut lively = fixture.served_client().await.0;
    sleep(ms(1_000)).await;
    let failed_probe = fixture.clock.now();
    sleep(ms(10)).await;
    lively.write_all(b"alive").await.expect("written");
    lively.read_exact(&mut [0; 5]).await.expect("read");
    (silent, lively, failed_probe)
}

/// A process without free file descriptors behaves like this, and so does a load balancer at its
/// connection limit.
#[tokio::test(crate = "lab::virtual_time")]
async fn no_connection_is_reset_for_a_hang_while_one_still_receives() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let (mut silent, mut lively, failed_probe) = silent_and_lively_client(&fixture).await;
    fixture.proxy.reset(hung(endpoint(1), failed_probe));
    sleep(ms(5_000)).await;
    for client in [&mut silent, &mut lively] {
        client.write_all(b"alive").await.expect("still forwarded");
        client
            .read_exact(&mut [0; 5])
            .await
            .expect("still forwarded");
    }
    assert!(
        fixture.proxy.stats().upstreams[&endpoint(1)]
            .resets
            .is_empty()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn bytes_that_waited_for_a_slow_client_keep_only_its_connection() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let mut silent = fixture.served_client().await.0;
    let mut slow = fixture.served_client().await.0;
    // The upstream echoes these bytes, and the client's own buffer takes only half of them.
    slow.write_all(&[7; 128 * 1024]).await.expect("written");
    sleep(ms(2_000)).await;
    let failed_probe = fixture.clock.now();
    sleep(ms(10)).await;
    slow.read_exact(&mut [0; 32 * 1024]).await.expect("read");
    sleep(ms(10)).await;
    fixture.proxy.reset(hung(endpoint(1), failed_probe));
    sleep(ms(2_000)).await;
    assert_eq!(results(&mut fixture), [(1, 1)]);
    assert_eq!(read_to_close(&mut silent).await, (vec![], StreamEnd::Reset));
    slow.read_exact(&mut [0; 96 * 1024]).await.expect("read");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn no_connection_is_reset_for_a_hang_if_a_closed_one_has_received() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let (mut silent, lively, failed_probe) = silent_and_lively_client(&fixture).await;
    drop(lively);
    sleep(ms(10)).await;
    assert_eq!(fixture.connections(), [(endpoint(1), 1)].into());
    fixture.proxy.reset(hung(endpoint(1), failed_probe));
    sleep(ms(5_000)).await;
    silent.write_all(b"alive").await.expect("still forwarded");
    silent
        .read_exact(&mut [0; 5])
        .await
        .expect("still forwarded");
    assert!(
        fixture.proxy.stats().upstreams[&endpoint(1)]
            .resets
            .is_empty()
    );
    fixture.proxy.reset(hung(endpoint(1), fixture.clock.now()));
    assert_eq!(
        read_to_close(&mut silent).await,
        (vec![], StreamEnd::Reset),
        "silence after that moment is a reason"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn withdrawn_trust_resets_connections_that_still_receive() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let mut lively = fixture.served_client().await.0;
    lively.write_all(b"alive").await.expect("written");
    lively.read_exact(&mut [0; 5]).await.expect("read");
    withdraw(&fixture, 1);
    assert_eq!(read_to_close(&mut lively).await, (vec![], StreamEnd::Reset));
    assert_eq!(
        fixture.proxy.stats().upstreams[&endpoint(1)].resets,
        [(ResetReason::TrustWithdrawn, 1)].into()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_unanswered_client_is_reported_once_and_not_reset() {
    let mut fixture = Fixture::new(&[(1, AnswersOnce)]);
    let mut asks = fixture.served_client().await.0;
    fixture.events();
    for _ in 0..5 {
        asks.write_all(b"alive?").await.expect("written");
        sleep(ms(5_000)).await;
    }
    let mut events = fixture.events();
    events.retain(|(_, event)| *event != UpstreamEvent::ClientWaits);
    assert_eq!(events, [(1, UpstreamEvent::Unanswered)]);
    assert_eq!(fixture.connections(), [(endpoint(1), 1)].into());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn resets_are_spread_and_end_when_a_connection_receives() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let mut clients = Vec::new();
    for _ in 0..10 {
        clients.push(fixture.served_client().await.0);
    }
    sleep(ms(5)).await;
    let begun = Instant::now();
    fixture.proxy.reset(hung(endpoint(1), fixture.clock.now()));
    let (mut last, mut one_but_last) = (clients.pop().expect("ten"), clients.pop().expect("nine"));
    for (turn, client) in (0_u64..).zip(&mut clients) {
        assert_eq!(read_to_close(client).await, (vec![], StreamEnd::Reset));
        assert_eq!(begun.elapsed(), ms(100 * turn));
    }
    last.write_all(b"alive").await.expect("written");
    let mut echo = [0; 5];
    last.read_exact(&mut echo).await.expect("read");
    sleep(ms(1_000)).await;
    assert_eq!(
        fixture.proxy.stats().upstreams[&endpoint(1)].resets,
        [(ResetReason::Hung, 8)].into()
    );
    one_but_last
        .write_all(b"alive")
        .await
        .expect("the endpoint still serves this one");
    one_but_last.read_exact(&mut echo).await.expect("read");
}

fn withdraw(fixture: &Fixture, upstream: u16) {
    fixture.proxy.reset(ResetOrder {
        endpoint: endpoint(upstream),
        reason: ResetReason::TrustWithdrawn,
        scope: ResetScope::All,
        condition: ResetCondition::Always,
        spread: Duration::ZERO,
    });
}

#[tokio::test(crate = "lab::virtual_time")]
async fn withdrawn_trust_resets_only_connections_to_that_endpoint() {
    let fixture = Fixture::new(&[(1, Answers), (2, Answers)]);
    let (mut first, of_first) = fixture.served_client().await;
    assert_eq!(of_first, 1);
    fixture.routing.send_replace(ready(&[2]));
    let (mut second, of_second) = fixture.served_client().await;
    assert_eq!(of_second, 2);
    withdraw(&fixture, 1);
    assert_eq!(read_to_close(&mut first).await.1, StreamEnd::Reset);
    assert!(
        timeout(ms(500), read_to_close(&mut second)).await.is_err(),
        "the other connection continues"
    );
    let counts = fixture.proxy.stats().upstreams[&endpoint(1)].clone();
    assert_eq!(counts.resets, [(ResetReason::TrustWithdrawn, 1)].into());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_answer_after_trust_was_withdrawn_does_not_win_the_client() {
    let fixture = Fixture::new(&[(1, AnswersAfter(ms(100)))]);
    let mut client = fixture.client();
    client.write_all(&hello()).await.expect("written");
    sleep(ms(50)).await;
    withdraw(&fixture, 1);
    fixture.routing.send_replace(Arc::default());
    assert_eq!(read_to_close(&mut client).await.1, StreamEnd::Reset);
    fixture.routing.send_replace(ready(&[1]));
    let (mut again, _) = fixture.served_client().await;
    assert!(
        timeout(ms(500), read_to_close(&mut again)).await.is_err(),
        "the connection continues"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_sends_as_often_as_a_leader_is_reported_as_waiting() {
    for (interval, is_reported) in [(2_000, true), (10_000, false)] {
        let mut fixture = Fixture::new(&[(1, Answers)]);
        let mut client = fixture.served_client().await.0;
        sleep(ms(20_000)).await;
        fixture.events();
        for _ in 0..3 {
            client.write_all(b"renew").await.expect("written");
            client.read_exact(&mut [0; 5]).await.expect("read");
            sleep(ms(interval)).await;
        }
        let events = fixture.events();
        assert_eq!(
            events.contains(&(1, UpstreamEvent::ClientWaits)),
            is_reported
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_client_that_sent_last_is_reset_first() {
    let mut fixture = Fixture::new(&[(1, AnswersOnce)]);
    let _idle = fixture.served_client().await.0;
    let mut leader = fixture.served_client().await.0;
    sleep(ms(10)).await;
    leader.write_all(b"renew").await.expect("written");
    sleep(ms(10)).await;
    let begun = Instant::now();
    fixture.proxy.reset(hung(endpoint(1), fixture.clock.now()));
    assert_eq!(read_to_close(&mut leader).await.1, StreamEnd::Reset);
    assert_eq!(begun.elapsed(), Duration::ZERO);
    sleep(ms(1_000)).await;
    assert_eq!(results(&mut fixture), [(2, 0)]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_order_for_silence_spares_a_connection_that_is_acknowledged() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let _client = fixture.served_client().await.0;
    sleep(ms(10_000)).await;
    let since = fixture.clock.now();
    fixture.proxy.reset(ResetOrder {
        reason: ResetReason::Silent,
        condition: ResetCondition::SilentSince {
            since,
            is_reachable: false,
        },
        ..hung(endpoint(1), since)
    });
    sleep(ms(1_000)).await;
    assert_eq!(results(&mut fixture), [(0, 1)]);
}
