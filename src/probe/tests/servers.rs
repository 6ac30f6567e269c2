//! The outcome of a probe for each kind of server.

use std::time::Duration;

use lab::time::allowed;
use rand::{RngExt as _, SeedableRng as _};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use rustix::io::Errno;
use tokio::time::{Instant, timeout};

use super::fixture::*;
use crate::engine::event::{ProbeLimits, ProbeOutcome, ProbeRequest};
use crate::probe::dial;
use crate::world::Prober as _;

#[tokio::test]
async fn every_status_of_readyz_is_reported_unchanged() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    for code in [200, 401, 403, 429, 500, 503, 302] {
        let server = Server::tls(
            ca.server(&["kubernetes"], VALID).tls(),
            Behaviour::Answers(status(code)),
        )
        .await;
        let probed = fixture.prober().await.probe(request(server.endpoint)).await;
        assert_eq!(probed.outcome, answered(code));
    }
}

#[tokio::test]
async fn the_request_is_a_valid_get_that_identifies_prismesh() {
    let ca = TestCa::new();
    let server = Server::tls(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    Fixture::with_ca(&ca).outcome(server.endpoint).await;
    let request = server.requests().remove(0).to_lowercase();
    assert!(
        request.starts_with("get /readyz?") && request.contains(" http/1.1\r\n"),
        "{request}"
    );
    assert!(
        request.contains(&format!("\r\nhost: {}\r\n", server.endpoint)),
        "{request}"
    );
    assert!(
        request.contains(concat!(
            "\r\nuser-agent: prismesh/",
            env!("CARGO_PKG_VERSION"),
            "\r\n"
        )),
        "{request}"
    );
    assert!(!request.contains("authorization"), "{request}");
}

#[tokio::test]
async fn the_checks_of_a_second_etcd_run_only_after_the_others_have_passed() {
    let ca = TestCa::new();
    for (code, checks, requests) in [
        (200, "[+]etcd ok", 1),
        (500, "[-]etcd failed\n[+]etcd-override-0 excluded: ok", 1),
        (200, "[+]etcd ok\n[+]etcd-override-0 excluded: ok", 2),
    ] {
        let answer = format!(
            "HTTP/1.1 {code} -\r\nContent-Length: {}\r\n\r\n{checks}",
            checks.len()
        );
        let server = Server::tls(
            ca.server(&["kubernetes"], VALID).tls(),
            Behaviour::Answers(answer),
        )
        .await;
        assert_eq!(
            Fixture::with_ca(&ca).outcome(server.endpoint).await,
            answered(code)
        );
        let seen = server.requests();
        let excludes: Vec<bool> = seen
            .iter()
            .map(|request| request.contains("exclude=etcd-override-0"))
            .collect();
        assert_eq!(excludes, [true, false][..requests], "{checks}");
    }
}

#[tokio::test]
async fn a_free_port_is_refused() {
    // Use port 1 as the closed port, because another test could reuse an ephemeral port.
    let gone = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
    assert_eq!(
        Fixture::without_ca().outcome(gone.into()).await,
        ProbeOutcome::Refused
    );
}

#[tokio::test]
async fn a_close_at_accept_is_a_refusal() {
    let server = Server::plain(Behaviour::Closes).await;
    assert_eq!(
        Fixture::without_ca().outcome(server.endpoint).await,
        ProbeOutcome::Refused
    );
}

#[tokio::test]
async fn a_tls_alert_is_named() {
    let handshake_failure = Server::plain(Behaviour::Sends(vec![21, 3, 3, 0, 2, 2, 40])).await;
    assert_eq!(
        Fixture::without_ca()
            .outcome(handshake_failure.endpoint)
            .await,
        ProbeOutcome::HandshakeFailed("received fatal alert: HandshakeFailure".into())
    );
}

#[tokio::test]
async fn other_protocols_are_not_tls() {
    let bytes: [&[u8]; 5] = [
        b"HTTP/1.1 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.",
        b"SSH-2.0-OpenSSH_9.2p1 Debian-2\r\n",
        b"220 mail.example.com ESMTP\r\n",
        &[0; 64],
        &[0xff; 64],
    ];
    for bytes in bytes {
        let server = Server::plain(Behaviour::Sends(bytes.to_vec())).await;
        assert_eq!(
            Fixture::without_ca().outcome(server.endpoint).await,
            ProbeOutcome::NotTls,
            "{bytes:?}"
        );
    }
}

#[tokio::test]
async fn a_server_that_does_not_answer_tls_is_hung() {
    let server = Server::plain(Behaviour::Sends(vec![])).await;
    let begun = Instant::now();
    let probed = Fixture::without_ca()
        .prober()
        .await
        .probe(short_handshake_request(server.endpoint))
        .await;
    assert_eq!(probed.outcome, ProbeOutcome::HandshakeTimedOut);
    assert!(
        begun.elapsed() >= SHORT_TIMEOUT
            && begun.elapsed() < allowed(SHORT_TIMEOUT + Duration::from_secs(1))
    );
}

#[tokio::test]
async fn a_late_answer_is_an_answer_timeout() {
    let ca = TestCa::new();
    let late = Behaviour::AnswersAfter(Duration::from_secs(3), status(200));
    let server = Server::tls(ca.server(&["kubernetes"], VALID).tls(), late).await;
    let prober = Fixture::with_ca(&ca).prober().await;
    assert_eq!(
        prober.probe(short_request(server.endpoint)).await.outcome,
        ProbeOutcome::AnswerTimedOut
    );
}

#[tokio::test]
async fn a_certificate_of_another_ca_is_untrusted_with_the_reason() {
    let ours = TestCa::new();
    let expected = [
        (TestCa::named("theirs"), "not signed by the cluster's CA"),
        (
            TestCa::new(),
            "BadSignature, as if another CA with the same name had signed it",
        ),
    ];
    for (theirs, reason) in expected {
        let server = Server::tls(
            theirs.server(&["kubernetes"], VALID).tls(),
            Behaviour::Answers(status(200)),
        )
        .await;
        let outcome = Fixture::with_ca(&ours).outcome(server.endpoint).await;
        assert_eq!(outcome, ProbeOutcome::Untrusted(reason.to_owned()));
        assert_eq!(
            server.requests(),
            [""; 0],
            "nothing is sent to an untrusted server"
        );
    }
}

/// A certificate as `openssl req -x509` creates it: self-signed, and allowed to sign others.
#[tokio::test]
async fn a_self_signed_certificate_is_trusted_if_it_is_in_the_ca_file() {
    let own = TestIdentity::self_signed(&["kubernetes"], VALID);
    let server = Server::tls(own.tls(), Behaviour::Answers(status(200))).await;
    let trusting = |identity: &TestIdentity| {
        let mut fixture = Fixture::without_ca();
        fixture.config.ca = Some(identity.pem());
        fixture
    };
    assert_eq!(trusting(&own).outcome(server.endpoint).await, answered(200));
    let another = TestIdentity::self_signed(&["kubernetes"], VALID);
    assert!(matches!(
        trusting(&another).outcome(server.endpoint).await,
        ProbeOutcome::Untrusted(_)
    ));
    let elsewhere = TestIdentity::self_signed(&["etcd"], VALID);
    let server = Server::tls(elsewhere.tls(), Behaviour::Answers(status(200))).await;
    assert!(matches!(
        trusting(&elsewhere).outcome(server.endpoint).await,
        ProbeOutcome::WrongName(_)
    ));
}

/// rustls ignores a CA certificate's expiry, but other clients do not, so the prober must check it.
#[tokio::test]
async fn a_certificate_of_an_expired_ca_counts_as_expired() {
    let (old, new) = (
        TestCa::of_years("kubernetes", Years(2010, 2020)),
        TestCa::new(),
    );
    let mut fixture = Fixture::without_ca().with_token("secret");
    fixture.config.ca = Some(old.pem() + &new.pem());
    for (ca, expired) in [(&old, true), (&new, false)] {
        let server = Server::tls(
            ca.server(&["kubernetes"], VALID).tls(),
            Behaviour::Answers(status(401)),
        )
        .await;
        assert_eq!(
            fixture.outcome(server.endpoint).await,
            ProbeOutcome::Status { code: 401, expired }
        );
        assert_eq!(server.has_received_token(), !expired);
    }
}

#[tokio::test]
async fn an_intermediate_without_a_valid_signature_is_untrusted() {
    let (ours, theirs) = (TestCa::new(), TestCa::new());
    let mut identity = theirs.server(&["kubernetes"], VALID);
    identity.chain[1] = ours.root();
    let server = Server::tls(identity.tls(), Behaviour::Answers(status(200))).await;
    assert!(matches!(
        Fixture::with_ca(&ours).outcome(server.endpoint).await,
        ProbeOutcome::Untrusted(_)
    ));
}

#[tokio::test]
async fn a_certificate_for_another_name_is_the_wrong_name() {
    let ca = TestCa::new();
    let server = Server::tls(
        ca.server(&["etcd"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    let ProbeOutcome::WrongName(reason) = Fixture::with_ca(&ca).outcome(server.endpoint).await
    else {
        panic!("not the name")
    };
    assert!(
        reason.contains("kubernetes") && reason.contains("etcd"),
        "{reason}"
    );
}

#[tokio::test]
async fn a_request_may_override_the_server_name() {
    let ca = TestCa::new();
    let server = Server::tls(
        ca.server(&["lb.example", "10.0.0.1"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    let mut fixture = Fixture::with_ca(&ca);
    let request = request(server.endpoint);
    let named = ProbeRequest {
        server_name: Some("lb.example".to_owned()),
        ..request.clone()
    };
    assert_eq!(
        fixture.prober().await.probe(named).await.outcome,
        answered(200)
    );
    let nonsense = ProbeRequest {
        server_name: Some("no name".to_owned()),
        ..request.clone()
    };
    assert!(matches!(
        fixture.prober().await.probe(nonsense).await.outcome,
        ProbeOutcome::LocalError(_)
    ));
    fixture.config.server_name = "10.0.0.1".to_owned();
    assert_eq!(
        fixture.prober().await.probe(request).await.outcome,
        answered(200)
    );
}

#[tokio::test]
async fn an_expired_certificate_still_answers_and_is_marked() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    for years in [EXPIRED, NOT_YET_VALID] {
        let server = Server::tls(
            ca.server(&["kubernetes"], years).tls(),
            Behaviour::Answers(status(200)),
        )
        .await;
        assert_eq!(fixture.outcome(server.endpoint).await, expired(200));
    }
}

#[tokio::test]
async fn an_expired_intermediate_is_marked_as_well() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    let overlapping = Years(2024, 2036);
    for (intermediate, own) in [
        (EXPIRED, overlapping),
        (overlapping, EXPIRED),
        (EXPIRED, EXPIRED),
        (NOT_YET_VALID, VALID),
    ] {
        let identity = ca.intermediate(intermediate).server(&["kubernetes"], own);
        let server = Server::tls(identity.tls(), Behaviour::Answers(status(200))).await;
        assert_eq!(fixture.outcome(server.endpoint).await, expired(200));
    }
    let valid = ca.intermediate(VALID).server(&["kubernetes"], VALID);
    let server = Server::tls(valid.tls(), Behaviour::Answers(status(200))).await;
    assert_eq!(fixture.outcome(server.endpoint).await, answered(200));
}

#[tokio::test]
async fn an_expired_certificate_is_rejected_for_any_other_error() {
    let (ours, theirs) = (TestCa::new(), TestCa::named("theirs"));
    let fixture = Fixture::with_ca(&ours);
    let foreign = Server::tls(
        theirs.server(&["kubernetes"], EXPIRED).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    assert_eq!(
        fixture.outcome(foreign.endpoint).await,
        ProbeOutcome::Untrusted("not signed by the cluster's CA".to_owned())
    );
    let misnamed = Server::tls(
        ours.server(&["etcd"], EXPIRED).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    assert!(matches!(
        fixture.outcome(misnamed.endpoint).await,
        ProbeOutcome::WrongName(_)
    ));
    let mut params = CertificateParams::new(vec!["kubernetes".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2025, 1, 1);
    params
        .extended_key_usages
        .push(ExtendedKeyUsagePurpose::ClientAuth);
    let client = Server::tls(ours.sign(params).tls(), Behaviour::Answers(status(200))).await;
    let ProbeOutcome::Untrusted(reason) = fixture.outcome(client.endpoint).await else {
        panic!("a client's certificate")
    };
    assert!(!reason.contains("expired"), "{reason}");
}

#[tokio::test]
async fn without_a_ca_any_certificate_is_accepted_and_its_expiry_reported() {
    let other = TestCa::new();
    let fixture = Fixture::without_ca();
    let server = Server::tls(
        other.server(&["whatever"], VALID).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    assert_eq!(fixture.outcome(server.endpoint).await, answered(200));
    let server = Server::tls(
        other.server(&["whatever"], EXPIRED).tls(),
        Behaviour::Answers(status(200)),
    )
    .await;
    assert_eq!(fixture.outcome(server.endpoint).await, expired(200));
}

#[tokio::test]
async fn other_protocols_inside_tls_are_not_http() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    let bytes: [&[u8]; 3] = [
        b"\0\0\x12\x04\0\0\0\0\0\0\x03\0\0\0\x64",
        b"SSH-2.0-OpenSSH_9.2\r\n",
        &[0; 64],
    ];
    for bytes in bytes {
        let server = Server::tls(
            ca.server(&["kubernetes"], VALID).tls(),
            Behaviour::Sends(bytes.to_vec()),
        )
        .await;
        assert_eq!(
            fixture.outcome(server.endpoint).await,
            ProbeOutcome::NotHttp,
            "{bytes:?}"
        );
    }
    let garbled = Server::tls(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers("what?\r\n\r\n".into()),
    )
    .await;
    assert_eq!(
        fixture.outcome(garbled.endpoint).await,
        ProbeOutcome::NotHttp
    );
}

#[tokio::test]
async fn a_close_instead_of_an_answer_is_no_refusal() {
    let ca = TestCa::new();
    let server = Server::tls(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::ClosesAfterRequest,
    )
    .await;
    assert_eq!(
        Fixture::with_ca(&ca).outcome(server.endpoint).await,
        ProbeOutcome::Closed
    );
}

#[tokio::test]
async fn an_endless_head_is_not_http_and_an_endless_body_is_ignored() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    let head = Behaviour::AnswersEndlessly(
        "HTTP/1.1 200 OK\r\n".into(),
        "X-More: of the same\r\n".repeat(50),
    );
    let server = Server::tls(ca.server(&["kubernetes"], VALID).tls(), head).await;
    assert_eq!(
        fixture.outcome(server.endpoint).await,
        ProbeOutcome::NotHttp
    );
    let body = Behaviour::AnswersEndlessly(
        "HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n".into(),
        "more ".repeat(1000),
    );
    let server = Server::tls(ca.server(&["kubernetes"], VALID).tls(), body).await;
    assert_eq!(fixture.outcome(server.endpoint).await, answered(200));
}

#[tokio::test]
async fn endless_interim_responses_end_with_the_timeout() {
    let ca = TestCa::new();
    let interim =
        Behaviour::AnswersEndlessly(String::new(), "HTTP/1.1 102 Processing\r\n\r\n".into());
    let server = Server::tls(ca.server(&["kubernetes"], VALID).tls(), interim).await;
    let begun = Instant::now();
    let probed = Fixture::with_ca(&ca)
        .prober()
        .await
        .probe(short_request(server.endpoint))
        .await;
    assert!(
        matches!(
            probed.outcome,
            ProbeOutcome::AnswerTimedOut | ProbeOutcome::NotHttp
        ),
        "{:?}",
        probed.outcome
    );
    assert!(begun.elapsed() < allowed(SHORT_TIMEOUT + Duration::from_secs(1)));
}

#[tokio::test]
async fn random_bytes_neither_block_a_probe_nor_count_as_an_answer() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    let mut tries = tokio::task::JoinSet::new();
    for seed in 0..60 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let mut bytes: Vec<u8> = (0..random.random_range(1..400))
            .map(|_| random.random())
            .collect();
        // Start most inputs with a TLS record header, so that the parser does not reject them at
        // once. Half of all inputs are sent inside a TLS session.
        if seed % 4 != 0 {
            let length = u8::try_from(bytes.len() % 200).unwrap();
            bytes.splice(
                0..0,
                [
                    random.random_range(20..25),
                    3,
                    3,
                    0,
                    length,
                    random.random_range(0..25),
                    0,
                    0,
                    length / 2,
                ],
            );
        }
        let prober = fixture.prober().await;
        let tls = ca.server(&["kubernetes"], VALID).tls();
        tries.spawn(async move {
            let text = Behaviour::Sends(bytes);
            let server = if seed % 2 == 0 {
                Server::plain(text).await
            } else {
                Server::tls(tls, text).await
            };
            timeout(
                allowed(Duration::from_secs(10)),
                prober.probe(short_handshake_request(server.endpoint)),
            )
            .await
            .expect("it ends")
            .outcome
        });
    }
    for outcome in tries.join_all().await {
        assert!(
            !matches!(
                outcome,
                ProbeOutcome::Status { .. } | ProbeOutcome::LocalError(_)
            ),
            "{outcome:?}"
        );
    }
}

/// The delay after which a second dial starts in parallel with a pending one.
const REDIAL_DELAY: Duration = Duration::from_millis(250);

/// Runs `dial` against the script. Returns the successful dial's round-trip time or the failure,
/// and the total time taken.
async fn dialled(
    script: impl IntoIterator<Item = ScriptedDial>,
) -> (Result<Duration, ProbeOutcome>, Duration) {
    let server = Server::plain(Behaviour::Closes).await;
    let net = Loopback::default();
    net.script.lock().unwrap().extend(script);
    let mut request = request(server.endpoint);
    request.limits.dial = 6 * REDIAL_DELAY;
    tokio::time::pause();
    net.is_paused
        .store(true, std::sync::atomic::Ordering::SeqCst);
    let begun = Instant::now();
    let result = dial(&net, &request).await;
    (result.map(|(_, rtt)| rtt), begun.elapsed())
}

#[tokio::test]
async fn a_second_dial_makes_up_for_a_lost_syn() {
    let (rtt, took) = dialled([ScriptedDial::Hangs, ScriptedDial::Connects]).await;
    assert!(
        REDIAL_DELAY + rtt.unwrap() <= took,
        "the round trip is that of the second dial"
    );
}

#[tokio::test]
async fn a_probe_that_times_out_dials_three_times() {
    let fixture = Fixture::with_ca(&TestCa::new());
    fixture
        .net
        .script
        .lock()
        .unwrap()
        .extend((0..10).map(|_| ScriptedDial::Hangs));
    let prober = fixture.prober().await;
    tokio::time::pause();
    let limits = ProbeLimits::of(6 * REDIAL_DELAY);
    let endpoint = std::net::SocketAddr::from(([127, 0, 0, 1], 1)).into();
    assert_eq!(
        prober
            .probe(ProbeRequest {
                limits,
                ..request(endpoint)
            })
            .await
            .outcome,
        ProbeOutcome::DialTimedOut
    );
    assert_eq!(10 - fixture.net.script.lock().unwrap().len(), 3);
}

#[tokio::test]
async fn the_first_dial_may_still_win() {
    let late = Duration::from_millis(300);
    let (rtt, _) = dialled([ScriptedDial::ConnectsAfter(late), ScriptedDial::Hangs]).await;
    assert!(rtt.unwrap() >= late);
}

#[tokio::test]
async fn a_dial_that_fails_does_not_end_the_other_one() {
    let refused = |after| ScriptedDial::Fails(Duration::from_millis(after), Errno::CONNREFUSED);
    let second_fails = dialled([
        ScriptedDial::ConnectsAfter(Duration::from_millis(350)),
        refused(0),
    ])
    .await;
    let first_fails = dialled([
        refused(400),
        ScriptedDial::ConnectsAfter(Duration::from_millis(200)),
    ])
    .await;
    let both_fail = dialled([refused(300), refused(100)]).await;
    assert!(second_fails.0.is_ok() && first_fails.0.is_ok());
    assert_eq!(both_fail.0, Err(ProbeOutcome::Refused));
}

#[tokio::test]
async fn a_dial_that_is_refused_early_is_not_repeated() {
    let (outcome, took) = dialled([ScriptedDial::Fails(Duration::ZERO, Errno::CONNREFUSED)]).await;
    assert_eq!(outcome, Err(ProbeOutcome::Refused));
    assert!(took < REDIAL_DELAY);
}

#[tokio::test]
async fn a_lack_of_file_descriptors_is_a_local_error() {
    let (outcome, ..) = dialled([ScriptedDial::Fails(Duration::ZERO, Errno::MFILE)]).await;
    assert!(matches!(outcome, Err(ProbeOutcome::LocalError(_))));
}

#[tokio::test]
async fn lost_etcd_is_read_from_the_body_also_during_a_shutdown() {
    const ETCD: &str = "[+]ping ok\n[-]etcd failed: reason withheld\n";
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    for (code, body, has_lost_etcd) in [
        (500, format!("{ETCD}[+]shutdown ok\n"), true),
        (500, "[+]etcd ok\n[-]etcd-readiness failed\n".into(), true),
        (500, format!("{ETCD}[-]shutdown failed\n"), true),
        (500, "[+]etcd ok\n[-]shutdown failed\n".into(), false),
        (500, "[+]etcd ok\n[-]informer-sync failed\n".into(), false),
        (500, "[-]etcd-override-0 failed\n".into(), false),
        (429, ETCD.into(), false),
    ] {
        let length = body.len();
        let answer = format!("HTTP/1.1 {code} No\r\nContent-Length: {length}\r\n\r\n{body}");
        let tls = ca.server(&["kubernetes"], VALID).tls();
        let server = Server::tls(tls, Behaviour::Answers(answer)).await;
        let probed = fixture.prober().await.probe(request(server.endpoint)).await;
        assert_eq!(
            (probed.has_lost_etcd(), probed.outcome),
            (has_lost_etcd, answered(code)),
            "{body}"
        );
    }
}

/// Simulates CPU starvation: between polls, other work blocks the thread for a whole probe timeout.
#[tokio::test]
async fn a_starved_agent_still_tells_a_healthy_server_from_a_hung_one() {
    let ca = TestCa::new();
    let (tls, answers) = (ca.server(&["kubernetes"], VALID).tls(), status(200));
    let healthy = Server::tls(tls, Behaviour::Answers(answers)).await;
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let fixture = Fixture::with_ca(&ca);
    let (prober, request) = (fixture.prober().await, request(healthy.endpoint));
    let turn = request.limits.handshake;
    tokio::time::pause();
    tokio::spawn(async move {
        loop {
            tokio::time::advance(turn).await;
        }
    });
    let probed = prober.probe(request.clone()).await;
    assert_eq!(probed.outcome, answered(200));
    let endpoint = hung.local_addr().unwrap().into();
    let outcome = prober
        .probe(ProbeRequest {
            endpoint,
            ..request
        })
        .await
        .outcome;
    assert!(
        matches!(outcome, ProbeOutcome::HandshakeTimedOut),
        "{outcome:?}"
    );
}
