//! A client of the Kubernetes API, for the few requests of root's commands.
//!
//! Unlike a probe, this client carries secrets, so it accepts only a certificate that it can verify
//! completely. It speaks HTTP/2, because agents move only such connections off an apiserver.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request, StatusCode};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::config::{Host, HostPort};
use crate::probe::{Trust, with_identity};
use crate::root::kubeconfig::document::Document;
use crate::root::kubeconfig::file::KubeconfigFile;
use crate::root::resolve::resolve;
use crate::world::real;

/// Where kubelet mounts the credentials of a pod.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Limit for a dial, for the head of an answer, and for a whole answer that is no watch.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the idle timeouts of common load balancers, so that a watch lasts.
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// The API's limit for a Secret is 1 MiB, before base64.
const MAX_OBJECT_BYTES: usize = 4 << 20;

/// A server, and the credentials for it.
pub(super) struct Api {
    pub(super) server: HostPort,
    /// The name that the server's certificate must cover.
    pub(super) server_name: String,
    /// PEM.
    pub(super) ca: Vec<u8>,
    /// A certificate and its key, PEM.
    identity: Option<(Vec<u8>, Vec<u8>)>,
    token: Option<String>,
}

/// An answer other than success.
#[derive(Debug, thiserror::Error)]
#[error("the API answers {code}: {message}")]
pub(super) struct Refusal {
    code: StatusCode,
    message: String,
}

impl Refusal {
    pub(super) fn code_of(error: &anyhow::Error) -> Option<StatusCode> {
        Some(error.downcast_ref::<Refusal>()?.code)
    }

    /// The object exists already, or has changed since it was read.
    pub(super) fn is_conflict(error: &anyhow::Error) -> bool {
        Refusal::code_of(error) == Some(StatusCode::CONFLICT)
    }
}

impl Api {
    fn new(server: HostPort, ca: Vec<u8>) -> Api {
        Api {
            server_name: host_of(&server),
            server,
            ca,
            identity: None,
            token: None,
        }
    }

    pub(super) fn of_kubeconfig(path: &Path) -> Result<Api> {
        let file = KubeconfigFile::read(path)?;
        let read = || {
            let target = file.target();
            let server = target.address().context("its server is invalid")?;
            let ca = file.pem("certificate-authority")?;
            let mut api = Api::new(server, ca.context("it names no certificate-authority")?);
            api.identity = file.pem("client-certificate")?.zip(file.pem("client-key")?);
            api.token = file.document.field("token").map(str::to_owned);
            if let Some(name) = file.document.field("tls-server-name") {
                name.clone_into(&mut api.server_name);
            }
            anyhow::Ok(api)
        };
        read().with_context(|| path.display().to_string())
    }

    /// The ClusterIP, and the service account of this pod.
    pub(super) fn of_pod() -> Result<Api> {
        let variable =
            |name: &str| std::env::var(name).with_context(|| format!("{name} is not set"));
        let server = HostPort {
            host: Host::Ip(variable("KUBERNETES_SERVICE_HOST")?.parse()?),
            port: variable("KUBERNETES_SERVICE_PORT")?.parse()?,
        };
        Ok(Api {
            token: Some(pod_file("token")?),
            ..Api::new(server, pod_file("ca.crt")?.into())
        })
    }

    /// As `kubeadm join` does, takes the CA from the public ConfigMap `cluster-info`, if the hash
    /// of its public key is one of `pins`. The token goes only to a server that this CA has signed.
    pub(super) async fn of_token(server: HostPort, token: String, pins: &[String]) -> Result<Api> {
        let anonymous = Api::new(server, Vec::new());
        let tls = Trust::config_without_verification(&(Arc::new(real::SystemClock) as _))?;
        let request = (Method::GET, CLUSTER_INFO, None);
        let stream = anonymous.dial().await?;
        let answer = anonymous.send(stream, tls, &anonymous.server_name, request);
        let info = cluster_info(&answer.await?.object().await?)?;
        let ca = info.field("certificate-authority-data").unwrap_or_default();
        Ok(Api {
            ca: pinned(&BASE64_STANDARD.decode(ca)?, pins)?,
            token: Some(token),
            ..anonymous
        })
    }

    /// The address that nodes are told to join at; [`None`] if the cluster publishes none.
    pub(super) async fn published_endpoint(&self) -> Result<Option<HostPort>> {
        let info = self.get(CLUSTER_INFO).await?;
        let info = info.as_ref().map(cluster_info).transpose()?;
        Ok(info.and_then(|info| info.target().address()))
    }

