//! The API client, with servers that misbehave.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use k8s_openapi::api::core::v1::ConfigMap;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;
use tokio::time::{Instant, timeout};
use tower::BoxError;

use super::server::{Pki, Server};
use crate::root::kubernetes::client::tls;
use crate::root::kubernetes::credentials::Source;
use crate::root::kubernetes::objects::{ObjectUpdate, Objects};
use crate::root::kubernetes::{Cause, Client, Kubeconfig, TransportError, explain};
use crate::root::node::state::ApiAccess;

const VERSION_1: &str = "tests/certificates/version-1-client.pem";

/// `identity` is the path of a client certificate and its key.
fn kubeconfig(server: &str, ca: &str, identity: Option<&str>) -> Kubeconfig {
    let file = json!({
        "clusters": [{"cluster": {"server": format!("https://{server}"), "certificate-authority": "ca"}}],
        "users": [{"user": {"client-certificate": identity, "client-key": identity}}],
    });
    let source = Source {
        directory: "".as_ref(),
        read: &|path| {
            if path == "ca" {
                Ok(ca.into())
            } else {
                std::fs::read(path)
            }
        },
    };
    Kubeconfig::parse(file.to_string().as_bytes(), &source).unwrap()
}

fn config(server: &str) -> Kubeconfig {
    kubeconfig(server, &Pki::new().ca(), None)
}

#[test]
fn a_client_certificate_of_version_1_is_accepted() {
    let config = kubeconfig("10.0.0.1:6443", &Pki::new().ca(), Some(VERSION_1));
    assert!(tls(&config).unwrap().client_auth_cert_resolver.has_certs());
}

#[test]
fn each_key_exchange_group_is_offered_with_any_credentials() {
    for identity in [None, Some(VERSION_1)] {
        let config = kubeconfig("10.0.0.1:6443", &Pki::new().ca(), identity);
        let offered = tls(&config).unwrap().crypto_provider().kx_groups.len();
        assert_eq!(offered, rustls::crypto::aws_lc_rs::ALL_KX_GROUPS.len());
    }
}

#[tokio::test]
async fn an_apiserver_needs_only_the_name_that_kubelet_verifies() {
    let pki = Pki::new();
    for (name, is_accepted) in [
        ("api.localhost", true),
        ("kubernetes.default.svc", true),
        ("worker-1", false),
    ] {
        let server = Server::start(&pki, &[name], false, |_| (200, json!({}))).await;
        let config = kubeconfig("api.localhost:1", &pki.ca(), None);
        let given = Client::new(&config.clone().via(Some(server.address)), &[]);
        for client in [Client::new(&config, &[server.address]), given] {
            let answer = client.unwrap().api::<ConfigMap>("a").get("b").await;
            assert_eq!(answer.is_ok(), is_accepted, "{name}");
        }
    }
}

#[tokio::test]
async fn a_serving_certificate_with_ca_true_is_named_unless_the_ca_file_has_it() {
    let pki = Pki::new();
    let server = Server::start(&pki, &["127.0.0.1"], true, |_| (200, json!({}))).await;
    let get = async |ca: &str| {
        let client = Client::new(&kubeconfig(&server.address.to_string(), ca, None), &[]).unwrap();
        client.api::<ConfigMap>("a").get("b").await.map_err(explain)
    };
    let error = get(&pki.ca()).await.unwrap_err();
    assert_eq!(
        error.downcast_ref::<TransportError>().unwrap().cause,
        Cause::Tls
    );
    assert!(
        error.to_string().contains("basicConstraints=CA:FALSE"),
        "{error}"
    );
    get(&server.certificate).await.unwrap();
}

