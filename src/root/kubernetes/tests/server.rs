//! A server that speaks enough of the API for the tests of its client.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, RETRY_AFTER};
use hyper::server::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::server::WebPkiClientVerifier;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::probe::crypto_provider;

pub(super) struct Pki(CertifiedIssuer<'static, KeyPair>);

impl Pki {
    pub(super) fn new() -> Pki {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "ca");
        Pki(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(super) fn ca(&self) -> String {
        self.0.pem()
    }

    pub(super) fn issue(&self, names: &[&str], is_ca: bool) -> (rcgen::Certificate, KeyPair) {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.0).unwrap(), key)
    }
}

pub(super) struct Server {
    pub(super) address: SocketAddr,
    /// In PEM.
    pub(super) certificate: String,
    requests: Arc<Mutex<Vec<String>>>,
    _task: AbortOnDropHandle<()>,
}

impl Server {
    /// `answer` gets all requests so far, and gives the status and the body for the last one.
    pub(super) async fn start(
        pki: &Pki,
        names: &[&str],
        is_ca: bool,
        answer: impl Fn(&[String]) -> (u16, Value) + Clone + Send + 'static,
    ) -> Server {
        let (certificate, key) = pki.issue(names, is_ca);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(pki.0.der().clone()).unwrap();
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider());
        let mut tls = rustls::ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients.allow_unauthenticated().build().unwrap())
            .with_single_cert(vec![certificate.der().clone()], key.into())
            .unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let seen = requests.clone();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = acceptor.accept(stream).await else {
                    continue;
                };
                let has_certificate = stream.get_ref().1.peer_certificates().is_some();
                let (seen, answer) = (seen.clone(), answer.clone());
                let service = hyper::service::service_fn(move |request| {
                    let mut seen = seen.lock().unwrap();
                    seen.push(describe(&request, has_certificate));
                    let (status, body) = answer(&seen);
                    let body = if body.is_null() {
                        String::new()
                    } else {
                        format!("{body}\n")
                    };
                    let mut response = Response::builder().status(status);
                    if status == 429 {
                        response = response.header(RETRY_AFTER, 1);
                    }
                    let response = response.body(Full::new(Bytes::from(body))).unwrap();
                    async { Ok::<_, !>(response) }
                });
                tokio::spawn(
                    http2::Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        Server {
            address,
            certificate: certificate.pem(),
            requests,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Takes the requests so far.
    pub(super) fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }
}

/// The path of a request, followed by its credentials.
fn describe<B>(request: &Request<B>, has_certificate: bool) -> String {
    let mut words = vec![request.uri().path_and_query().unwrap().as_str()];
    words.extend(has_certificate.then_some("certificate"));
    for name in [
        AUTHORIZATION.as_str(),
        "impersonate-user",
        "impersonate-group",
    ] {
        let values = request.headers().get_all(name).into_iter();
        words.extend(values.map(|value| value.to_str().unwrap()));
    }
    words.join(" ")
}
