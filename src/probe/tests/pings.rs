//! Tests of HTTP/2 ping connections, and of detecting a changed CA or token.

use std::future::poll_fn;
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::fixture::*;
use crate::engine::Endpoint;
use crate::engine::event::{Certificate, ProbeOutcome};
use crate::world::{Net as _, PingHandshake, Prober as _};

async fn open(fixture: &Fixture, endpoint: Endpoint) -> PingHandshake {
    let stream = fixture.net.connect(endpoint.addr()).await.unwrap();
    let prober = fixture.prober().await;
    prober.open_for_pings(stream, request(endpoint)).await
}

#[tokio::test]
async fn pings_are_answered_without_a_request_until_the_server_ends() {
    let ca = TestCa::new();
    let mut tls = ca.server(&["kubernetes"], VALID).tls();
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().into();
    let server = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let stream = TlsAcceptor::from(Arc::new(tls)).accept(stream).await;
        let mut connection = h2::server::handshake(stream.unwrap()).await.unwrap();
        connection.accept().await.is_some()
    });
    let (certificate, pings) = open(&Fixture::with_ca(&ca), endpoint).await.unwrap();
    let mut pings = pings.unwrap();
    assert_eq!(certificate, Certificate::Valid);
    for _ in 0..3 {
        pings.send_ping();
        assert!(poll_fn(|cx| pings.poll_answer(cx)).await);
    }
    assert!(!server.is_finished(), "it has received no request");
    server.abort();
    assert!(!poll_fn(|cx| pings.poll_answer(cx)).await);
}

#[tokio::test]
async fn a_server_without_http2_still_shows_its_certificate() {
    let ca = TestCa::new();
    let tls = ca.server(&["kubernetes"], EXPIRED).tls();
    let server = Server::tls(tls, Behaviour::Answers(status(200))).await;
    let opened = open(&Fixture::with_ca(&ca), server.endpoint).await;
    assert!(matches!(opened, Ok((Certificate::Expired, None))));
    let opened = open(&Fixture::with_ca(&TestCa::new()), server.endpoint).await;
    assert!(matches!(opened, Err(ProbeOutcome::Untrusted(_))));
}

#[test]
fn only_another_ca_or_a_new_token_is_a_change() {
    let ca = TestCa::new();
    let before = Fixture::with_ca(&ca).config;
    for (fixture, is_change) in [
        (Fixture::with_ca(&ca), false),
        (Fixture::with_ca(&ca).with_token("secret"), true),
        (Fixture::with_ca(&TestCa::new()), true),
    ] {
        assert_eq!(!fixture.config.has_trust_of(&before), is_change);
    }
}
