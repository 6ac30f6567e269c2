//! A real TLS server that behaves like a modelled apiserver, and a real prober that trusts its CA.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lab::ca::{Ca, CertificateFiles};
use lab::subnet::{APISERVER_PORT, Subnet};
use prismesh::internal::config::Settings;
use prismesh::internal::probe::{TlsProber, Trust};
use prismesh::internal::world::Clock;
use prismesh::internal::world::real::{RealNet, SystemClock};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

use crate::sim::model::state::Mode;

pub(crate) struct Server {
    pub(crate) addr: SocketAddr,
    /// Reserves the address, so that no other test can take it while the port is closed.
    _subnet: Subnet,
    ours: Ca,
    foreign: Ca,
    mode: watch::Sender<Mode>,
    serving: JoinSet<()>,
}

impl Server {
    pub(crate) async fn start(directory: &Path) -> Server {
        let ca = |name: &str| Ca::create(directory, name).expect("a CA");
        let subnet = Subnet::claim().expect("a subnet");
        let mut server = Server {
            addr: subnet.addr(1, APISERVER_PORT),
            _subnet: subnet,
            ours: ca("ours"),
            foreign: ca("foreign"),
            mode: watch::Sender::new(Mode::Ready),
            serving: JoinSet::new(),
        };
        server.serve().await;
        server
    }

    pub(crate) async fn prober(&self) -> TlsProber {
        let mut settings = Settings::default();
        settings.cluster = Some("test".into());
        settings.gossip_listen = Some("off".into());
        settings.ca_data = std::fs::read_to_string(self.ours.cert_file()).ok();
        let config = settings.validate(None).expect("valid settings");
        let trust = Trust::new(Arc::new(SystemClock), &config).expect("a CA");
        TlsProber::new(Arc::new(RealNet), Clock::start(), trust)
    }

    /// Switches the server to `mode`. A crash ends its connections.
    pub(crate) async fn does(&mut self, mode: Mode) {
        let before = self.mode.send_replace(mode);
        let foreign = |mode| matches!(mode, Mode::WrongCertificate | Mode::NotTls);
        if mode == Mode::Refusing {
            self.serving.shutdown().await;
        } else if before == Mode::Refusing || foreign(before) != foreign(mode) {
            self.serve().await;
        }
    }

    async fn serve(&mut self) {
        self.serving.shutdown().await;
        let mode = *self.mode.borrow();
        let own = [self.addr.ip()];
        let pair = match mode {
            Mode::WrongCertificate => self.foreign.server_certificate("api", &own),
            _ => self.ours.server_certificate("api", &own),
        };
        let tls = acceptor(&pair.expect("a certificate"));
        let listener = TcpListener::bind(self.addr).await.expect("binds");
        let changes = self.mode.subscribe();
        self.serving.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(connection(stream, tls.clone(), changes.clone()));
            }
        });
    }
}

fn acceptor(pair: &CertificateFiles) -> TlsAcceptor {
    let chain = CertificateDer::pem_file_iter(&pair.cert)
        .expect("read")
        .collect::<Result<Vec<_>, _>>()
        .expect("PEM");
    let key = PrivateKeyDer::from_pem_file(&pair.key).expect("PEM");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("TLS");
    TlsAcceptor::from(Arc::new(
        builder
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .expect("a pair"),
    ))
}

/// A hung process does nothing until its mode changes.
async fn while_hung(mode: &mut watch::Receiver<Mode>) -> Mode {
    mode.wait_for(|mode| *mode != Mode::Hung)
        .await
        .map_or(Mode::Refusing, |mode| *mode)
}

async fn connection(mut stream: TcpStream, tls: TlsAcceptor, mut mode: watch::Receiver<Mode>) {
    let _ = stream.set_nodelay(true);
    if while_hung(&mut mode).await == Mode::NotTls {
        let _ = stream.read(&mut [0; 64]).await;
        let _ = stream.write_all(b"HTTP/1.0 400 Bad Request\r\n\r\n").await;
    } else if let Ok(stream) = tls.accept(stream).await {
        answer(stream, mode).await;
    }
}

async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, mut mode: watch::Receiver<Mode>) {
    let mut request = Vec::new();
    loop {
        while !request.ends_with(b"\r\n\r\n") {
            let Ok(byte) = stream.read_u8().await else {
                return;
            };
            request.push(byte);
        }
        request.clear();
        let mode = while_hung(&mut mode).await;
        if let Mode::Slow(ms) = mode {
            sleep(Duration::from_millis(ms.into())).await;
        }
        let code = match mode {
            Mode::NotReady => 500,
            Mode::Overloaded => 429,
            _ => 200,
        };
        let text = format!("HTTP/1.1 {code} Whatever\r\nContent-Length: 2\r\n\r\nok");
        if stream.write_all(text.as_bytes()).await.is_err() || stream.flush().await.is_err() {
            return;
        }
    }
}
