//! The Kubernetes API client of the root service and the CLI commands.
//!
//! Unlike a probe, this client carries secrets. It accepts only a certificate that the cluster's CA
//! verifies completely, whatever the kubeconfig says.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures_util::FutureExt as _;
use http_body_util::Limited;
use hyper::body::Incoming;
use hyper::header::AUTHORIZATION;
use hyper::{Request, Response, StatusCode};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::api::PostParams;
use kube::client::{AuthError, Body, ConfigExt as _};
use kube::{Api, Resource};
use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;
use tower::{BoxError, ServiceBuilder};

use super::kubeconfig::Kubeconfig;
use super::plugin::Plugin;
use super::transport::{Transport, TransportError};
use crate::config::HostPort;
use crate::probe::{CaBundle, crypto_provider};
use crate::protection::ownership::DIRECT_PROTOCOL;

pub(crate) struct Client {
    pub(super) kube: kube::Client,
    pub(crate) bypasses_agent: bool,
}

impl Client {
    /// Builds an API client that falls back to the addresses in `apiservers` if the kubeconfig's
    /// server does not answer.
    pub(crate) fn new(kubeconfig: &Kubeconfig, apiservers: &[SocketAddr]) -> Result<Client> {
        Client::with_transport(
            kubeconfig,
            Transport::new(kubeconfig, apiservers, tls(kubeconfig)?),
        )
    }

    /// A client of only the kubeconfig's server, which returns an answer 429 instead of waiting.
    pub(crate) fn impatient(kubeconfig: &Kubeconfig) -> Result<Client> {
        let mut transport = Transport::new(kubeconfig, &[], tls(kubeconfig)?);
        transport.max_delays = 0;
        Client::with_transport(kubeconfig, transport)
    }

    /// A client whose requests reach the load balancer `server` even while its address is
    /// redirected. A special ALPN value tells the agent to pass the connection through.
    pub(crate) fn of_load_balancer(kubeconfig: &Kubeconfig, server: &HostPort) -> Result<Client> {
        let mut tls = tls(kubeconfig)?;
        tls.alpn_protocols = vec![DIRECT_PROTOCOL.to_vec()];
        let kubeconfig = kubeconfig.clone().with_server(server.clone(), &server.host);
        Ok(Client {
            bypasses_agent: true,
            ..Client::with_transport(&kubeconfig, Transport::new(&kubeconfig, &[], tls))?
        })
    }

    pub(super) fn with_transport(kubeconfig: &Kubeconfig, transport: Transport) -> Result<Client> {
        let (config, transport) = (&kubeconfig.config, Arc::new(transport));
        let plugin = kubeconfig.plugin.clone();
        let service = ServiceBuilder::new()
            .map_future(without_panic)
            .layer(config.base_uri_layer())
            .layer(config.extra_headers_layer().map_err(explain)?)
            .option_layer(config.auth_layer().map_err(explain)?)
            .map_err(BoxError::from)
            .service_fn(move |request| send(transport.clone(), plugin.clone(), request));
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

    pub(super) async fn is_openshift(&self) -> Result<bool> {
        let resources = self.kube.list_api_group_resources("config.openshift.io/v1");
        let is_absent = |error: &anyhow::Error| {
            is_refused(error, StatusCode::NOT_FOUND) || is_refused(error, StatusCode::FORBIDDEN)
        };
        match resources.await.map_err(explain) {
            Err(error) if is_absent(&error) => Ok(false),
            answer => answer.map(|_| true),
        }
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
}

/// Adds the token of an `exec` plugin to the request.
async fn send(
    transport: Arc<Transport>,
    plugin: Option<Plugin>,
    mut request: Request<Body>,
) -> Result<Response<Limited<Incoming>>, BoxError> {
    if let Some(plugin) = plugin
        && let Some(token) = plugin.renewed_grant().await?.authorization
    {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    Ok(transport.send(request).await?)
}

/// kube renews the token of an `auth-provider` in tokio's pool, which panics if it cannot start a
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

pub(super) fn tls(kubeconfig: &Kubeconfig) -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(CaBundle::parse(
            &kubeconfig.ca,
            crypto_provider(),
        )?));
    let identity = match &kubeconfig.plugin {
        Some(plugin) => plugin.grant()?.identity,
        None => kubeconfig.identity.clone(),
    };
    Ok(match identity {
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        None => builder.with_no_client_auth(),
    })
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
        kube::Error::Service(cause) => {
            match (cause.downcast_ref(), cause.downcast_ref::<TransportError>()) {
                (Some(cause), _) => without_output(cause),
                (_, Some(cause)) => anyhow!(cause.clone()),
                _ => anyhow!(cause),
            }
        }
        kube::Error::ReadEvents(_) => anyhow!("the connection has broken"),
        other => anyhow!("{other}"),
    }
}

/// Describes an authentication error without an `auth-provider`'s output. That output may contain a
/// token, and any local user can read these errors in the node's verdict.
fn without_output(error: &AuthError) -> anyhow::Error {
    match error {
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

/// Whether the API has refused a request, or has not answered it.
pub(crate) fn is_of_api(error: &anyhow::Error) -> bool {
    error.is::<ApiRefusal>() || error.is::<TransportError>()
}

/// Whether the API has refused a request because it has seen no credentials. Only its message says so.
pub(crate) fn is_anonymous(error: &anyhow::Error) -> bool {
    let refusal = error.downcast_ref::<ApiRefusal>();
    refusal.is_some_and(|refusal| refusal.message.contains("system:anonymous"))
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
