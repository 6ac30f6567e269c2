//! Which connections are kept for the next probe.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{advance, pause, resume, sleep};

use super::fixture::*;
use crate::engine::event::{ProbeOutcome, ProbeRequest, Reverification};
use crate::engine::policy::{PROBE_CONNECTION_LIFETIME, PROBE_JITTER};
use crate::probe::{MAX_IDLE_TIME, TlsProber};
use crate::world::Prober as _;

async fn kept(behaviour: Behaviour) -> (TestCa, Server, TlsProber) {
    let ca = TestCa::new();
    let server = Server::tls(ca.server(&["kubernetes", "other"], VALID).tls(), behaviour).await;
    let prober = Fixture::with_ca(&ca).prober().await;
    assert_eq!(
        prober.probe(request(server.endpoint)).await.outcome,
        answered(200)
    );
    (ca, server, prober)
}

async fn again(prober: &TlsProber, server: &Server) -> (bool, ProbeOutcome) {
    seen(&prober.probe(request(server.endpoint)).await)
}

#[tokio::test]
async fn one_connection_serves_many_probes() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    for _ in 0..20 {
        assert_eq!(again(&prober, &server).await, (false, answered(200)));
    }
    assert_eq!((server.accepted(), server.requests().len()), (1, 21));
}

#[tokio::test]
async fn a_fresh_probe_replaces_the_kept_connection() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    let fresh = ProbeRequest {
        fresh: true,
        ..request(server.endpoint)
    };
    assert_eq!(seen(&prober.probe(fresh).await), (true, answered(200)));
    assert_eq!(again(&prober, &server).await, (false, answered(200)));
    assert_eq!(server.accepted(), 2);
}

#[tokio::test]
async fn a_connection_is_closed_if_the_request_does_not_keep_it() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    let last = ProbeRequest {
        keep: false,
        ..request(server.endpoint)
    };
    assert_eq!(seen(&prober.probe(last).await), (false, answered(200)));
    assert_eq!(again(&prober, &server).await, (true, answered(200)));
}

#[tokio::test]
async fn a_kept_connection_that_closes_before_its_answer_is_stale() {
    let (_, server, prober) = kept(Behaviour::AnswersFirstRequest(status(200))).await;
    assert_eq!(again(&prober, &server).await, (false, ProbeOutcome::Stale));
    assert_eq!(again(&prober, &server).await, (true, answered(200)));
}

#[tokio::test]
async fn a_connection_that_closed_while_idle_is_stale_whatever_it_sent() {
    for farewell in [
        "",
        "HTTP/1.0 408 Request Time-out\r\nContent-Length: 0\r\n\r\n",
        "\0\0\0",
    ] {
        let (_, server, prober) = kept(Behaviour::AnswersThenSends(status(200), farewell)).await;
        // After a stall, the first sleep ends together with the server's. The second lets its bytes
        // arrive.
        sleep(Duration::from_millis(30)).await;
        sleep(Duration::from_millis(30)).await;
        assert_eq!(
            again(&prober, &server).await,
            (false, ProbeOutcome::Stale),
            "{farewell:?}"
        );
        assert_eq!(again(&prober, &server).await, (true, answered(200)));
    }
}

#[tokio::test]
async fn a_connection_that_the_server_announced_to_close_is_not_kept() {
    let goodbye = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok";
    let (_, server, prober) = kept(Behaviour::AnswersOnce(goodbye.to_owned())).await;
    assert_eq!(again(&prober, &server).await, (true, answered(200)));
}

#[tokio::test]
async fn a_missing_body_closes_the_connection_but_the_answer_counts() {
    let (_, server, prober) = kept(Behaviour::Answers(
        "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n".to_owned(),
    ))
    .await;
    assert_eq!(again(&prober, &server).await, (true, answered(200)));
}

#[tokio::test]
async fn a_chunked_body_is_read_to_its_end() {
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    let (_, server, prober) = kept(Behaviour::Answers(chunked.to_owned())).await;
    assert_eq!(again(&prober, &server).await, (false, answered(200)));
}

#[tokio::test]
async fn a_connection_verified_for_one_name_does_not_serve_another() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    let other = ProbeRequest {
        server_name: Some("other".to_owned()),
        ..request(server.endpoint)
    };
    assert_eq!(
        seen(&prober.probe(other.clone()).await),
        (true, answered(200))
    );
    assert_eq!(seen(&prober.probe(other).await), (false, answered(200)));
}

#[tokio::test]
async fn kept_connections_are_replaced_after_their_lifetime() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    // The steps are short enough that the connection is never idle for too long.
    let step = Duration::from_secs(40);
    let mut age = Duration::ZERO;
    while server.accepted() == 1 {
        pause();
        advance(step).await;
        resume();
        age += step;
        again(&prober, &server).await;
    }
    let (min, max) = (
        PROBE_CONNECTION_LIFETIME.mul_f64(1.0 - PROBE_JITTER),
        PROBE_CONNECTION_LIFETIME.mul_f64(1.0 + PROBE_JITTER) + step,
    );
    assert!((min..=max).contains(&age), "renewed after {age:?}");
}

