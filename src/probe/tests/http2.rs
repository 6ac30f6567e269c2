//! Servers that speak HTTP/2, as every kube-apiserver does if the client offers it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use h2::server::SendResponse;
use hyper::{HeaderMap, Request, Response, Version};
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use super::fixture::*;
use crate::engine::Endpoint;
use crate::engine::event::ProbeOutcome;
use crate::world::Prober as _;

/// How a server answers a request.
#[derive(Clone, Copy)]
enum Behaviour {
    Answers(u16),
    AnswersAfter(Duration),
    AnswersWithHeadOf(usize),
    AnswersEndlessly,
    ResetsStream(Reason),
    SendsGoaway,
    /// Answers this many requests of a connection, then sends GOAWAY.
    AnswersTimes(usize),
}

/// What a server has received.
#[derive(Default)]
struct Requests {
    connections: usize,
    /// The URI and headers of each request.
    asked: Vec<(String, HeaderMap)>,
}

struct Server {
    endpoint: Endpoint,
    requests: Arc<Mutex<Requests>>,
    _task: AbortOnDropHandle<()>,
}

fn with_http_2(mut tls: ServerConfig) -> ServerConfig {
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    tls
}

impl Server {
    async fn start(tls: ServerConfig, behaviour: Behaviour) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().into();
        let requests = Arc::<Mutex<Requests>>::default();
        let (tls, received) = (
            TlsAcceptor::from(Arc::new(with_http_2(tls))),
            requests.clone(),
        );
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(serve(tls.clone(), stream, behaviour, received.clone()));
            }
        });
        Server {
            endpoint,
            requests,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// How many connections and requests there were.
    fn counts(&self) -> (usize, usize) {
        let requests = self.requests.lock().unwrap();
        (requests.connections, requests.asked.len())
    }
}

async fn serve(
    tls: TlsAcceptor,
    stream: TcpStream,
    behaviour: Behaviour,
    received: Arc<Mutex<Requests>>,
) {
    let Ok(stream) = tls.accept(stream).await else {
        return;
    };
    let Ok(mut connection) = h2::server::handshake(stream).await else {
        return;
    };
    received.lock().unwrap().connections += 1;
    let mut asked = 0;
    while let Some(Ok((request, response))) = connection.accept().await {
        note(&request, &received);
        if matches!(behaviour, Behaviour::SendsGoaway)
            || matches!(behaviour, Behaviour::AnswersTimes(max) if asked >= max)
        {
            connection.abrupt_shutdown(Reason::NO_ERROR);
            continue;
        }
        asked += 1;
        tokio::spawn(answer(response, behaviour));
    }
}

fn note(request: &Request<h2::RecvStream>, received: &Mutex<Requests>) {
    assert_eq!(request.version(), Version::HTTP_2);
    received
        .lock()
        .unwrap()
        .asked
        .push((request.uri().to_string(), request.headers().clone()));
}

async fn answer(mut response: SendResponse<Bytes>, behaviour: Behaviour) {
    let mut head = Response::new(());
    match behaviour {
        Behaviour::Answers(code) => *head.status_mut() = code.try_into().unwrap(),
        Behaviour::AnswersAfter(delay) => tokio::time::sleep(delay).await,
        Behaviour::AnswersWithHeadOf(bytes) => {
            head.headers_mut()
                .insert("x-more", "m".repeat(bytes).parse().unwrap());
        }
        Behaviour::ResetsStream(reason) => return response.send_reset(reason),
        Behaviour::AnswersEndlessly | Behaviour::SendsGoaway | Behaviour::AnswersTimes(_) => {}
    }
    let Ok(mut body) = response.send_response(head, false) else {
        return;
    };
    if matches!(behaviour, Behaviour::AnswersEndlessly) {
        while body
            .send_data(Bytes::from_static(&[b'm'; 1024]), false)
            .is_ok()
        {
            tokio::time::sleep(Duration::from_micros(100)).await;
        }
    } else {
        let _ = body.send_data(Bytes::from_static(b"ok"), true);
    }
}

async fn against(behaviour: Behaviour) -> (Server, ProbeOutcome) {
    let ca = TestCa::new();
    let request = if matches!(behaviour, Behaviour::AnswersAfter(_)) {
        short_request
    } else {
        request
    };
    let server = Server::start(ca.server(&["kubernetes"], VALID).tls(), behaviour).await;
    let outcome = Fixture::with_ca(&ca)
        .prober()
        .await
        .probe(request(server.endpoint))
        .await
        .outcome;
    (server, outcome)
}

