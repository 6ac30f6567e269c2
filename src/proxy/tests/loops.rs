//! Connections that come back, as if two agents had each other as endpoints.

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};

use super::Behaviour::{Answers, Refuses, Silent};
use super::*;
use crate::engine::event::HealthState::{Down, Ready};
use crate::engine::policy;
use crate::proxy::stats::RejectReason;

#[tokio::test(crate = "lab::virtual_time")]
async fn a_connection_that_comes_back_is_sent_to_another_upstream() {
    let fixture = Fixture::new(&[(1, Silent), (2, Answers), (3, Answers)]);
    let _first = fixture.client_with_hello().await;
    sleep(ms(10)).await;
    assert_eq!(
        fixture.served_client().await.1,
        2,
        "the first one has the ClientHello already"
    );
    let mut other = fixture.client();
    other
        .write_all(&hello_with(&[0, 43, 51]))
        .await
        .expect("written");
    sleep(ms(10)).await;
    assert_eq!(
        fixture.net.dialled_ports(),
        [1, 2, 1],
        "another ClientHello goes to the best upstream"
    );
    assert_eq!(fixture.proxy.stats().looped_connections, 1);
    assert_eq!(
        fixture.served_client().await.1,
        2,
        "after an answer the ClientHello no longer counts"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_connection_that_comes_back_is_not_sent_to_a_worse_upstream() {
    let fixture = Fixture::new(&[(1, Silent), (2, Refuses)]);
    fixture
        .routing
        .send_replace(ranked(&[(1, Ready), (2, Down)]));
    let _clients = (
        fixture.client_with_hello().await,
        fixture.client_with_hello().await,
    );
    sleep(ms(10)).await;
    assert_eq!(fixture.net.dialled_ports(), [1, 1]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn at_most_64_races_run_with_the_same_client_hello() {
    let fixture = Fixture::with_limits(&[(1, Silent)], 1_000, 10_000);
    let mut clients = Vec::new();
    for _ in 0..66 {
        clients.push(fixture.client_with_hello().await);
        sleep(ms(1)).await;
    }
    assert_eq!(fixture.net.dialled_ports().len(), 64);
    let begun = Instant::now();
    drop(clients.remove(0));
    sleep(ms(1)).await;
    assert_eq!(fixture.net.dialled_ports().len(), 65);
    let (bytes, ended) = read_to_close(&mut clients[64]).await;
    assert_eq!((bytes, ended), (vec![], StreamEnd::Reset));
    assert!(begun.elapsed() < policy::CLIENT_WAIT_TIMEOUT);
    assert_eq!(
        fixture.proxy.stats().rejections,
        [(RejectReason::QueueTimeout, 1)].into()
    );
    clients.clear();
    sleep(ms(1)).await;
    fixture.net.set_behaviour(1, Answers);
    assert_eq!(fixture.served_client().await.1, 1);
}
