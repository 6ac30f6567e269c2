//! The Kubernetes API client of the root service and the CLI commands.
//!
//! Unlike a probe, this client carries secrets. It accepts only a certificate that the cluster's CA
//! verifies completely, whatever the kubeconfig says.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::FutureExt as _;
use hyper::StatusCode;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReview};
use kube::api::PostParams;
use kube::client::{AuthError, ConfigExt as _};
use kube::{Api, Config, Resource};
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use secrecy::ExposeSecret as _;
use tower::{BoxError, ServiceBuilder};

use super::kubeconfig::Kubeconfig;
use super::transport::Transport;
use crate::config::HostPort;
use crate::probe::{LimitedVerifier, crypto_provider, with_identity};
use crate::protection::ownership::DIRECT_PROTOCOL;

pub(crate) struct Client {
    kube: kube::Client,
    pub(crate) bypasses_agent: bool,
}

impl Client {
    /// Builds an API client that falls back to the addresses in `apiservers` if the kubeconfig's
    /// server does not answer.
    pub(crate) fn new(kubeconfig: &Kubeconfig, apiservers: &[SocketAddr]) -> Result<Client> {
        Client::with_tls(kubeconfig, apiservers, tls(&kubeconfig.config)?)
    }

    /// A client whose requests reach the load balancer `server` even while its address is
    /// redirected. A special ALPN value tells the agent to pass the connection through.
    pub(crate) fn of_load_balancer(kubeconfig: &Kubeconfig, server: HostPort) -> Result<Client> {
        let mut tls = tls(&kubeconfig.config)?;
        tls.alpn_protocols = vec![DIRECT_PROTOCOL.to_vec()];
        let kubeconfig = Kubeconfig {
            server,
            ..kubeconfig.clone()
        };
        Ok(Client {
            bypasses_agent: true,
            ..Client::with_tls(&kubeconfig, &[], tls)?
        })
    }

    pub(super) fn with_tls(
        kubeconfig: &Kubeconfig,
        apiservers: &[SocketAddr],
        tls: ClientConfig,
    ) -> Result<Client> {
        let Kubeconfig { server, config, .. } = kubeconfig;
        let name = kubeconfig
            .tls_server_name()
            .unwrap_or(server.host.to_string());
        let transport = Arc::new(Transport::new(
            server.clone(),
            name,
            apiservers.to_vec(),
            tls,
        ));
        let service = ServiceBuilder::new()
            .map_future(without_panic)
            .layer(config.base_uri_layer())
            .option_layer(config.auth_layer().map_err(explain)?)
            .map_err(|error: anyhow::Error| BoxError::from(format!("{error:#}")))
            .service_fn(move |request| transport.clone().send(request));
        Ok(Client {
            kube: kube::Client::new(service, &config.default_namespace),
            bypasses_agent: false,
        })
    }

    /// The objects of one kind in a namespace.
    pub(crate) fn api<K>(&self, namespace: &str) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.kube.clone(), namespace)
    }

    /// In a pod: the pod's namespace.
    pub(crate) fn namespace(&self) -> &str {
        self.kube.default_namespace()
    }

    pub(super) async fn is_openshift(&self) -> bool {
        self.kube
            .list_api_group_resources("config.openshift.io/v1")
            .await
            .is_ok()
    }

    /// Asks the API which node the credentials belong to; [`None`] if they are not a kubelet's, or
    /// if the request fails.
    pub(crate) async fn node_name(&self) -> Option<String> {
        let review = Api::all(self.kube.clone())
            .create(&PostParams::default(), &SelfSubjectReview::default())
            .await;
        let user = review.ok()?.status?.user_info?.username?;
        Some(user.strip_prefix("system:node:")?.to_owned())
    }

    /// Whether the credentials may create Roles in this namespace.
    pub(crate) async fn may_create_roles(&self, namespace: &str) -> Result<bool> {
        let mut review = SelfSubjectAccessReview::default();
        review.spec.resource_attributes = Some(ResourceAttributes {
            verb: Some("create".into()),
            group: Some("rbac.authorization.k8s.io".into()),
            resource: Some("roles".into()),
            namespace: Some(namespace.into()),
            ..ResourceAttributes::default()
        });
        let answer = Api::all(self.kube.clone())
            .create(&PostParams::default(), &review)
            .await;
        Ok(answer
            .map_err(explain)?
            .status
            .is_some_and(|status| status.allowed))
    }
}

