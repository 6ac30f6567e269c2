//! Tests of the proxy's shutdown and of its liveness check.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::Behaviour::{Answers, Refuses, Silent};
use super::*;
use crate::proxy::DRAIN_TIMEOUT;
use crate::proxy::clients::DRAIN_MIN_CONNECTION_AGE;

#[tokio::test(crate = "lab::virtual_time")]
async fn without_clients_the_proxy_stops_at_once() {
    let fixture = Fixture::new(&[(1, Answers)]);
    assert!(fixture.proxy.is_responsive().await);
    let begun = Instant::now();
    fixture
        .proxy
        .stop(DRAIN_TIMEOUT, CancellationToken::new())
        .await;
    assert_eq!(begun.elapsed(), ms(0));
    assert!(fixture.incoming.is_closed());
    assert!(
        fixture.proxy.is_responsive().await,
        "a stopped proxy counts as responsive"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn new_clients_are_served_until_the_drain_ends_and_for_some_time_after() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let mut old = fixture.served_client().await.0;
    let proxy = fixture.proxy.clone();
    let begun = Instant::now();
    let stopped = tokio::spawn(async move {
        proxy.stop(DRAIN_TIMEOUT, CancellationToken::new()).await;
    });
    sleep(ms(4_600)).await;
    let mut young = fixture.served_client().await.0;
    let mut quick = fixture.client();
    sleep(ms(399)).await;
    let mut last = fixture.client();
    assert_eq!(read_to_close(&mut old).await, (vec![], StreamEnd::Reset));
    assert_eq!(begun.elapsed(), DRAIN_TIMEOUT);
    quick.write_all(&hello()).await.expect("written");
    last.write_all(&hello()).await.expect("written");
    assert_eq!(
        (
            read_answer(&mut quick).await.ok(),
            read_answer(&mut last).await.ok()
        ),
        (Some(1), Some(1))
    );
    drop(quick);
    assert_eq!(read_to_close(&mut young).await, (vec![], StreamEnd::Reset));
    assert_eq!(begun.elapsed(), ms(4_600) + DRAIN_MIN_CONNECTION_AGE);
    assert_eq!(read_to_close(&mut last).await, (vec![], StreamEnd::Reset));
    assert_eq!(begun.elapsed(), ms(4_999) + DRAIN_MIN_CONNECTION_AGE);
    stopped.await.expect("stopped");
    assert_eq!(
        (fixture.proxy.stats().clients, begun.elapsed()),
        (0, ms(4_999) + DRAIN_MIN_CONNECTION_AGE)
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_drain_ends_when_the_last_client_closes() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let client = fixture.served_client().await.0;
    let proxy = fixture.proxy.clone();
    let begun = Instant::now();
    let stopped = tokio::spawn(async move {
        proxy.stop(DRAIN_TIMEOUT, CancellationToken::new()).await;
    });
    sleep(ms(700)).await;
    drop(client);
    stopped.await.expect("stopped");
    assert_eq!(begun.elapsed(), ms(700));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_in_the_backlog_are_served_when_the_listener_closes() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let mut clients: Vec<MemStream> = (0..10).map(|_| fixture.client()).collect();
    let force = CancellationToken::new();
    let proxy = fixture.proxy.clone();
    let stopped = tokio::spawn(async move { proxy.stop(ms(0), force).await });
    for client in &mut clients {
        client.write_all(&hello()).await.expect("written");
        assert_eq!(read_answer(client).await.expect("an answer"), 1);
    }
    drop(clients);
    stopped.await.expect("stopped");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_forced_stop_resets_all_connections_at_once() {
    for after in [ms(300), ms(5_100)] {
        let fixture = Fixture::new(&[(1, Answers), (2, Silent)]);
        let proxy = fixture.proxy.clone();
        let force = CancellationToken::new();
        let begun = Instant::now();
        let second_signal = force.clone();
        let stopped = tokio::spawn(async move { proxy.stop(DRAIN_TIMEOUT, force).await });
        let mut old = fixture.served_client().await.0;
        sleep(after.saturating_sub(ms(200))).await;
        let young = if after < DRAIN_TIMEOUT {
            Some(fixture.served_client().await.0)
        } else {
            None
        };
        sleep(after - begun.elapsed()).await;
        second_signal.cancel();
        stopped.await.expect("stopped");
        assert!(begun.elapsed() <= after);
        if let Some(mut client) = young {
            assert_eq!(read_to_close(&mut client).await, (vec![], StreamEnd::Reset));
        }
        assert_eq!(read_to_close(&mut old).await, (vec![], StreamEnd::Reset));
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn waiting_and_silent_clients_are_reset_when_the_drain_ends() {
    let fixture = Fixture::new(&[(1, Refuses)]);
    let proxy = fixture.proxy.clone();
    let mut waiting = fixture.client_with_hello().await;
    let mut silent = fixture.client();
    sleep(ms(1)).await;
    let begun = Instant::now();
    let stopped = tokio::spawn(async move {
        proxy.stop(DRAIN_TIMEOUT, CancellationToken::new()).await;
    });
    assert_eq!(
        read_to_close(&mut waiting).await,
        (vec![], StreamEnd::Reset)
    );
    assert_eq!(read_to_close(&mut silent).await, (vec![], StreamEnd::Reset));
    assert_eq!(begun.elapsed(), DRAIN_TIMEOUT);
    stopped.await.expect("stopped");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_young_connection_still_works_after_the_listener_has_closed() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let mut client = fixture.served_client().await.0;
    let proxy = fixture.proxy.clone();
    tokio::spawn(async move { proxy.stop(ms(10), CancellationToken::new()).await });
    sleep(ms(500)).await;
    client.write_all(b"request").await.expect("written");
    let mut echo = [0; 7];
    client
        .read_exact(&mut echo)
        .await
        .expect("served after the listener has closed");
}