#[tokio::test]
async fn the_http_2_request_is_the_same_as_that_of_http_1_1() {
    let ca = TestCa::new();
    let server = Server::start(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers(401),
    )
    .await;
    let fixture = Fixture::with_ca(&ca).with_token("secret");
    assert_eq!(fixture.outcome(server.endpoint).await, answered(401));
    let requests = server.requests.lock().unwrap();
    let [_anonymous, (uri, headers)] = &*requests.asked else {
        panic!("two requests")
    };
    assert_eq!(*uri, format!("https://{}/readyz", server.endpoint));
    assert_eq!(headers["authorization"], "Bearer secret");
    assert!(
        headers["user-agent"]
            .to_str()
            .unwrap()
            .starts_with("prismesh/")
    );
}

#[tokio::test]
async fn one_http_2_connection_serves_many_probes() {
    let ca = TestCa::new();
    let server = Server::start(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::Answers(500),
    )
    .await;
    let prober = Fixture::with_ca(&ca).prober().await;
    for probe in 0..20 {
        assert_eq!(
            seen(&prober.probe(request(server.endpoint)).await),
            (probe == 0, answered(500))
        );
    }
    assert_eq!(server.counts(), (1, 20));
}

#[tokio::test]
async fn a_goaway_is_a_refusal_on_a_new_connection_and_stale_on_a_kept_one() {
    assert_eq!(
        against(Behaviour::SendsGoaway).await.1,
        ProbeOutcome::Refused
    );
    let ca = TestCa::new();
    let server = Server::start(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::AnswersTimes(1),
    )
    .await;
    let prober = Fixture::with_ca(&ca).prober().await;
    for _ in 0..2 {
        assert_eq!(
            seen(&prober.probe(request(server.endpoint)).await),
            (true, answered(200))
        );
        assert_eq!(
            seen(&prober.probe(request(server.endpoint)).await),
            (false, ProbeOutcome::Stale)
        );
    }
}

#[tokio::test]
async fn a_stream_reset_is_a_refusal() {
    for reason in [
        Reason::REFUSED_STREAM,
        Reason::ENHANCE_YOUR_CALM,
        Reason::INTERNAL_ERROR,
        Reason::HTTP_1_1_REQUIRED,
    ] {
        assert_eq!(
            against(Behaviour::ResetsStream(reason)).await.1,
            ProbeOutcome::Refused,
            "{reason:?}"
        );
    }
}

#[tokio::test]
async fn a_late_http_2_answer_is_an_answer_timeout() {
    assert_eq!(
        against(Behaviour::AnswersAfter(SHORT_TIMEOUT * 5)).await.1,
        ProbeOutcome::AnswerTimedOut
    );
}

#[tokio::test]
async fn an_http_2_head_that_is_too_long_fails_and_an_endless_body_is_ignored() {
    assert_eq!(
        against(Behaviour::AnswersWithHeadOf(8 << 10)).await.1,
        answered(200)
    );
    let (_, outcome) = against(Behaviour::AnswersWithHeadOf(40 << 10)).await;
    assert!(
        matches!(outcome, ProbeOutcome::NotHttp | ProbeOutcome::Refused),
        "{outcome:?}"
    );
    let ca = TestCa::new();
    let server = Server::start(
        ca.server(&["kubernetes"], VALID).tls(),
        Behaviour::AnswersEndlessly,
    )
    .await;
    let prober = Fixture::with_ca(&ca).prober().await;
    for _ in 0..2 {
        assert_eq!(
            seen(&prober.probe(request(server.endpoint)).await),
            (true, answered(200)),
            "the connection was not kept"
        );
    }
}

#[tokio::test]
async fn a_server_that_selects_http_2_without_speaking_it_is_not_http() {
    let ca = TestCa::new();
    let fixture = Fixture::with_ca(&ca);
    let settings_of_half_a_frame = b"\0\0\x12\x04\0\0\0\0\0\0\x03\0\0\0\x64SSH-2.0-Ope".to_vec();
    for behaviour in [
        super::fixture::Behaviour::Answers(status(200)),
        super::fixture::Behaviour::Sends(settings_of_half_a_frame),
    ] {
        let tls = with_http_2(ca.server(&["kubernetes"], VALID).tls());
        let server = super::fixture::Server::tls(tls, behaviour).await;
        let outcome = fixture
            .prober()
            .await
            .probe(short_request(server.endpoint))
            .await
            .outcome;
        assert!(
            matches!(
                outcome,
                ProbeOutcome::NotHttp | ProbeOutcome::AnswerTimedOut
            ),
            "{outcome:?}"
        );
    }
}

#[tokio::test]
async fn a_server_without_a_common_protocol_is_not_http() {
    let ca = TestCa::new();
    let mut tls = ca.server(&["kubernetes"], VALID).tls();
    tls.alpn_protocols = vec![b"postgresql".to_vec()];
    let server =
        super::fixture::Server::tls(tls, super::fixture::Behaviour::Answers(status(200))).await;
    assert_eq!(
        Fixture::with_ca(&ca).outcome(server.endpoint).await,
        ProbeOutcome::NotHttp
    );
}