/// kube renews the token of an `exec` plugin in tokio's pool, which panics if it cannot start a
/// thread. This makes only the request fail.
async fn without_panic<T>(
    request: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, BoxError> {
    match AssertUnwindSafe(request).catch_unwind().await {
        Ok(response) => response,
        Err(panic) => {
            let message = panic.downcast::<String>().unwrap_or_default();
            Err(format!("the API client has panicked: {message}").into())
        }
    }
}

fn tls(config: &Config) -> Result<ClientConfig> {
    let ca = config
        .root_cert
        .clone()
        .context("it names no certificate-authority")?;
    ensure!(
        !config.accept_invalid_certs,
        "it has insecure-skip-tls-verify"
    );
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(ca.into_iter().map(CertificateDer::from));
    let provider = crypto_provider();
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .build()
        .context("its certificate-authority is invalid")?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(LimitedVerifier(verifier)));

    let user = &config.auth_info;
    let key = user.client_key_data.as_ref().map(|key| key.expose_secret());
    let key = embedded_or_file(key, user.client_key.as_deref())?;
    let chain = embedded_or_file(
        user.client_certificate_data.as_deref(),
        user.client_certificate.as_deref(),
    )?;
    let (Some(chain), Some(key)) = (chain, key) else {
        // Take the certificate of an `exec` plugin from kube, if there is one. Discard the original
        // error: it may quote a private key that the plugin has printed.
        let of_kube = config.rustls_client_config().ok();
        let of_kube =
            of_kube.context("the kubeconfig's CA, client certificate or key is invalid")?;
        return Ok(builder.with_client_cert_resolver(of_kube.client_auth_cert_resolver));
    };

    // Load the certificate here, because kube rejects X.509 v1 client certificates.
    // `openssl x509 -req` creates such certificates, and apiservers accept them.
    let chain = CertificateDer::pem_slice_iter(&chain).map_while(Result::ok);
    let key = PrivateKeyDer::from_pem_slice(&key).context("the client key is not PEM")?;
    Ok(with_identity(builder, chain.collect(), key)?)
}

fn embedded_or_file(base64: Option<&str>, path: Option<&str>) -> Result<Option<Vec<u8>>> {
    if let Some(base64) = base64 {
        let base64: String = base64.split_whitespace().collect();
        return Ok(Some(BASE64_STANDARD.decode(base64)?));
    }
    let Some(path) = path else {
        return Ok(None);
    };
    let content = crate::root::node::state::read(path)?;
    Ok(Some(
        content.with_context(|| format!("{path} does not exist"))?,
    ))
}

/// The result of creating or updating an object in the Kubernetes API.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stored {
    Unchanged,
    Written,
    /// The object exists already, or has changed since it was read.
    Conflict,
}