#[tokio::test]
async fn idle_and_forgotten_connections_are_closed() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    pause();
    advance(MAX_IDLE_TIME).await;
    resume();
    assert_eq!(
        again(&prober, &server).await,
        (true, answered(200)),
        "idle for too long"
    );
    prober.forget(server.endpoint);
    assert_eq!(prober.certificate_expiry().len(), 0);
    assert_eq!(
        again(&prober, &server).await,
        (true, answered(200)),
        "after forget"
    );
}

#[tokio::test]
async fn a_new_trust_closes_the_kept_connections() {
    let (ca, server, prober) = kept(Behaviour::Answers(status(200))).await;
    assert_eq!(
        prober
            .replace(Fixture::with_ca(&ca).trust().await.unwrap())
            .await,
        None,
        "the same CA"
    );
    assert_eq!(again(&prober, &server).await, (true, answered(200)));
    let results = prober
        .replace(Fixture::with_ca(&TestCa::new()).trust().await.unwrap())
        .await
        .unwrap();
    assert!(
        matches!(results[&server.endpoint], Reverification::Rejected(_)),
        "{results:?}"
    );
    assert!(matches!(
        again(&prober, &server).await,
        (true, ProbeOutcome::Untrusted(_))
    ));
}

#[tokio::test]
async fn the_last_certificate_is_verified_with_a_new_ca_without_a_dial() {
    let (ca, server, prober) = kept(Behaviour::Answers(status(200))).await;
    let (asked, fixture) = (server.accepted(), Fixture::with_ca(&ca));
    fixture.file("ca.crt", ca.pem() + &TestCa::named("new").pem());
    let results = prober
        .replace(fixture.trust().await.unwrap())
        .await
        .unwrap();
    assert_eq!(
        results,
        [(server.endpoint, Reverification::Verified)].into()
    );
    assert_eq!(server.accepted(), asked);
    let mut missing = Fixture::without_ca();
    missing.config.ca = Some("/nowhere/ca.crt".into());
    let results = prober
        .replace(missing.trust().await.unwrap())
        .await
        .unwrap();
    assert_eq!(
        results,
        [(server.endpoint, Reverification::Unverified)].into()
    );
    assert_eq!(server.accepted(), asked);
}

#[tokio::test]
async fn a_server_is_not_rejected_for_a_certificate_it_has_replaced() {
    let (old, new) = (TestCa::named("old"), TestCa::named("new"));
    let server = Server::tls(
        old.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    let prober = Fixture::with_ca(&old).prober().await;
    assert_eq!(again(&prober, &server).await, (true, answered(200)));
    server.replace_certificate(new.server(&["kubernetes"], VALID).tls());
    assert_eq!(
        again(&prober, &server).await,
        (false, answered(200)),
        "the kept connection does not show it"
    );
    let results = prober
        .replace(Fixture::with_ca(&new).trust().await.unwrap())
        .await
        .unwrap();
    assert_eq!(
        results,
        [(server.endpoint, Reverification::Verified)].into()
    );
}

#[tokio::test]
async fn an_endpoint_that_does_not_answer_does_not_delay_a_new_ca() {
    let (old, new) = (TestCa::named("old"), TestCa::named("new"));
    let silent = Server::tls(
        old.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    let renewed = Server::tls(
        new.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    let fixture = Fixture::with_ca(&old);
    let prober = fixture.prober().await;
    assert_eq!(again(&prober, &silent).await, (true, answered(200)));
    fixture
        .net
        .script
        .lock()
        .unwrap()
        .push_back(ScriptedDial::Hangs);
    let trust = Fixture::with_ca(&new).trust().await.unwrap();
    let probe = async {
        while !fixture.net.script.lock().unwrap().is_empty() {
            yield_now().await;
        }
        again(&prober, &renewed).await
    };
    tokio::select! {
        biased;
        results = prober.replace(trust) => panic!("the dial of the silent endpoint ended: {results:?}"),
        outcome = probe => assert_eq!(outcome, (true, answered(200))),
    }
}

#[tokio::test]
async fn the_expiry_of_each_certificate_is_reported() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    let first_of_2036 = 2_082_758_400;
    assert_eq!(
        prober.certificate_expiry(),
        [(server.endpoint, first_of_2036)].into()
    );
}

#[tokio::test]
async fn concurrent_probes_of_one_endpoint_do_not_wait_for_each_other() {
    let (_, server, prober) = kept(Behaviour::Answers(status(200))).await;
    let (one, other) = tokio::join!(again(&prober, &server), again(&prober, &server));
    assert_eq!((one.1, other.1), (answered(200), answered(200)));
    assert_eq!(server.accepted(), 2);
}
