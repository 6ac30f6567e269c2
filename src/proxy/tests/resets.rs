//! When and how established connections are reset.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::Behaviour::{Answers, AnswersOnce};
use super::rebalancing::http2_client;
use super::*;
use crate::engine::Event;
use crate::engine::event::{Eviction, ResetOrder, ResetReason, ResetResult};

/// Evicts the connections to this upstream that have received nothing for a second.
fn evict_quiet(fixture: &Fixture, port: u16) {
    let eviction = Eviction {
        reason: ResetReason::Dead,
        quiet_time_of_http2: ms(1_000),
        quiet_time_of_others: Some(ms(1_000)),
    };
    fixture
        .proxy
        .reset(endpoint(port), ResetOrder::Evict(eviction));
}

/// The (reset, kept) connection counts of each reset request completed since the last call.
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
async fn a_dead_endpoint_loses_only_the_connections_that_receive_nothing() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let mut quiet = fixture.served_client().await.0;
    let mut lively = fixture.served_client().await.0;
    sleep(ms(2_000)).await;
    lively.write_all(b"alive").await.expect("written");
    lively.read_exact(&mut [0; 5]).await.expect("read");
    evict_quiet(&fixture, 2);
    evict_quiet(&fixture, 1);
    assert_eq!(read_to_close(&mut quiet).await, (vec![], StreamEnd::Reset));
    sleep(ms(1_000)).await;
    assert_eq!(results(&mut fixture), [(0, 0), (1, 1)]);
    let resets = &fixture.proxy.stats().upstreams[&endpoint(1)].resets;
    assert_eq!(*resets, [(ResetReason::Dead, 1)].into());
    assert_eq!(fixture.net.dials()[0].end, Some(StreamEnd::Reset));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_degraded_endpoint_keeps_the_connections_that_cannot_resume() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let _exec = fixture.served_client().await.0;
    let mut watch = http2_client(&fixture).await;
    let counts = |fixture: &Fixture| {
        let counts = &fixture.proxy.stats().upstreams[&endpoint(1)];
        (counts.open, counts.open_http2, counts.evictions())
    };
    assert_eq!(counts(&fixture), (2, 1, 0));
    let eviction = Eviction {
        reason: ResetReason::Degraded,
        quiet_time_of_http2: ms(0),
        quiet_time_of_others: None,
    };
    fixture
        .proxy
        .reset(endpoint(1), ResetOrder::Evict(eviction));
    assert_eq!(read_to_close(&mut watch).await.1, StreamEnd::Reset);
    sleep(ms(1_000)).await;
    assert_eq!(counts(&fixture), (1, 0, 1));
    assert_eq!(results(&mut fixture), [(1, 1)]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn resets_are_spread_and_the_client_that_sent_last_is_first() {
    let fixture = Fixture::new(&[(1, AnswersOnce)]);
    let mut idle = fixture.served_client().await.0;
    let mut leader = fixture.served_client().await.0;
    sleep(ms(10)).await;
    leader.write_all(b"renew").await.expect("written");
    sleep(ms(2_000)).await;
    let begun = Instant::now();
    evict_quiet(&fixture, 1);
    assert_eq!(read_to_close(&mut leader).await.1, StreamEnd::Reset);
    assert_eq!(begun.elapsed(), ms(0));
    assert_eq!(read_to_close(&mut idle).await.1, StreamEnd::Reset);
    assert!(begun.elapsed() > ms(0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn overlapping_evictions_count_each_connection_once() {
    let mut fixture = Fixture::new(&[(1, AnswersOnce)]);
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(fixture.served_client().await.0);
    }
    sleep(ms(2_000)).await;
    evict_quiet(&fixture, 1);
    sleep(ms(20)).await;
    evict_quiet(&fixture, 1);
    sleep(ms(1_000)).await;
    let (reset, spared): (Vec<_>, Vec<_>) = results(&mut fixture).into_iter().unzip();
    assert_eq!((reset.iter().sum::<u32>(), spared), (4, vec![0, 0]));
}
