//! When a ClientHello is sent to another upstream, and which answers reach the client.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::Behaviour::{
    Answers, AnswersAfter, Closes, Echoes, Refuses, Resets, SendsAlert, Silent, SpeaksPlainText,
};
use super::*;
use crate::engine::Source;
use crate::engine::event::HealthState;

#[tokio::test(crate = "lab::virtual_time")]
async fn the_client_hello_of_a_hung_upstream_is_replayed_unchanged() {
    let mut fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let begun = Instant::now();
    let (client, port) = fixture.served_client().await;
    assert_eq!((port, begun.elapsed()), (2, FIRST_BYTE_TIMEOUT));
    assert_eq!(fixture.failures(), [1]);
    sleep(ms(1)).await;
    let dials = fixture.net.dials();
    assert_eq!(
        (&dials[0].received, &dials[1].received),
        (&hello(), &hello())
    );
    assert_eq!(
        dials[0].end,
        Some(StreamEnd::Closed),
        "the losing connection is closed in order"
    );
    assert_eq!(fixture.proxy.stats().replays, 1);
    drop(client);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_hello_of_10_kb_is_replayed() {
    let long = hello_with(&(1_000..3_000).collect::<Vec<_>>());
    let fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let mut client = fixture.client();
    client.write_all(&long).await.expect("written");
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert_eq!(fixture.net.dials_to(2)[0].received, long);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_late_upstream_still_wins_if_it_answers_first() {
    let fixture = Fixture::new(&[(1, AnswersAfter(ms(550))), (2, AnswersAfter(ms(100)))]);
    assert_eq!(fixture.served_client().await.1, 1);
    sleep(ms(100)).await;
    assert_eq!(fixture.net.dials_to(2)[0].end, Some(StreamEnd::Closed));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn after_two_replays_the_client_waits_without_a_limit() {
    let fixture = Fixture::new(&[
        (1, AnswersAfter(ms(60_000))),
        (2, Silent),
        (3, Silent),
        (4, Answers),
    ]);
    let begun = Instant::now();
    assert_eq!(fixture.served_client().await.1, 1);
    assert_eq!(begun.elapsed(), ms(60_000));
    assert_eq!(fixture.net.dialled_ports(), [1, 2, 3]);
    let counts = fixture.proxy.stats();
    assert_eq!((counts.replays, counts.client_waits), (2, 0));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn only_two_of_several_late_upstreams_get_a_client_hello() {
    let fixture = Fixture::new(&[(1, AnswersAfter(ms(8_000))), (2, Silent), (3, Silent)]);
    let mut routing = Arc::unwrap_or_clone(ready(&[1, 2, 3]));
    for upstream in &mut routing.upstreams {
        upstream.has_late_pings = true;
    }
    fixture.routing.send_replace(Arc::new(routing));
    assert_eq!(fixture.served_client().await.1, 1);
    assert_eq!(fixture.net.dialled_ports(), [1, 2]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_load_balancer_is_not_the_third_to_get_a_client_hello() {
    let fixture = Fixture::new(&[(1, AnswersAfter(ms(8_000))), (2, Silent), (3, Silent)]);
    let mut routing = Arc::unwrap_or_clone(ready(&[1, 2, 3]));
    routing.upstreams[2].sources = vec![Source::LoadBalancer];
    fixture.routing.send_replace(Arc::new(routing));
    assert_eq!(fixture.served_client().await.1, 1);
    assert_eq!(fixture.net.dialled_ports(), [1, 2]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_late_upstream_does_not_hide_a_prompt_one() {
    let fixture = Fixture::new(&[(1, Silent), (2, Silent), (3, Silent), (4, Answers)]);
    let mut routing = Arc::unwrap_or_clone(ready(&[1, 2, 3, 4]));
    routing.upstreams[2].has_late_pings = true;
    fixture.routing.send_replace(Arc::new(routing));
    assert_eq!(fixture.served_client().await.1, 4);
}

/// Sends more clients to the silent upstream 1 than the replay budget covers, and returns them when
/// it is empty.
async fn exhaust_replay_budget(fixture: &Fixture) -> Vec<MemStream> {
    let mut clients = Vec::new();
    for _ in 0..25 {
        clients.push(fixture.client_with_hello().await);
    }
    sleep(FIRST_BYTE_TIMEOUT + ms(100)).await;
    assert!(fixture.net.dials_to(2).len() < clients.len());
    clients
}

#[tokio::test(crate = "lab::virtual_time")]
async fn all_clients_leave_a_silent_upstream_when_its_pings_are_late_too() {
    let fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let clients = exhaust_replay_budget(&fixture).await;
    let ranking = ranked(&[(2, HealthState::Ready), (1, HealthState::Suspect)]);
    let mut routing = Arc::unwrap_or_clone(ranking);
    routing.upstreams[1].has_late_pings = true;
    fixture.routing.send_replace(Arc::new(routing));
    sleep(ms(1)).await;
    assert_eq!(fixture.net.dials_to(2).len(), clients.len());
    for mut client in clients {
        assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_replay_budget_protects_an_upstream_that_is_no_better() {
    for case in [
        (HealthState::Ready, true, Source::Static),
        (HealthState::NotReady, false, Source::Static),
        (HealthState::Ready, false, Source::LoadBalancer),
    ] {
        let (state, has_late_pings, source) = case;
        let fixture = Fixture::new(&[(1, Silent), (2, Silent)]);
        let _clients = exhaust_replay_budget(&fixture).await;
        let replayed = fixture.net.dials_to(2).len();
        let mut routing = Arc::unwrap_or_clone(ranked(&[(2, state), (1, HealthState::Suspect)]));
        routing.upstreams[0].has_late_pings = has_late_pings;
        routing.upstreams[0].sources = vec![source];
        routing.upstreams[1].has_late_pings = true;
        fixture.routing.send_replace(Arc::new(routing));
        sleep(ms(5_000)).await;
        assert_eq!(fixture.net.dials_to(2).len(), replayed, "{case:?}");
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_replay_budget_applies_while_an_awaited_upstream_has_prompt_pings() {
    let fixture = Fixture::new(&[(1, Silent), (2, Silent), (3, Silent)]);
    let clients = exhaust_replay_budget(&fixture).await;
    let mut routing = Arc::unwrap_or_clone(ready(&[2, 3, 1]));
    routing.upstreams[2].has_late_pings = true;
    fixture.routing.send_replace(Arc::new(routing));
    sleep(ms(5_000)).await;
    assert_eq!(fixture.net.dials_to(2).len(), clients.len());
    assert_eq!(fixture.net.dials_to(3).len(), 0);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn replays_end_when_the_replay_budget_is_empty() {
    let fixture = Fixture::new(&[(1, Silent), (2, Silent), (3, Silent)]);
    let mut clients = Vec::new();
    for _ in 0..9 {
        clients.push(fixture.client_with_hello().await);
    }
    sleep(ms(5_000)).await;
    let counts = fixture.proxy.stats();
    assert_eq!(
        counts.replays, 10,
        "nine connections add less than one token"
    );
    let dials = fixture.net.dials();
    assert_eq!(
        dials
            .iter()
            .filter(|dial| !dial.received.is_empty())
            .count(),
        2 * 9 + 1,
        "one of the nine clients had its second replay"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_limited_client_moves_on_when_the_replay_budget_allows_it() {
    let fixture = Fixture::new(&[(1, Silent), (2, Silent), (3, Silent)]);
    let mut clients = Vec::new();
    for _ in 0..9 {
        clients.push(fixture.client_with_hello().await);
    }
    sleep(ms(5_000)).await;
    fixture.net.set_behaviour(2, Answers);
    fixture.net.set_behaviour(3, Answers);
    let begun = Instant::now();
    // Refill the budget for resending ClientHellos: every ten new connections allow one more
    // resend.
    fixture.routing.send_replace(ready(&[2, 3]));
    for _ in 0..20 {
        fixture.served_client().await;
    }
    sleep(ms(2_000)).await;
    let counts = fixture.proxy.stats();
    assert!(
        counts.replays >= 11,
        "{} replays, {:?} later",
        counts.replays,
        begun.elapsed()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn the_first_byte_timeout_starts_when_the_client_hello_is_complete() {
    let fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let mut client = fixture.client();
    for byte in hello() {
        client.write_all(&[byte]).await.expect("written");
        sleep(ms(20)).await;
    }
    let whole = Instant::now() - ms(20);
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert_eq!(whole.elapsed(), FIRST_BYTE_TIMEOUT);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn early_data_is_never_replayed() {
    let mut fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let mut client = fixture.client();
    client.write_all(&hello_with(&[42])).await.expect("written");
    sleep(ms(5_000)).await;
    assert_eq!(fixture.net.dialled_ports(), [1]);
    assert_eq!(
        fixture.failures(),
        [1],
        "its silence is reported all the same"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn data_after_a_client_hello_is_never_replayed() {
    let fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let mut client = fixture.client_with_hello().await;
    client.write_all(b"more").await.expect("written");
    sleep(ms(5_000)).await;
    assert_eq!(fixture.net.dialled_ports(), [1]);
    assert_eq!(
        fixture.net.dials()[0].received,
        [hello(), b"more".to_vec()].concat()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_client_that_sends_more_after_a_replay_keeps_the_newest_upstream() {
    let fixture = Fixture::new(&[(1, Silent), (2, AnswersAfter(ms(100)))]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(550)).await;
    client.write_all(b"more").await.expect("written");
    assert_eq!(read_answer(&mut client).await.expect("an answer"), 2);
    assert_eq!(fixture.net.dials_to(1)[0].received, hello());
    assert_eq!(
        fixture.net.dials_to(2)[0].received,
        [hello(), b"more".to_vec()].concat()
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn other_protocols_reach_one_upstream_and_any_answer_wins() {
    let mut fixture = Fixture::new(&[(1, Refuses), (2, Echoes), (3, Answers)]);
    let mut client = fixture.client();
    client
        .write_all(b"GET / HTTP/1.0\r\n\r\n")
        .await
        .expect("written");
    client.shutdown().await.expect("half-closed");
    assert_eq!(
        read_to_close(&mut client).await,
        (b"GET / HTTP/1.0\r\n\r\n".to_vec(), StreamEnd::Closed)
    );
    assert_eq!(fixture.net.dialled_ports(), [1, 2]);
    assert_eq!(fixture.failures(), [1]);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn other_protocols_may_send_any_amount_before_the_answer() {
    let fixture = Fixture::new(&[(1, Silent), (2, Answers)]);
    let mut client = fixture.client();
    let sent: Vec<u8> = (0..7).cycle().take(100_000).collect();
    client.write_all(&sent).await.expect("written");
    sleep(ms(1)).await;
    assert_eq!(fixture.net.dials()[0].received, sent);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_close_or_reset_is_forwarded_if_nothing_may_be_replayed() {
    for (play, ended) in [(Closes, StreamEnd::Closed), (Resets, StreamEnd::Reset)] {
        let mut fixture = Fixture::new(&[(1, play), (2, Answers)]);
        let mut client = fixture.client();
        client.write_all(b"junk").await.expect("written");
        assert_eq!(read_to_close(&mut client).await, (vec![], ended));
        assert_eq!(
            fixture.failures(),
            [0; 0],
            "without a ClientHello there is no blame"
        );
    }
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_early_close_or_reset_moves_on_at_once_without_the_budget() {
    let mut fixture = Fixture::new(&[(1, Closes), (2, Resets), (3, Answers)]);
    let begun = Instant::now();
    assert_eq!(fixture.served_client().await.1, 3);
    assert_eq!(begun.elapsed(), ms(0));
    assert_eq!(fixture.failures(), [1, 2]);
    assert_eq!(fixture.proxy.stats().replays, 0);
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_tls_alert_is_forwarded_only_if_no_upstream_is_left() {
    let fixture = Fixture::new(&[(1, SendsAlert), (2, Answers)]);
    assert_eq!(fixture.served_client().await.1, 2);

    let mut fixture = Fixture::new(&[(1, SendsAlert), (2, Refuses)]);
    let mut client = fixture.client_with_hello().await;
    let mut bytes = [0; 7];
    client.read_exact(&mut bytes).await.expect("the alert");
    assert_eq!(bytes, ALERT);
    assert_eq!(fixture.failures(), [2], "an alert is no failure");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn a_tls_alert_is_forwarded_even_if_its_upstream_is_down_by_then() {
    let fixture = Fixture::new(&[(1, SendsAlert), (2, Silent)]);
    let mut client = fixture.client_with_hello().await;
    sleep(ms(100)).await;
    fixture.net.set_behaviour(3, Refuses);
    fixture.routing.send_replace(ranked(&[
        (3, HealthState::Suspect),
        (2, HealthState::Down),
        (1, HealthState::Down),
    ]));
    let mut bytes = [0; 7];
    client.read_exact(&mut bytes).await.expect("the alert");
    assert_eq!((bytes, fixture.net.dialled_ports()), (ALERT, vec![1, 2, 3]));
}

#[tokio::test(crate = "lab::virtual_time")]
async fn an_answer_that_is_not_tls_moves_on_and_is_reported() {
    let mut fixture = Fixture::new(&[(1, SpeaksPlainText), (2, Answers)]);
    assert_eq!(fixture.served_client().await.1, 2);
    assert_eq!(fixture.failures(), [1]);

    let mut fixture = Fixture::new(&[(1, SpeaksPlainText)]);
    let mut client = fixture.client();
    client
        .write_all(b"GET / HTTP/1.0\r\n\r\n")
        .await
        .expect("written");
    client.read_exact(&mut [0; 4]).await.expect("HTTP");
    assert_eq!(
        fixture.failures(),
        [0; 0],
        "a plain-text client gets the plain-text answer"
    );
}

#[tokio::test(crate = "lab::virtual_time")]
async fn if_no_upstream_answers_with_tls_the_client_waits() {
    let fixture = Fixture::new(&[(1, SpeaksPlainText)]);
    let mut client = fixture.client();
    client.write_all(&hello()).await.expect("written");
    sleep(ms(1_000)).await;
    assert_eq!(fixture.clients_waiting(), 1);
    fixture.net.set_behaviour(1, Answers);
    fixture.proxy.release_clients();
    client.read_exact(&mut [0; 4]).await.expect("the handshake");
}

#[tokio::test(crate = "lab::virtual_time")]
async fn moving_on_from_a_useless_answer_does_not_use_the_budget() {
    for play in [SendsAlert, SpeaksPlainText] {
        let fixture = Fixture::new(&[(1, play), (2, play), (3, play), (4, Answers)]);
        for _ in 0..12 {
            assert_eq!(fixture.served_client().await.1, 4, "{play:?}");
        }
        let counts = fixture.proxy.stats();
        assert_eq!(counts.replays, 0, "{play:?}");
    }
}
