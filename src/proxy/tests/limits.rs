//! Tests of the connection limit, accept errors and a full event channel.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::Behaviour::{Answers, Echoes, Refuses, Silent};
use super::*;
use crate::engine::Moment;
use crate::proxy::session::CLIENT_HELLO_TIMEOUT;
use crate::proxy::stats::RejectReason;

#[tokio::test(crate = "lab::virtual_time")]
async fn at_the_connection_limit_the_oldest_silent_client_is_evicted() {
    let fixture = Fixture::with_limits(&[(1, Answers)], 3, 100);
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(fixture.client());
        sleep(ms(1)).await;
    }
    let begun = Instant::now();
    let (_first, _second) = (fixture.served_client().await, fixture.served_client().await);
    for client in &mut silent[..2] {
        assert_eq!(read_to_close(client).await, (vec![], StreamEnd::Reset));
    }
    assert_eq!(begun.elapsed(), ms(0));
    silent[2].write_all(&hello()).await.expect("written");
    assert_eq!(read_answer(&mut silent[2]).await.expect("an answer"), 1);
    assert_eq!(
        fixture.proxy.stats().rejections,
        [(RejectReason::Evicted, 2)].into()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_incomplete_hello_or_another_protocol_does_not_prevent_eviction() {
    for bytes in [&hello()[..25], b"G"] {
        let fixture = Fixture::with_limits(&[(1, Silent)], 3, 100);
        let mut first = Vec::new();
        for _ in 0..3 {
            let mut client = fixture.client();
            client.write_all(bytes).await.expect("written");
            sleep(ms(1)).await;
            first.push(client);
        }
        fixture.net.set_behaviour(1, Answers);
        assert_eq!(fixture.served_client().await.1, 1);
        assert_eq!(
            read_to_close(&mut first[0]).await,
            (vec![], StreamEnd::Reset)
        );
        assert_eq!(
            fixture.proxy.stats().rejections,
            [(RejectReason::Evicted, 1)].into()
        );
        for client in &mut first[1..] {
            read_to_close(client).await;
        }
        assert_eq!(
            fixture.clock.now().since(Moment::START).as_secs(),
            CLIENT_HELLO_TIMEOUT.as_secs()
        );
        assert_eq!(fixture.proxy.stats().rejections[&RejectReason::Silent], 2);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_of_another_protocol_is_not_evicted_once_it_is_answered() {
    let fixture = Fixture::with_limits(&[(1, Echoes)], 1, 100);
    let mut client = fixture.client();
    client.write_all(b"GET").await.expect("written");
    client.read_exact(&mut [0; 3]).await.expect("the echo");
    let mut surplus = fixture.client_with_hello().await;
    assert_eq!(
        read_to_close(&mut surplus).await,
        (vec![], StreamEnd::Reset)
    );
    sleep(ms(60_000)).await;
    client.write_all(b"GET").await.expect("still forwarded");
    client
        .read_exact(&mut [0; 3])
        .await
        .expect("still forwarded");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn at_the_limit_new_clients_are_reset_if_no_client_is_silent() {
    let fixture = Fixture::with_limits(&[(1, Answers)], 2, 100);
    let first = fixture.served_client().await;
    let _second = fixture.served_client().await;
    let mut surplus = fixture.client_with_hello().await;
    assert_eq!(
        read_to_close(&mut surplus).await,
        (vec![], StreamEnd::Reset)
    );
    assert_eq!(
        fixture.proxy.stats().rejections,
        [(RejectReason::MaxConnections, 1)].into()
    );
    drop(first);
    sleep(ms(1)).await;
    assert_eq!(
        fixture.served_client().await.1,
        1,
        "the freed place is used at once"
    );
    sleep(ms(1)).await;
    let counts = fixture.proxy.stats();
    assert_eq!(counts.clients, 1);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn accept_errors_are_counted_and_the_loop_continues() {
    let fixture = Fixture::new(&[(1, Answers)]);
    for kind in [
        io::ErrorKind::Other,
        io::ErrorKind::OutOfMemory,
        io::ErrorKind::ConnectionAborted,
    ] {
        fixture
            .incoming
            .send(Err(kind.into()))
            .expect("the listener is open");
    }
    assert_eq!(fixture.served_client().await.1, 1);
    assert!(fixture.proxy.is_responsive().await);
    assert_eq!(fixture.proxy.stats().accept_errors, 3);
    // The proxy must stay responsive while out of file descriptors, or the watchdog would kill it.
    for _ in 0..10_000 {
        let error = rustix::io::Errno::MFILE.into();
        fixture
            .incoming
            .send(Err(error))
            .expect("the listener is open");
    }
    sleep(ms(1)).await;
    assert!(fixture.proxy.is_responsive().await);
    assert!(
        fixture.proxy.stats().accept_errors < 10_000,
        "accepts still fail"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_busy_engine_delays_no_client() {
    let mut fixture = Fixture::with_limits(&[(1, Refuses), (2, Answers)], 100, 1);
    assert_eq!(fixture.served_client().await.1, 2);
    assert_eq!(fixture.failures().len(), 1, "the channel holds one event");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn counts_of_former_upstreams_are_dropped() {
    let fixture = Fixture::new(&[(1, Answers)]);
    let _client = fixture.served_client().await;
    for port in 100..1_000 {
        fixture.net.set_behaviour(port, Answers);
        fixture.routing.send_replace(ready(&[port]));
        fixture.served_client().await;
    }
    let counts = fixture.proxy.stats().upstreams;
    assert!(counts.len() <= 256, "{} are kept", counts.len());
    assert_eq!(counts[&endpoint(1)].open, 1);
}