    /// [`None`] if the object does not exist.
    pub(super) async fn get(&self, path: &str) -> Result<Option<Value>> {
        match self.request(Method::GET, path, None).await {
            Err(error) if Refusal::code_of(&error) == Some(StatusCode::NOT_FOUND) => Ok(None),
            answer => answer.map(Some),
        }
    }

    pub(super) async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value> {
        self.open(method, path, body).await?.object().await
    }

    /// Returns when the head of a successful answer has arrived.
    ///
    /// A request without an answer is repeated once, because a redirect that becomes active resets
    /// its connection. The API refuses a write with 409 if the first attempt has arrived.
    pub(super) async fn open(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Answer> {
        let attempt = async || {
            let (stream, request) = (self.dial().await?, (method.clone(), path, body));
            self.send(stream, self.tls()?, &self.server_name, request)
                .await
        };
        match attempt().await {
            Err(error) if Refusal::code_of(&error).is_none() => attempt().await,
            answer => answer,
        }
    }

    /// Sends a request over this connection, as a client that expects a certificate for `name`.
    pub(super) async fn try_connection(&self, stream: TcpStream, name: &str) -> Result<()> {
        let request = (Method::GET, "/version", None);
        let answer = self.send(stream, self.tls()?, name, request).await?;
        answer.object().await.map(drop)
    }

    async fn dial(&self) -> Result<TcpStream> {
        let mut problem = anyhow!("its name cannot be resolved");
        for address in resolve(&self.server).await {
            match timeout(TIMEOUT, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => problem = error.into(),
                Err(_) => problem = anyhow!("no answer"),
            }
        }
        Err(problem.context(format!("cannot connect to the API at {}", self.server)))
    }

    fn tls(&self) -> Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(&self.ca));
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let Some((chain, key)) = &self.identity else {
            return Ok(builder.with_no_client_auth());
        };
        let key = PrivateKeyDer::from_pem_slice(key).context("the client key is not PEM")?;
        Ok(with_identity(builder, certificates(chain).collect(), key)?)
    }

    async fn send(
        &self,
        stream: TcpStream,
        mut tls: ClientConfig,
        name: &str,
        (method, path, body): (Method, &str, Option<&Value>),
    ) -> Result<Answer> {
        let peer: SocketAddr = stream.peer_addr()?;
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.server))
            .header(
                "user-agent",
                concat!("prismesh/", env!("CARGO_PKG_VERSION")),
            )
            .header(CONTENT_TYPE, "application/json");
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {}", token.trim()));
        }
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let exchange = async {
            let name = ServerName::try_from(name.to_owned())?;
            let stream = TlsConnector::from(Arc::new(tls))
                .connect(name, stream)
                .await?;
            let (sender, mut connection) = h2::client::handshake(stream).await?;
            let mut pings = connection.ping_pong().context("no pings")?;
            // The task ends if a ping gets no answer, and reading from the answer then fails.
            let connection = AbortOnDropHandle::new(tokio::spawn(async move {
                let pings = async {
                    while let Ok(Ok(_)) = timeout(TIMEOUT, pings.ping(h2::Ping::opaque())).await {
                        sleep(PING_INTERVAL).await;
                    }
                };
                tokio::select! { _ = connection => {}, () = pings => {} }
            }));
            let mut sender = sender.ready().await?;
            let (head, mut upload) = sender.send_request(request.body(())?, body.is_none())?;
            if let Some(body) = body {
                upload.send_data(Bytes::from(body.to_string()), true)?;
            }
            let head = head.await?;
            let code = head.status();
            let answer = Answer {
                body: head.into_body(),
                buffer: Vec::new(),
                _connection: connection,
            };
            anyhow::Ok((code, answer))
        };
        let exchanged = timeout(TIMEOUT, exchange).await;
        let (code, answer) = exchanged
            .unwrap_or_else(|_| Err(anyhow!("no answer")))
            .with_context(|| format!("a request to the API at {peer} has failed"))?;
        if code.is_success() {
            return Ok(answer);
        }
        let status = answer.object().await.unwrap_or_default();
        let mut message = status["message"].as_str().unwrap_or_default().to_owned();
        if self.identity.is_some() && message.contains("system:anonymous") {
            message += ". The client certificate has not arrived: the load balancer terminates TLS";
        }
        bail!(Refusal { code, message })
    }
}

/// The pauses between attempts. They double from 1 s, and are up to half longer at random, so that
/// nodes that have failed together do not return together.
#[derive(Default)]
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) fn next(&mut self, limit: Duration) -> Duration {
        self.0 = (2 * self.0).max(Duration::from_secs(1)).min(limit);
        self.0.mul_f64(rand::random_range(1.0..1.5))
    }
}

