//! Test fixtures: a throwaway CA, and scripted servers on loopback sockets.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::config::{Config, Settings};
use crate::engine::Endpoint;
use crate::engine::event::{ProbeLimits, ProbeOutcome, ProbeRequest};
use crate::probe::{TlsProber, Trust};
use crate::world::testing::Plain;
use crate::world::{BoxFuture, Clock, Listener, Net, Prober as _, Stream, WallClock};

/// 2026-07-01, the current time of all tests.
const NOW: Duration = Duration::from_secs(1_782_864_000);

struct FixedClock;

impl WallClock for FixedClock {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + NOW
    }
}

/// The years between which a certificate is valid.
#[derive(Clone, Copy)]
pub(super) struct Years(pub(super) i32, pub(super) i32);

pub(super) const VALID: Years = Years(2026, 2036);
pub(super) const EXPIRED: Years = Years(2020, 2025);
pub(super) const NOT_YET_VALID: Years = Years(2030, 2040);

fn params(names: &[&str], Years(from, to): Years) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.not_before = date_time_ymd(from, 1, 1);
    params.not_after = date_time_ymd(to, 1, 1);
    params
}

pub(super) struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    fn params(years: Years) -> CertificateParams {
        let mut params = params(&[], years);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    pub(super) fn named(name: &str) -> TestCa {
        TestCa::of_years(name, Years(2020, 2040))
    }

    /// An authority with this name whose certificate is valid between these years.
    pub(super) fn of_years(name: &str, years: Years) -> TestCa {
        let mut params = TestCa::params(years);
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        TestCa(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// A CA with the common name "kubernetes", as in a kubeadm cluster.
    pub(super) fn new() -> TestCa {
        TestCa::named("kubernetes")
    }

    pub(super) fn intermediate(&self, years: Years) -> TestCa {
        let mut params = TestCa::params(years);
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "an intermediate");
        TestCa(CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &self.0).unwrap())
    }

    pub(super) fn pem(&self) -> String {
        self.0.pem()
    }

    /// A server certificate. The authority's own certificate follows it in the chain.
    pub(super) fn server(&self, names: &[&str], years: Years) -> TestIdentity {
        self.sign(params(names, years))
    }

    pub(super) fn sign(&self, mut params: CertificateParams) -> TestIdentity {
        if params.extended_key_usages.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate().unwrap();
        let own = params.signed_by(&key, &self.0).unwrap().der().clone();
        TestIdentity {
            chain: vec![own, self.0.der().clone()],
            key,
        }
    }

    pub(super) fn root(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }
}

/// A server's certificate chain and key.
pub(super) struct TestIdentity {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: KeyPair,
}

impl TestIdentity {
    /// A self-signed server certificate with `CA:TRUE`.
    pub(super) fn self_signed(names: &[&str], years: Years) -> TestIdentity {
        let mut params = params(names, years);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        TestIdentity {
            chain: vec![params.self_signed(&key).unwrap().der().clone()],
            key,
        }
    }

    /// The server's own certificate in PEM.
    pub(super) fn pem(&self) -> String {
        let own = self.chain.first().expect("a certificate");
        let lines = base64::engine::general_purpose::STANDARD.encode(own);
        format!("-----BEGIN CERTIFICATE-----\n{lines}\n-----END CERTIFICATE-----\n")
    }

    pub(super) fn tls(&self) -> ServerConfig {
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.serialize_der()));
        let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).unwrap();
        // Skip the key check, so that tests can serve certificates that rustls cannot parse.
        let key = CertifiedKey::new(self.chain.clone(), key);
        builder()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)))
    }
}

pub(super) fn builder() -> rustls::ConfigBuilder<ServerConfig, rustls::WantsVerifier> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
}

/// A scripted server on a loopback port. It stops when dropped.
pub(super) struct Server {
    pub(super) endpoint: Endpoint,
    requests: Arc<Mutex<Vec<String>>>,
    tls: Arc<Mutex<Option<TlsAcceptor>>>,
    _task: AbortOnDropHandle<()>,
}

