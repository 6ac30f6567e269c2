//! The credentials of a probe, and errors in the files of a trust.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::fixture::*;
use crate::engine::event::ProbeOutcome;
use crate::probe::PreviousCa;
use crate::world::Prober as _;
use crate::world::testing::Disk;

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
async fn each_connection_reads_the_token_and_an_unreadable_one_is_remembered() {
    let ca = TestCa::new();
    let server = Server::tls(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::ChecksToken(401, 200),
    )
    .await;
    // In memory, because a probe uses the previous token if a real file is slow.
    let (mut fixture, disk) = (Fixture::without_ca(), Arc::new(Disk::default()));
    disk.put("ca.crt", ca.pem().into());
    disk.put("token", "first\n".into());
    fixture.store = disk.clone();
    fixture.config.ca = Some("/state/ca.crt".into());
    fixture.config.probe_token_file = Some("/state/token".into());
    let prober = fixture.prober().await;
    let fresh = request(server.endpoint);
    prober.probe(fresh.clone()).await;
    disk.put("token", "second".into());
    prober.probe(fresh.clone()).await;
    disk.files.lock().unwrap().clear();
    assert_eq!(prober.probe(fresh).await.outcome, answered(200));
    let bytes = |request: String| {
        request
            .split_once("authorization: ")
            .unwrap()
            .1
            .split('\r')
            .next()
            .unwrap()
            .to_owned()
    };
    let tokens: Vec<_> = server.requests().into_iter().skip(1).map(bytes).collect();
    assert_eq!(tokens, ["Bearer first", "Bearer second", "Bearer second"]);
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

async fn problem(fixture: &Fixture) -> String {
    fixture.trust().await.unwrap_err().to_string()
}

#[tokio::test]
async fn the_error_for_an_invalid_ca_file_names_the_file_and_the_reason() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let cut_off = ca.pem().split_at(200).0.to_owned();
    for (content, text) in [
        (String::new(), "no certificate"),
        ("hello".to_owned(), "no certificate"),
        (
            ca.server(&["kubernetes"], VALID).key.serialize_pem(),
            "no certificate",
        ),
        (broken.to_owned(), "certificate 1 of 1 cannot be used"),
        (cut_off, "it has no end"),
        ("x".repeat(2 << 20), "more than"),
    ] {
        fixture.file("ca.crt", &content);
        let problem = problem(&fixture).await;
        assert!(
            problem.contains(text) && problem.contains("ca.crt"),
            "{problem}"
        );
    }
}

#[tokio::test]
async fn with_a_missing_ca_nothing_is_verified_and_no_token_is_sent() {
    let ca = TestCa::new();
    let server = Server::tls(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::ChecksToken(401, 200),
    )
    .await;
    let mut fixture = Fixture::with_ca(&ca).with_token("secret");
    let known = fixture.trust().await.unwrap();
    fixture.config.ca = Some(PathBuf::from("/nowhere/ca.crt"));
    let missing = fixture.trust().await.unwrap();
    assert!(
        !missing.has_ca() && missing.problem().unwrap().contains("/nowhere/ca.crt"),
        "{:?}",
        missing.problem()
    );
    let outcome = fixture.outcome(server.endpoint).await;
    assert!(
        matches!(&outcome, ProbeOutcome::Unverified { code: 401, reason: why } if why.contains("/nowhere")),
        "{outcome:?}"
    );
    assert!(
        server
            .requests()
            .iter()
            .all(|request| !request.contains("authorization")),
        "{:?}",
        server.requests()
    );
    let slow = Behaviour::AnswersAfter(Duration::from_secs(3), status(200));
    let slow = Server::tls(ca.server(&["kubernetes"], VALID).tls(), slow).await;
    let late = fixture
        .prober()
        .await
        .probe(short_request(slow.endpoint))
        .await
        .outcome;
    assert!(
        matches!(late, ProbeOutcome::Unverified { .. }),
        "the handshake proves nothing: {late:?}"
    );
    let kept = fixture
        .trust_after(PreviousCa::Loaded(&known))
        .await
        .unwrap();
    assert!(
        kept.has_ca() && kept.problem().is_some(),
        "the loaded CA stays in use"
    );
    (fixture.config.ca, fixture.config.probe_token_file) = (None, None);
    assert!(
        fixture
            .trust_after(PreviousCa::Never)
            .await
            .unwrap()
            .problem()
            .is_none()
    );
    let gone = fixture
        .trust_after(PreviousCa::EarlierRun(b""))
        .await
        .unwrap();
    assert!(
        !gone.has_ca() && gone.problem().is_some(),
        "there was one in an earlier run"
    );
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
    let fixture = Fixture::with_ca(&one);
    fixture.file(
        "ca.crt",
        format!("# old\n{}\n# new\n{}", one.pem(), other.pem()),
    );
    for ca in [one, other] {
        let server = Server::tls(
            ca.server(&["kubernetes"], VALID).tls(),
            Behaviour::Answers(status(200)),
        )
        .await;
        assert_eq!(fixture.outcome(server.endpoint).await, answered(200));
    }
}

#[tokio::test]
async fn invalid_credentials_are_reported() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca).with_token("two words");
    assert!(
        problem(&fixture)
            .await
            .contains("one line of printable ASCII")
    );
    let without = Fixture::without_ca().with_token("secret");
    assert!(problem(&without).await.contains("needs a CA"));
    let mut unnamed = Fixture::with_ca(&ca);
    unnamed.config.server_name = "no name".to_owned();
    assert!(problem(&unnamed).await.contains("\"no name\""));
}