/// The body of an answer: a JSON object, or for a watch a sequence of them.
pub(super) struct Answer {
    body: h2::RecvStream,
    buffer: Vec<u8>,
    _connection: AbortOnDropHandle<()>,
}

impl Answer {
    /// The next object; [`None`] at the end. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<Value>> {
        loop {
            let mut objects = serde_json::Deserializer::from_slice(&self.buffer).into_iter();
            match objects.next() {
                Some(Ok(object)) => {
                    let length = objects.byte_offset();
                    self.buffer.drain(..length);
                    return Ok(Some(object));
                }
                Some(Err(error)) if !error.is_eof() => bail!("the API's answer is not JSON"),
                _ => {}
            }
            let Some(data) = self.body.data().await.transpose()? else {
                return Ok(None);
            };
            self.body.flow_control().release_capacity(data.len())?;
            self.buffer.extend(data);
            ensure!(
                self.buffer.len() <= MAX_OBJECT_BYTES,
                "the API's answer is too large"
            );
        }
    }

    async fn object(mut self) -> Result<Value> {
        let object = timeout(TIMEOUT, self.next()).await.unwrap_or(Ok(None))?;
        object.context("the API's answer is incomplete")
    }
}

pub(super) fn pod_file(name: &str) -> Result<String> {
    let path = format!("{SERVICE_ACCOUNT}/{name}");
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
}

/// The name that a client of this address expects in the certificate.
pub(super) fn host_of(address: &HostPort) -> String {
    match &address.host {
        Host::Ip(ip) => ip.to_string(),
        Host::Name(name) => name.clone(),
    }
}

const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

fn cluster_info(config_map: &Value) -> Result<Document> {
    let text = config_map["data"]["kubeconfig"]
        .as_str()
        .unwrap_or_default();
    Document::parse(text.to_owned()).context("the ConfigMap cluster-info is invalid")
}

fn certificates(pem: &[u8]) -> impl Iterator<Item = CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem).map_while(Result::ok)
}

/// The certificates in `pem` that have a pinned key. Any server could have added the others.
fn pinned(pem: &[u8], pins: &[String]) -> Result<Vec<u8>> {
    let is_pinned = |der: &CertificateDer<'_>| {
        x509_parser::parse_x509_certificate(der).is_ok_and(|(_, certificate)| {
            let hash = format!("sha256:{:x}", Sha256::digest(certificate.public_key().raw));
            pins.iter().any(|pin| pin.eq_ignore_ascii_case(&hash))
        })
    };
    let mut text = String::new();
    for der in certificates(pem).filter(is_pinned) {
        text += "-----BEGIN CERTIFICATE-----\n";
        for line in der.chunks(48) {
            text += &(BASE64_STANDARD.encode(line) + "\n");
        }
        text += "-----END CERTIFICATE-----\n";
    }
    ensure!(
        !text.is_empty(),
        "the cluster's CA does not have the hash of --discovery-token-ca-cert-hash"
    );
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData as _;

    use super::*;

    #[test]
    fn only_a_ca_with_a_pinned_key_is_trusted() {
        let [real, forged] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap());
        let key = real.signing_key.subject_public_key_info();
        let pins = [format!("sha256:{:X}", Sha256::digest(key))];
        let both = forged.cert.pem() + &real.cert.pem();
        let trusted = pinned(both.as_bytes(), &pins).unwrap();
        let trusted: Vec<_> = certificates(&trusted).collect();
        assert_eq!(trusted, [real.cert.der().clone()]);
        assert!(pinned(forged.cert.pem().as_bytes(), &pins).is_err());
    }

    #[test]
    fn a_client_certificate_of_version_1_is_accepted() {
        let pem = include_bytes!("../../../tests/certificates/version-1-client.pem");
        let api = Api {
            identity: Some((pem.into(), pem.into())),
            ..Api::new("10.0.0.1:6443".parse().unwrap(), Vec::new())
        };
        assert!(api.tls().unwrap().client_auth_cert_resolver.has_certs());
    }

    #[tokio::test]
    async fn a_request_whose_connection_breaks_is_repeated_once() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap().to_string().parse().unwrap();
        let api = Api::new(server, Vec::new());
        let mut connections = 0;
        let close_each = async {
            while let Ok(_connection) = listener.accept().await {
                connections += 1;
            }
        };
        tokio::select! {
            answer = api.get("/version") => assert!(answer.is_err()),
            () = close_each => panic!("the listener has failed"),
        }
        assert_eq!(connections, 2);
    }
}