/// What a server does with a connection.
#[derive(Clone)]
pub(super) enum Behaviour {
    /// Answers each request with these bytes.
    Answers(String),
    /// Answers the first request, and then closes without notice.
    AnswersOnce(String),
    /// Answers anonymous requests with the first status, and others with the second.
    ChecksToken(u16, u16),
    /// Answers after a delay.
    AnswersAfter(Duration, String),
    /// Answers with the first text, then sends the second one endlessly.
    AnswersEndlessly(String, String),
    /// Sends these bytes without a request, then waits.
    Sends(Vec<u8>),
    /// Closes at once.
    Closes,
    /// Closes after the first request.
    ClosesAfterRequest,
}

pub(super) fn status(code: u16) -> String {
    format!("HTTP/1.1 {code} Whatever\r\nContent-Length: 2\r\n\r\nok")
}

impl Server {
    pub(super) async fn tls(config: ServerConfig, behaviour: Behaviour) -> Server {
        Server::start(Some(TlsAcceptor::from(Arc::new(config))), behaviour).await
    }

    /// A server without TLS.
    pub(super) async fn plain(behaviour: Behaviour) -> Server {
        Server::start(None, behaviour).await
    }

    async fn start(tls: Option<TlsAcceptor>, behaviour: Behaviour) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().into();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let tls = Arc::new(Mutex::new(tls));
        let (received, current_tls) = (requests.clone(), tls.clone());
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                let (tls, behaviour, received) = (
                    current_tls.lock().unwrap().clone(),
                    behaviour.clone(),
                    received.clone(),
                );
                tokio::spawn(async move {
                    let _ = match tls {
                        None => perform(stream, behaviour, received).await,
                        Some(tls) => match tls.accept(stream).await {
                            Ok(stream) => perform(stream, behaviour, received).await,
                            Err(error) => Err(error),
                        },
                    };
                });
            }
        });
        Server {
            endpoint,
            requests,
            tls,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Replaces the certificate that new connections receive.
    pub(super) fn replace_certificate(&self, config: ServerConfig) {
        *self.tls.lock().unwrap() = Some(TlsAcceptor::from(Arc::new(config)));
    }

    pub(super) fn has_received_token(&self) -> bool {
        self.requests().concat().contains("authorization")
    }

    pub(super) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

async fn perform(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    behaviour: Behaviour,
    received: Arc<Mutex<Vec<String>>>,
) -> io::Result<()> {
    match &behaviour {
        Behaviour::Closes => return stream.shutdown().await,
        Behaviour::Sends(bytes) => {
            send(&mut stream, bytes).await?;
            while stream.read(&mut [0; 1024]).await? > 0 {}
            return Ok(());
        }
        _ => {}
    }
    loop {
        let request = read_request(&mut stream).await?;
        let has_token = request.contains("authorization");
        received.lock().unwrap().push(request);
        if !answer(&mut stream, &behaviour, has_token).await? {
            return stream.shutdown().await;
        }
    }
}

/// Answers one request. Returns false if the connection is to be closed.
async fn answer(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    behaviour: &Behaviour,
    has_token: bool,
) -> io::Result<bool> {
    match behaviour {
        Behaviour::Closes | Behaviour::Sends(_) | Behaviour::ClosesAfterRequest => {
            return Ok(false);
        }
        Behaviour::Answers(answer) => send(stream, answer.as_bytes()).await?,
        Behaviour::AnswersOnce(answer) => {
            send(stream, answer.as_bytes()).await?;
            return Ok(false);
        }
        Behaviour::ChecksToken(anonymous, with_token) => {
            let code = if has_token { with_token } else { anonymous };
            send(stream, status(*code).as_bytes()).await?;
        }
        Behaviour::AnswersAfter(delay, answer) => {
            tokio::time::sleep(*delay).await;
            send(stream, answer.as_bytes()).await?;
        }
        Behaviour::AnswersEndlessly(answer, more) => {
            send(stream, answer.as_bytes()).await?;
            loop {
                send(stream, more.as_bytes()).await?;
                tokio::task::yield_now().await;
            }
        }
    }
    Ok(true)
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut read = String::new();
    while !read.ends_with("\r\n\r\n") {
        read.push(char::from(stream.read_u8().await?));
    }
    Ok(read)
}

/// A network of real sockets, in which `script` can delay, hang or fail the next dials.
#[derive(Default)]
pub(super) struct Loopback {
    pub(super) script: Mutex<VecDeque<ScriptedDial>>,
    /// Set by a test that has paused tokio's clock. The first successful dial resumes the clock.
    pub(super) is_paused: AtomicBool,
}

/// How a dial ends.
pub(super) enum ScriptedDial {
    Connects,
    ConnectsAfter(Duration),
    Hangs,
    /// Fails with this errno after the delay.
    Fails(Duration, rustix::io::Errno),
}

impl Net for Loopback {
    fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        unimplemented!("a prober does not listen")
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        let dial = self
            .script
            .lock()
            .unwrap()
            .pop_front()
            .unwrap_or(ScriptedDial::Connects);
        Box::pin(async move {
            match dial {
                ScriptedDial::Connects => {}
                ScriptedDial::ConnectsAfter(delay) => tokio::time::sleep(delay).await,
                ScriptedDial::Hangs => std::future::pending().await,
                ScriptedDial::Fails(delay, errno) => {
                    tokio::time::sleep(delay).await;
                    return Err(errno.into());
                }
            }
            // Connect synchronously: during an `await`, tokio's paused clock would jump ahead and
            // fire timeouts.
            let stream = std::net::TcpStream::connect(to)?;
            stream.set_nonblocking(true)?;
            let stream = TcpStream::from_std(stream)?;
            if self.is_paused.swap(false, Ordering::SeqCst) {
                tokio::time::resume();
            }
            stream.set_nodelay(true)?;
            Ok(Box::new(Plain(stream)) as Box<dyn Stream>)
        })
    }
}

