//! Which signature algorithms a probe can verify, which key exchanges it offers, and the size of its ClientHello.

use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{Signer, SigningKey, SingleCertAndKey};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::fixture::*;
use crate::engine::event::ProbeOutcome;
use crate::probe::Trust;
use crate::world::Prober as _;
use crate::world::real::{RealNet, SystemClock};

/// The certificates that `tests/certificates/make.sh` created for one algorithm: the CA, and a
/// server's certificate and key.
struct Certificates {
    ca: String,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

fn certificates(name: &str) -> Certificates {
    let path = format!(
        "{}/tests/certificates/{name}.pem",
        env!("CARGO_MANIFEST_DIR")
    );
    let pem = std::fs::read_to_string(path).unwrap();
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .unwrap();
    const END: &str = "-----END CERTIFICATE-----\n";
    let ca = pem[..pem.find(END).unwrap() + END.len()].to_owned();
    Certificates {
        ca,
        chain: all[1..].to_vec(),
        key: PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap(),
    }
}

#[tokio::test]
async fn certificates_that_go_accepts_are_verified() {
    for name in ["p256-sha512", "p384-sha512", "p521-sha512"] {
        let Certificates { ca, chain, key } = certificates(name);
        let tls = builder()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        let server = Server::tls(tls, Behaviour::Answers(status(200))).await;
        let mut fixture = Fixture::without_ca();
        fixture.config.ca = Some(ca);
        assert_eq!(
            fixture.outcome(server.endpoint).await,
            answered(200),
            "{name}"
        );
    }
}

/// An apiserver with `--tls-curve-preferences` may accept only one group.
#[tokio::test]
async fn a_server_that_accepts_only_one_key_exchange_group_is_probed() {
    for group in aws_lc_rs::ALL_KX_GROUPS {
        let Certificates { chain, key, .. } = certificates("p256-sha512");
        let provider = CryptoProvider {
            kx_groups: vec![*group],
            ..aws_lc_rs::default_provider()
        };
        let tls = rustls::ServerConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        let server = Server::tls(tls, Behaviour::Answers(status(200))).await;
        let outcome = Fixture::without_ca().outcome(server.endpoint).await;
        assert_eq!(outcome, answered(200), "{group:?}");
    }
}

/// client-go's ClientHello has about 1.7 KB since Go 1.24. A probe's must be as large, so that
/// probes also fail on a path that drops large packets.
#[tokio::test]
async fn the_client_hello_is_as_large_as_that_of_client_go() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let prober = Fixture::without_ca().prober().await;
    let endpoint = listener.local_addr().unwrap().into();
    let hello = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut header = [0; 5];
        stream.read_exact(&mut header).await.unwrap();
        u16::from_be_bytes([header[3], header[4]])
    };
    let (_, bytes) = tokio::join!(prober.probe(short_request(endpoint)), hello);
    assert!((1_400..2_000).contains(&bytes), "{bytes} bytes");
}

#[tokio::test]
async fn an_unsupported_algorithm_is_rejected_with_the_librarys_error() {
    let Certificates { ca, chain, key } = certificates("ed448-ca");
    let tls = builder()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let server = Server::tls(tls, Behaviour::Answers(status(200))).await;
    let mut fixture = Fixture::without_ca();
    fixture.config.ca = Some(ca);
    let outcome = fixture.outcome(server.endpoint).await;
    assert!(
        matches!(&outcome, ProbeOutcome::Untrusted(why) if why.contains("UnsupportedSignatureAlgorithm")),
        "{outcome:?}"
    );
}

/// A fake signing key that produces invalid signatures for the given scheme.
#[derive(Debug)]
struct Keyless(SignatureScheme);

impl SigningKey for Keyless {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&self.0)
            .then(|| Box::new(Keyless(self.0)) as Box<dyn Signer>)
    }

    fn algorithm(&self) -> rustls::SignatureAlgorithm {
        rustls::SignatureAlgorithm::RSA
    }
}

impl Signer for Keyless {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        Ok(vec![7; 256])
    }

    fn scheme(&self) -> SignatureScheme {
        self.0
    }
}

/// Anyone can copy an apiserver's genuine certificate, so `inspect` must also verify that the
/// server holds the private key.
#[tokio::test]
async fn a_server_without_the_certificates_key_does_not_pass_roots_check() {
    for (name, scheme) in [
        ("p256-sha512", SignatureScheme::ECDSA_NISTP256_SHA256),
        ("pss-leaf", SignatureScheme::Unknown(0x0809)),
        ("ed448-leaf", SignatureScheme::ED448),
    ] {
        let Certificates { ca, chain, .. } = certificates(name);
        let key = rustls::sign::CertifiedKey::new(chain, Arc::new(Keyless(scheme)));
        let tls = builder()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        let server = Server::tls(tls, Behaviour::Answers(status(200))).await;
        let wall = Arc::new(SystemClock);
        let trust = Trust::of_client(wall, Some(ca.as_bytes()), "kubernetes").unwrap();
        let found = trust.inspect(&RealNet, server.endpoint.addr(), None).await;
        let error = found.expect_err(name);
        assert_eq!(error.to_string(), "the TLS handshake failed", "{name}");
    }
}