#[tokio::test]
async fn retry_after_is_obeyed_a_few_times() {
    let pki = Pki::new();
    for (refusals, succeeds) in [(2, true), (usize::MAX, false)] {
        let answer =
            move |seen: &[String]| (if seen.len() > refusals { 200 } else { 429 }, json!({}));
        let server = Server::start(&pki, &["127.0.0.1"], false, answer).await;
        let client = Client::new(
            &kubeconfig(&server.address.to_string(), &pki.ca(), None),
            &[],
        )
        .unwrap();
        let began = Instant::now();
        assert_eq!(
            client.api::<ConfigMap>("a").get("b").await.is_ok(),
            succeeds
        );
        assert!(began.elapsed() >= Duration::from_secs(2));
        assert_eq!(server.requests().len(), if succeeds { 3 } else { 6 });
    }
}

#[tokio::test]
async fn a_watch_starts_in_the_cache_and_skips_what_is_older_than_the_read() {
    let slice = |version: u8| json!({"metadata": {"name": "kubernetes", "resourceVersion": version.to_string()}, "addressType": "IPv4", "endpoints": []});
    for (read, watched, is_news) in [
        (Some(10), 9, false),
        (Some(10), 10, true),
        (Some(9), 10, true),
        (None, 9, false),
    ] {
        let pki = Pki::new();
        let answer = move |seen: &[String]| match (seen.last().unwrap().as_str(), read) {
            (path, _) if path.contains("watch=true") && !path.contains("resourceVersion=0") => {
                (504, json!({}))
            }
            (path, _) if path.contains("/endpointslices?") => {
                (200, json!({"type": "ADDED", "object": slice(watched)}))
            }
            (path, _) if path.contains("watch=true") => (200, json!(null)),
            (path, Some(read)) if path.contains("/endpointslices/") => (200, slice(read)),
            _ => (
                404,
                json!({"status": "Failure", "code": 404, "reason": "NotFound"}),
            ),
        };
        let server = Server::start(&pki, &["127.0.0.1"], false, answer).await;
        let client = Client::new(
            &kubeconfig(&server.address.to_string(), &pki.ca(), None),
            &[],
        )
        .unwrap();
        let access = ApiAccess::Machine {
            kubeconfig: "".into(),
        };
        let objects = Objects::fetch(&client, &access).await.unwrap();
        let updates: Vec<_> = objects
            .watch(&client, &access)
            .await
            .unwrap()
            .collect()
            .await;
        let has_slice = updates.into_iter().any(|update| {
            matches!(update.unwrap(), Some(ObjectUpdate::Slice(slice)) if slice.metadata.name.is_some())
        });
        assert_eq!(has_slice, is_news, "{read:?}, {watched}");
    }
}

#[test]
fn a_token_that_cannot_be_renewed_without_a_thread_is_an_error() {
    let expired = r#"{"token":"a","expiry":"2000-01-01T00:00:00Z"}"#;
    let command = json!({"cmd-path": "echo", "cmd-args": expired, "token-key": "{.token}", "expiry-key": "{.expiry}"});
    let provider = json!({"name": "gcp", "config": command});
    let mut config = config("127.0.0.1:1");
    config.config.auth_info.auth_provider = Some(serde_json::from_value(provider).unwrap());
    // No thread with such a stack can start.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().thread_stack_size(1 << 60).build();
    let error = runtime.unwrap().block_on(async {
        let client = Client::new(&config, &[]).unwrap();
        explain(client.kube.apiserver_version().await.unwrap_err())
    });
    assert!(error.to_string().contains("thread"), "{error}");
}

#[tokio::test]
async fn a_request_whose_connection_breaks_is_repeated_once() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = config(&listener.local_addr().unwrap().to_string());
    let client = Client::new(&config, &[]).unwrap();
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
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = acceptor.accept(stream).await;
        }
    });

    for identity in [None, Some(VERSION_1)] {
        let client = Client::new(&kubeconfig(&address, &root.pem(), identity), &[]).unwrap();
        let error = explain(client.kube.apiserver_version().await.unwrap_err());
        assert!(error.to_string().contains("not signed by"), "{error}");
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
    let kubeconfig = config(&addresses[0].to_string());
    let client = Client::new(&kubeconfig, &addresses).unwrap();
    let answer = timeout(Duration::from_secs(40), client.kube.apiserver_version()).await;
    assert!(matches!(answer, Ok(Err(_))));
}
