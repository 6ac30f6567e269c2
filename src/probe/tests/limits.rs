//! The limits on what a server can make a probe or a ping connection process.

use std::future::poll_fn;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::fixture::*;
use crate::engine::event::{ProbeOutcome, ProbeRequest};
use crate::probe::TlsProber;
use crate::world::{Net as _, Prober as _};

async fn outcome(ca: &TestCa, identity: &TestIdentity) -> ProbeOutcome {
    let server = Server::tls(identity.tls(), Behaviour::Answers(status(200))).await;
    Fixture::with_ca(ca).outcome(server.endpoint).await
}

/// A server certificate for `kubernetes` and `count` further names.
fn with_names(ca: &TestCa, count: usize) -> TestIdentity {
    let name = |number| format!("ip-10-0-128-{number}.eu-central-1.compute.internal");
    let others: Vec<String> = (0..count).map(name).collect();
    let mut names: Vec<&str> = others.iter().map(String::as_str).collect();
    names.push("kubernetes");
    ca.server(&names, VALID)
}

#[tokio::test]
async fn four_intermediates_and_a_thousand_names_are_accepted() {
    let root = TestCa::new();
    let mut authorities = vec![root.intermediate(VALID)];
    for level in 0..3 {
        authorities.push(authorities[level].intermediate(VALID));
    }
    let mut identity = with_names(&authorities[3], 1_000);
    identity.chain.truncate(1);
    identity
        .chain
        .extend(authorities.iter().rev().map(TestCa::root));
    assert_eq!(outcome(&root, &identity).await, answered(200));
}

#[tokio::test]
async fn only_the_first_four_intermediates_within_16_kib_are_used() {
    let root = TestCa::new();
    let issuer = root.intermediate(VALID);
    let large = with_names(&root, 400).chain.remove(0);
    for unused in [vec![root.root(); 4], vec![large]] {
        let mut identity = issuer.server(&["kubernetes"], VALID);
        identity.chain.truncate(1);
        identity.chain.push(issuer.root());
        identity.chain.extend(unused);
        assert_eq!(outcome(&root, &identity).await, answered(200));

        // Now the issuer is beyond the limit.
        identity.chain[1..].rotate_left(1);
        let outcome = outcome(&root, &identity).await;
        assert!(matches!(outcome, ProbeOutcome::Untrusted(_)), "{outcome:?}");
    }
}

#[tokio::test]
async fn an_unused_expired_certificate_does_not_affect_the_chain() {
    let root = TestCa::new();
    let unused = root.intermediate(Years(2020, 2021)).root();
    for (years, expected) in [(VALID, answered(200)), (Years(2023, 2025), expired(200))] {
        let issuer = root.intermediate(years);
        let mut identity = issuer.server(&["kubernetes"], Years(2024, 2036));
        identity.chain.insert(1, unused.clone());
        assert_eq!(outcome(&root, &identity).await, expected);
    }
}

#[tokio::test]
async fn short_and_known_chains_do_not_wait_for_costly_ones() {
    let ca = TestCa::new();
    let short = serve_chain(&ca, 0).await;
    let known = serve_chain(&ca, 3).await;
    let hostile = serve_costly_chain().await;
    let prober = Fixture::with_ca(&ca).prober().await;
    prober.probe(request(known.endpoint)).await;
    assert_overtake(&prober, &[short, known], request(hostile.endpoint)).await;
}

#[tokio::test]
async fn a_new_long_chain_does_not_wait_for_hostile_load_balancers() {
    let ca = TestCa::new();
    let apiserver = serve_chain(&ca, 3).await;
    let hostile = serve_costly_chain().await;
    let load_balancer = ProbeRequest {
        is_load_balancer: true,
        ..request(hostile.endpoint)
    };
    let prober = Fixture::with_ca(&ca).prober().await;
    assert_overtake(&prober, &[apiserver], load_balancer).await;
}

async fn serve_chain(ca: &TestCa, extra_certificates: usize) -> Server {
    let mut identity = ca.server(&["kubernetes"], VALID);
    identity.chain.extend(vec![ca.root(); extra_certificates]);
    Server::tls(identity.tls(), Behaviour::Answers(status(200))).await
}

/// All issuers have the CA's name, so each order of them is a path that must be checked.
async fn serve_costly_chain() -> Server {
    let mut identity = TestCa::new().server(&["kubernetes"], EXPIRED);
    identity.chain.extend((0..3).map(|_| TestCa::new().root()));
    Server::tls(identity.tls(), Behaviour::Answers(status(200))).await
}

/// Probes of the healthy servers begin after many hostile ones, and must end before most of them.
async fn assert_overtake(prober: &TlsProber, healthy: &[Server], hostile: ProbeRequest) {
    const HOSTILE_PROBES: usize = 48;
    let mut requests = vec![hostile; HOSTILE_PROBES];
    requests.extend(healthy.iter().map(|server| request(server.endpoint)));
    let probes: FuturesUnordered<_> = requests
        .into_iter()
        .map(|request| prober.probe(request))
        .collect();
    let mut outcomes: Vec<_> = probes.map(|result| result.outcome).collect().await;

    let place = outcomes
        .iter()
        .rposition(|outcome| *outcome == answered(200))
        .unwrap();
    assert!(place < HOSTILE_PROBES / 2, "{place} probes were earlier");
    outcomes.retain(|outcome| *outcome != answered(200));
    assert_eq!(outcomes.len(), HOSTILE_PROBES);
    for outcome in outcomes {
        assert!(matches!(outcome, ProbeOutcome::Untrusted(_)), "{outcome:?}");
    }
}

#[tokio::test]
async fn a_probe_ends_when_the_server_has_sent_too_much() {
    let ca = TestCa::new();
    let answer = "HTTP/1.1 102 Processing\r\n\r\n".repeat(12_000) + &status(200);
    let tls = ca.server(&["kubernetes"], VALID).tls();
    let server = Server::tls(tls, Behaviour::Answers(answer)).await;
    let outcome = Fixture::with_ca(&ca).outcome(server.endpoint).await;
    assert_eq!(outcome, ProbeOutcome::NotHttp);
}

#[tokio::test]
async fn a_ping_connection_ends_when_the_server_has_sent_too_much() {
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    const UNKNOWN_FRAME: &[u8] = &[0, 0, 0, 99, 0, 0, 0, 0, 0];
    let ca = TestCa::new();
    let mut tls = ca.server(&["kubernetes"], VALID).tls();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let frames = [SETTINGS, &UNKNOWN_FRAME.repeat(32_000)].concat();
    let server = Server::tls(tls, Behaviour::Sends(frames)).await;

    let (fixture, endpoint) = (Fixture::with_ca(&ca), server.endpoint);
    let stream = fixture.net.connect(endpoint.addr()).await.unwrap();
    let prober = fixture.prober().await;
    let opened = prober.open_for_pings(stream, request(endpoint)).await;
    let mut pings = opened.unwrap().1.unwrap();
    let answer = poll_fn(|cx| pings.poll_answer(cx));
    let ended = tokio::time::timeout(request(endpoint).limits.answer, answer).await;
    assert_eq!(ended, Ok(false));
}