impl Stored {
    pub(crate) fn of<K>(response: kube::Result<K>) -> Result<Stored> {
        match response {
            Ok(_) => Ok(Stored::Written),
            Err(kube::Error::Api(status)) if status.code == StatusCode::CONFLICT => {
                Ok(Stored::Conflict)
            }
            Err(error) => Err(explain(error)),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the API answers {code}: {message}")]
struct ApiRefusal {
    code: u16,
    message: String,
}

/// Rewrites a `kube` error for operators. The library's messages are repetitive and print Rust
/// types.
pub(crate) fn explain(error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) => anyhow!(ApiRefusal {
            code: status.code,
            message: status.message
        }),
        kube::Error::Auth(cause) => without_output(&cause),
        // kube wraps the `AuthError` of a failed token refresh in this variant.
        kube::Error::Service(cause) => match cause.downcast_ref() {
            Some(cause) => without_output(cause),
            None => anyhow!(cause),
        },
        kube::Error::ReadEvents(_) => anyhow!("the connection has broken"),
        other => anyhow!("{other}"),
    }
}

/// Describes an authentication error without the `exec` plugin's output. That output may contain a
/// token, and any local user can read these errors in the node's verdict.
fn without_output(error: &AuthError) -> anyhow::Error {
    match error {
        AuthError::AuthExecRun { cmd, out } => {
            anyhow!("the kubeconfig's program {cmd} has failed ({})", out.status)
        }
        AuthError::AuthExecStart(cause) => anyhow!("cannot run the kubeconfig's program: {cause}"),
        AuthError::ReadTokenFile(cause, path) => anyhow!("cannot read {}: {cause}", path.display()),
        _ => anyhow!("the kubeconfig's program or token gives no valid credentials"),
    }
}

/// Whether the API has answered with this status, for an error from [`explain`].
pub(crate) fn is_refused(error: &anyhow::Error, status: StatusCode) -> bool {
    error
        .downcast_ref::<ApiRefusal>()
        .is_some_and(|refusal| refusal.code == status)
}

/// Exponential backoff from 1 s, with up to 50% jitter so that nodes do not retry in step.
#[derive(Default)]
pub(crate) struct Backoff(pub(crate) Duration);

impl Backoff {
    /// Before jitter. A node lags about this long behind an API that has recovered.
    pub(crate) const MAX: Duration = Duration::from_secs(30);

    pub(crate) fn next(&mut self) -> Duration {
        self.0 = (2 * self.0).max(Duration::from_secs(1)).min(Backoff::MAX);
        self.0.mul_f64(rand::random_range(1.0..1.5))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use tokio::time::timeout;

    use super::*;
    use crate::root::kubernetes::objects::Objects;
    use crate::root::node::state::ApiAccess;

    fn config(server: &str) -> Config {
        let mut config = Config::new(format!("https://{server}").parse().unwrap());
        let ca = rcgen::generate_simple_self_signed([]).unwrap();
        config.root_cert = Some(vec![ca.cert.der().to_vec()]);
        config
    }

    #[test]
    fn a_client_certificate_of_version_1_is_accepted() {
        let mut config = config("10.0.0.1:6443");
        let path = "tests/certificates/version-1-client.pem";
        config.auth_info.client_certificate = Some(path.into());
        config.auth_info.client_key = Some(path.into());
        assert!(tls(&config).unwrap().client_auth_cert_resolver.has_certs());
        assert!(
            config.rustls_client_config().is_err(),
            "kube accepts the certificate now, so our own code for it can go"
        );
    }

    #[test]
    fn each_key_exchange_group_is_offered_with_any_credentials() {
        for path in [None, Some("tests/certificates/version-1-client.pem")] {
            let mut config = config("10.0.0.1:6443");
            config.auth_info.client_certificate = path.map(String::from);
            config.auth_info.client_key = path.map(String::from);
            let offered = tls(&config).unwrap().crypto_provider().kx_groups.len();
            assert_eq!(offered, rustls::crypto::aws_lc_rs::ALL_KX_GROUPS.len());
        }
    }

    #[test]
    fn a_token_that_cannot_be_renewed_without_a_thread_is_an_error() {
        let expired =
            r#"{"status": {"token": "a", "expirationTimestamp": "2000-01-01T00:00:00Z"}}"#;
        let exec = serde_json::json!({"command": "echo", "args": [expired]});
        let mut config = config("127.0.0.1:1");
        config.auth_info.exec = Some(serde_json::from_value(exec).unwrap());
        // No thread with such a stack can start.
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().thread_stack_size(1 << 60).build();
        let error = runtime.unwrap().block_on(async {
            let client = Client::new(&Kubeconfig::new(config).unwrap(), &[]).unwrap();
            explain(client.kube.apiserver_version().await.unwrap_err())
        });
        assert!(error.to_string().contains("thread"), "{error}");
    }

    #[tokio::test]
    async fn a_request_whose_connection_breaks_is_repeated_once() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = config(&listener.local_addr().unwrap().to_string());
        let client = Client::new(&Kubeconfig::new(config).unwrap(), &[]).unwrap();
        let mut connections = 0;
        let close_each = async {
            while let Ok(_connection) = listener.accept().await {
                connections += 1;
            }
        };
        tokio::select! {
            answer = client.kube.apiserver_version() => assert!(answer.is_err()),
            () = close_each => panic!("the listener has failed"),
        }
        assert_eq!(connections, 2);
    }

