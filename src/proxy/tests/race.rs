//! Tests of upstream selection: dial order and timing, and which failures are reported.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::Behaviour::{
    Answers, Closes, ConnectsAfter, DropsPackets, LocalError, Refuses, Resets, RoundRobin, Silent,
    SpeaksPlainText,
};
use super::*;
use crate::engine::policy;
use crate::proxy::DialOutcome;
use crate::proxy::session::CLIENT_HELLO_TIMEOUT;

#[tokio::test(crate = "lab::virtual_time")]
async fn the_preferred_upstream_serves_the_client() {
    let mut fixture = Fixture::new(&[(1, Answers), (2, Answers)]);
    let (mut client, port) = fixture.served_client().await;
    assert_eq!(port, 1);
    assert_eq!(fixture.failures(), [0; 0]);
    client.write_all(b"request").await.expect("written");
    let mut echo = [0; 7];
    client.read_exact(&mut echo).await.expect("read");
    assert_eq!(&echo, b"request");
    assert_eq!(fixture.connections(), [(endpoint(1), 1)].into());
    drop(client);
    sleep(ms(1)).await;
    assert!(fixture.connections().is_empty());
    let counts = &fixture.proxy.stats().upstreams[&endpoint(1)];
    assert_eq!(
        (counts.open, counts.to_upstream, counts.to_client),
        (0, hello().len() as u64 + 7, 7 + 7)
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_silent_client_is_closed_after_10_s_without_any_dial() {
    let mut fixture = Fixture::new(&[(1, Answers)]);
    let begun = Instant::now();
    let mut client = fixture.client();
    assert_eq!(
        read_to_close(&mut client).await,
        (vec![], StreamEnd::Closed)
    );
    assert_eq!(begun.elapsed(), CLIENT_HELLO_TIMEOUT);
    assert!(fixture.net.dialled_ports().is_empty() && fixture.failures().is_empty());
}

#[tokio::test(crate = "lab::virtual_time")]
async fn after_a_refusal_the_next_upstream_is_dialled_at_once() {
    let mut fixture = Fixture::new(&[(1, Refuses), (2, Refuses), (3, Answers)]);
    let begun = Instant::now();
    assert_eq!(fixture.served_client().await.1, 3);
    assert_eq!(begun.elapsed(), ms(0));
    assert_eq!(fixture.failures(), [1, 2]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_address_that_does_not_answer_costs_only_the_attempt_delay() {
    let mut fixture = Fixture::new(&[(1, DropsPackets), (2, DropsPackets), (3, Answers)]);
    let begun = Instant::now();
    assert_eq!(fixture.served_client().await.1, 3);
    assert_eq!(begun.elapsed(), 2 * ATTEMPT_DELAY);
    assert_eq!(fixture.failures(), [1, 2]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_first_dial_to_connect_wins_and_a_later_one_is_not_blamed() {
    let mut fixture = Fixture::new(&[(1, ConnectsAfter(ms(80))), (2, ConnectsAfter(ms(80)))]);
    assert_eq!(fixture.served_client().await.1, 1);
    assert_eq!(fixture.net.dialled_ports(), [1, 2]);
    assert_eq!(fixture.failures(), [0; 0]);
    assert_eq!(
        fixture.proxy.stats().upstreams[&endpoint(2)].dials,
        [(DialOutcome::Dropped, 1)].into()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_dial_times_out_after_2_s() {
    let mut fixture = Fixture::new(&[(1, DropsPackets)]);
    let _client = fixture.client_with_hello().await;
    sleep(policy::DIAL_TIMEOUT - ms(1)).await;
    assert_eq!(fixture.clients_waiting(), 0);
    sleep(ms(2)).await;
    assert_eq!(fixture.clients_waiting(), 1);
    assert_eq!(fixture.failures(), [1]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_overtaken_upstream_is_dialled_again_if_the_winner_fails() {
    let fixture = Fixture::new(&[(1, ConnectsAfter(ms(60))), (2, Closes)]);
    assert_eq!(fixture.served_client().await.1, 1);
    assert_eq!(fixture.net.dialled_ports(), [1, 2, 1]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_load_balancer_is_redialled_until_it_leads_to_a_working_backend() {
    let fixture = Fixture::new(&[(
        1,
        RoundRobin(&[Closes, Refuses, Resets, SpeaksPlainText, Answers]),
    )]);
    fixture.routing.send_replace(with_load_balancer(1, &[1]));
    let begun = Instant::now();
    assert_eq!(fixture.served_client().await.1, 1);
    assert_eq!(
        (fixture.net.dialled_ports().len(), begun.elapsed()),
        (5, ms(0))
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_load_balancer_is_redialled_after_all_others_and_at_most_four_times() {
    let fixture = Fixture::new(&[(1, Closes), (2, Refuses), (3, Closes)]);
    fixture
        .routing
        .send_replace(with_load_balancer(1, &[1, 2, 3]));
    let _client = fixture.client_with_hello().await;
    fixture.until_a_client_waits().await;
    assert_eq!(fixture.net.dialled_ports(), [1, 2, 3, 1, 1, 1, 1]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_load_balancer_does_not_overtake_a_briefly_delayed_apiserver() {
    for (apiserver, winner, took) in [
        (ConnectsAfter(ms(200)), 1, ms(200)),
        (DropsPackets, 3, ms(250)),
        (Refuses, 3, ms(0)),
    ] {
        let fixture = Fixture::new(&[(1, apiserver), (2, apiserver), (3, Answers)]);
        fixture
            .routing
            .send_replace(with_load_balancer(3, &[1, 2, 3]));
        let begun = Instant::now();
        let (_client, port) = fixture.served_client().await;
        assert_eq!((port, begun.elapsed()), (winner, took), "{apiserver:?}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_load_balancer_that_does_not_answer_dials_is_dialled_once() {
    let fixture = Fixture::new(&[(1, DropsPackets)]);
    fixture.routing.send_replace(with_load_balancer(1, &[1]));
    let _client = fixture.client_with_hello().await;
    fixture.until_a_client_waits().await;
    assert_eq!(fixture.net.dialled_ports(), [1]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_incomplete_client_hello_causes_neither_dials_nor_blame() {
    let mut fixture = Fixture::new(&[(1, Answers), (2, Answers)]);
    let mut client = fixture.client();
    let begun = Instant::now();
    sleep(ms(4_000)).await;
    client.write_all(&hello()[..20]).await.expect("written");
    sleep(ms(4_000)).await;
    client.write_all(&hello()[20..40]).await.expect("written");
    assert_eq!(
        read_to_close(&mut client).await,
        (vec![], StreamEnd::Closed)
    );
    assert_eq!(
        begun.elapsed(),
        CLIENT_HELLO_TIMEOUT,
        "counted from the accept, whatever the client sends meanwhile"
    );
    assert_eq!(
        (fixture.failures(), fixture.net.dialled_ports()),
        (vec![], vec![])
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn after_an_error_of_this_node_the_next_upstream_is_dialled() {
    let fixture = Fixture::new(&[(1, LocalError), (2, Answers)]);
    assert_eq!(fixture.served_client().await.1, 2);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_closes_ends_its_race_and_blames_no_upstream() {
    let mut fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let client = fixture.client_with_hello().await;
    sleep(ms(100)).await;
    drop(client);
    sleep(ms(5_000)).await;
    assert_eq!(fixture.net.dialled_ports(), [1]);
    assert_eq!(fixture.net.dials()[0].end, Some(StreamEnd::Closed));
    assert_eq!(fixture.failures(), [0; 0]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_dial_that_has_timed_out_still_serves_its_client() {
    let late = ConnectsAfter(ms(2_400));
    for (upstreams, winner, dials) in [
        (&[(1, late)][..], 1, 1),
        (&[(1, late), (2, late), (3, late)], 1, 3),
        (&[(1, DropsPackets), (2, late), (3, Refuses)], 2, 3),
    ] {
        let fixture = Fixture::new(upstreams);
        assert_eq!(fixture.served_client().await.1, winner);
        assert_eq!(fixture.net.dialled_ports().len(), dials);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_release_from_the_wait_queue_does_not_end_a_late_dial() {
    let fixture = Fixture::new(&[(1, ConnectsAfter(ms(4_500)))]);
    let (begun, mut client) = (Instant::now(), fixture.client_with_hello().await);
    sleep(ms(2_100)).await;
    fixture.proxy.release_clients();
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 1);
    assert_eq!(begun.elapsed(), ms(4_500));
    assert_eq!(fixture.net.dialled_ports(), [1, 1]);
}
