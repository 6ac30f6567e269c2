//! Tests of an agent restart: the old proxy pauses its connections, and the new proxy resumes them.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::Behaviour::{Answers, AnswersAfter, Refuses, Silent};
use super::*;

/// Hands the connections over to a new proxy, which has a limit of one client and a single upstream
/// on port 9.
pub(super) async fn restart(old: &Fixture) -> Fixture {
    sleep(ms(10)).await;
    let begun = Instant::now();
    let connections = old.proxy.pause().await;
    assert_eq!(begun.elapsed(), ms(0));
    old.proxy.close_now();
    let new = Fixture::with_limits(&[(9, Answers)], 1, 1000);
    new.proxy.resume(connections, 0);
    new
}

#[tokio::test(crate = "lab::virtual_time")]
async fn established_connections_continue_even_beyond_the_limit() {
    let old = Fixture::new(&[(1, Answers)]);
    let mut clients = [old.served_client().await.0, old.served_client().await.0];
    let new = restart(&old).await;
    for client in &mut clients {
        client.write_u8(7).await.expect("written");
        assert_eq!(client.read_u8().await.ok(), Some(7));
    }
    assert_eq!(new.connections(), [(endpoint(1), 2)].into());
    assert_eq!(new.net.dialled_ports(), [0; 0]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn clients_in_the_race_and_in_the_queue_get_an_upstream_from_the_successor() {
    for behaviour in [Silent, Refuses] {
        let old = Fixture::new(&[(1, behaviour)]);
        let hello = hello();
        let mut clients = [old.client(), old.client()];
        for client in &mut clients {
            client.write_all(&hello).await.expect("written");
        }
        let _new = restart(&old).await;
        for client in &mut clients {
            assert_eq!(read_answer(client).await.ok(), Some(9), "{behaviour:?}");
        }
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_successor_reads_the_rest_of_a_client_hello() {
    for sent in [0, 9] {
        let old = Fixture::new(&[(1, Answers)]);
        let (mut client, hello) = (old.client(), hello());
        client.write_all(&hello[..sent]).await.expect("written");
        let _new = restart(&old).await;
        client.write_all(&hello[sent..]).await.expect("written");
        assert_eq!(read_answer(&mut client).await.ok(), Some(9));
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn bytes_that_may_not_be_replayed_stay_with_their_upstream() {
    let old = Fixture::new(&[(1, AnswersAfter(ms(100)))]);
    let mut client = old.client_with_hello().await;
    client.write_all(b"early data").await.expect("written");
    let new = restart(&old).await;
    assert_eq!(read_answer(&mut client).await.ok(), Some(1));
    assert_eq!(new.net.dialled_ports(), [0; 0]);
}