    #[tokio::test]
    async fn a_fifth_intermediate_is_ignored_with_any_credentials() {
        let key = || KeyPair::generate().unwrap();
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let root = CertifiedIssuer::self_signed(authority("root"), key()).unwrap();
        let issuer = CertifiedIssuer::signed_by(authority("issuer"), key(), &root).unwrap();
        let server_key = key();
        let server = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        let server = server.signed_by(&server_key, &issuer).unwrap();
        let mut chain = vec![server.der().clone()];
        chain.extend(vec![root.der().clone(); 4]);
        chain.push(issuer.der().clone());
        let provider = rustls::crypto::aws_lc_rs::default_provider().into();
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, server_key.into());
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls.unwrap()));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = config(&listener.local_addr().unwrap().to_string());
        config.root_cert = Some(vec![root.der().to_vec()]);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ = acceptor.accept(stream).await;
            }
        });

        for identity in [None, Some("tests/certificates/version-1-client.pem")] {
            config.auth_info.client_certificate = identity.map(str::to_owned);
            config.auth_info.client_key = identity.map(str::to_owned);
            let client = Client::new(&Kubeconfig::new(config.clone()).unwrap(), &[]).unwrap();
            let error = explain(client.kube.apiserver_version().await.unwrap_err());
            assert!(error.to_string().contains("UnknownIssuer"), "{error}");
        }
    }

    /// A client whose responses begin and never end, as through a very slow relay.
    fn behind_slow_relay() -> (Client, ApiAccess) {
        let service = tower::service_fn(async |_| {
            let frames = stream::pending::<Result<Frame<bytes::Bytes>, BoxError>>();
            Ok::<_, BoxError>(hyper::Response::new(StreamBody::new(frames)))
        });
        let client = Client {
            kube: kube::Client::new(service, "default"),
            bypasses_agent: false,
        };
        let kubeconfig = "kubelet.conf".into();
        (client, ApiAccess::Machine { kubeconfig })
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_slow_relay_cannot_keep_a_watch_open_for_over_30_minutes() {
        let (client, access) = behind_slow_relay();
        let mut changes = Objects::default().watch(&client, &access).await.unwrap();
        let end = timeout(Duration::from_mins(30), changes.next()).await;
        assert!(matches!(end, Ok(Some(Ok(None)))));
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_slow_relay_cannot_hold_up_a_read_for_over_a_minute() {
        let (client, access) = behind_slow_relay();
        let read = timeout(Duration::from_secs(61), Objects::fetch(&client, &access)).await;
        assert!(matches!(read, Ok(Err(_))));
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn silent_apiservers_are_not_awaited_one_by_one() {
        let bind = |_| std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let silent: Vec<_> = (0..32).map(bind).collect();
        let addresses: Vec<_> = silent.iter().flat_map(|port| port.local_addr()).collect();
        let kubeconfig = Kubeconfig::new(config(&addresses[0].to_string())).unwrap();
        let client = Client::new(&kubeconfig, &addresses).unwrap();
        let answer = timeout(Duration::from_secs(40), client.kube.apiserver_version()).await;
        assert!(matches!(answer, Ok(Err(_))));
    }
}
