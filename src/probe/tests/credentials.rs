//! Tests of when a probe sends its bearer token, and which CAs it trusts.

use super::fixture::*;
use crate::engine::event::ProbeOutcome;
use crate::world::Prober as _;

#[tokio::test]
async fn the_token_follows_a_refusal_and_costs_one_more_request() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca).with_token("secret");
    // In the last column, `a` is an anonymous request, and `T` a request with the token.
    for (anonymous, with_token, outcomes, expected) in [
        (200, 401, [200; 4], "aaaa"),
        (500, 200, [500; 4], "aaaa"),
        (401, 200, [200; 4], "aTTTT"),
        (403, 500, [500; 4], "aTTTT"),
        (401, 403, [403; 4], "aTTTT"),
        (401, 401, [401; 4], "aTaTa"),
        (403, 403, [403; 4], "aTaTa"),
        (403, 401, [401, 403, 401, 403], "aTaTa"),
    ] {
        let tls = ca.server(&["kubernetes"], VALID).tls();
        let server = Server::tls(tls, Behaviour::ChecksToken(anonymous, with_token)).await;
        let prober = fixture.prober().await;
        for code in outcomes {
            let probed = prober.probe(request(server.endpoint)).await;
            assert_eq!(probed.outcome, answered(code), "{anonymous}, {with_token}");
        }
        let mut sent = String::new();
        for request in server.requests() {
            sent.push(if request.contains("secret") { 'T' } else { 'a' });
        }
        assert_eq!(sent, expected, "{anonymous}, {with_token}");
    }
}

#[tokio::test]
async fn each_new_connection_is_verified_before_it_gets_the_token() {
    let ca = TestCa::new();
    let tls = ca.server(&["kubernetes"], VALID).tls();
    let server = Server::tls(tls, Behaviour::ChecksToken(401, 200)).await;
    let fixture = Fixture::with_ca(&ca).with_token("secret");
    let prober = fixture.prober().await;
    let fresh = request(server.endpoint);
    assert_eq!(prober.probe(fresh.clone()).await.outcome, answered(200));
    server.replace_certificate(ca.server(&["kubernetes"], EXPIRED).tls());
    assert_eq!(prober.probe(fresh).await.outcome, expired(401));
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn a_token_is_never_sent_to_an_untrusted_server() {
    let (ours, theirs) = (TestCa::new(), TestCa::new());
    let server = Server::tls(
        theirs.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    assert!(matches!(
        Fixture::with_ca(&ours)
            .with_token("secret")
            .outcome(server.endpoint)
            .await,
        ProbeOutcome::Untrusted(_)
    ));
    assert_eq!(server.requests(), [""; 0]);
}

#[tokio::test]
async fn a_token_is_never_sent_without_a_ca() {
    let tls = TestCa::new().server(&["kubernetes"], VALID).tls();
    let server = Server::tls(tls, Behaviour::ChecksToken(401, 200)).await;
    let fixture = Fixture::without_ca().with_token("secret");
    assert_eq!(fixture.outcome(server.endpoint).await, answered(401));
    assert!(!server.has_received_token());
}

#[tokio::test]
async fn a_token_is_never_sent_to_a_server_with_an_expired_certificate() {
    let ca = TestCa::new();
    for years in [EXPIRED, NOT_YET_VALID] {
        let server = Server::tls(
            ca.server(&["kubernetes"], years).tls(),
            Behaviour::Answers(status(401)),
        )
        .await;
        assert_eq!(
            Fixture::with_ca(&ca)
                .with_token("secret")
                .outcome(server.endpoint)
                .await,
            expired(401)
        );
        assert!(!server.has_received_token(), "{:?}", server.requests());
    }
}

#[tokio::test]
async fn every_ca_in_the_ca_file_is_trusted() {
    let (one, other) = (TestCa::new(), TestCa::new());
    let mut fixture = Fixture::without_ca();
    fixture.config.ca = Some(format!("# old\n{}\n# new\n{}", one.pem(), other.pem()));
    for ca in [one, other] {
        let server = Server::tls(
            ca.server(&["kubernetes"], VALID).tls(),
            Behaviour::Answers(status(200)),
        )
        .await;
        assert_eq!(fixture.outcome(server.endpoint).await, answered(200));
    }
}