/// The configuration and network from which a test builds its probers.
pub(super) struct Fixture {
    pub(super) config: Config,
    pub(super) net: Arc<Loopback>,
}

impl Fixture {
    /// A fixture without a CA, so that nothing is verified.
    pub(super) fn without_ca() -> Fixture {
        let settings = Settings {
            cluster: Some("test".into()),
            gossip_listen: Some("off".into()),
            ..Settings::default()
        };
        Fixture {
            config: settings.validate(None).unwrap(),
            net: Arc::default(),
        }
    }

    /// A fixture that trusts this CA.
    pub(super) fn with_ca(ca: &TestCa) -> Fixture {
        let mut fixture = Fixture::without_ca();
        fixture.config.ca = Some(ca.pem());
        fixture
    }

    pub(super) fn with_token(mut self, token: &str) -> Fixture {
        self.config.probe_token = format!("Bearer {token}").parse().ok();
        self
    }

    pub(super) fn trust(&self) -> Trust {
        Trust::new(Arc::new(FixedClock), &self.config).unwrap()
    }

    pub(super) async fn prober(&self) -> TlsProber {
        TlsProber::new(self.net.clone(), Clock::start(), self.trust())
    }

    /// The outcome of one probe by a new prober.
    pub(super) async fn outcome(&self, of: Endpoint) -> ProbeOutcome {
        self.prober().await.probe(request(of)).await.outcome
    }
}

/// Timeout for a probe phase that the test expects to time out.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

pub(super) fn request(endpoint: Endpoint) -> ProbeRequest {
    ProbeRequest {
        endpoint,
        server_name: None,
        is_load_balancer: false,
        limits: ProbeLimits::of(lab::time::allowed(Duration::from_secs(5))),
    }
}

/// A probe request with a short response timeout. The dial and handshake timeouts stay generous.
pub(super) fn short_request(endpoint: Endpoint) -> ProbeRequest {
    let mut request = request(endpoint);
    request.limits.answer = SHORT_TIMEOUT;
    request
}

/// A probe request with short timeouts for both the TLS handshake and the response.
pub(super) fn short_handshake_request(endpoint: Endpoint) -> ProbeRequest {
    let mut request = short_request(endpoint);
    request.limits.handshake = SHORT_TIMEOUT;
    request
}

/// The outcome of a probe that was answered with this status.
pub(super) fn answered(code: u16) -> ProbeOutcome {
    ProbeOutcome::Status {
        code,
        expired: false,
    }
}

pub(super) fn expired(code: u16) -> ProbeOutcome {
    ProbeOutcome::Status {
        code,
        expired: true,
    }
}
