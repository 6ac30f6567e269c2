//! Real API servers, built with Go from the libraries that Kubernetes publishes, and custom
//! resources for their clients.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::apiserver::{Options, WATCH_INTERVAL};
use super::ca::Ca;
use super::client::{Client, request};
use super::cluster::Cluster;
use super::netns;
use super::process::output;
use super::time::wait_until;

/// Path of the definitions of custom resources.
pub const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = include_str!("../kubernetes/widget.yaml");
/// Path of the custom resources that the clients use.
pub const WIDGETS: &str = "/apis/demo.prismesh.dev/v1/namespaces/default/widgets";
/// Name of the widget (the lab's custom resource) that is changed repeatedly, so that watches get
/// events.
pub const CHANGING_WIDGET: &str = "changing";
/// Host number in the source address of the client that keeps changing `CHANGING_WIDGET`.
pub const WRITER_HOST: u8 = 8;
/// Limit for a server to serve a new resource, on a busy machine.
const RESOURCE_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Builds the program that runs etcd and the API servers.
pub async fn build() -> Result<PathBuf> {
    // The flags of tests/cluster/build, so that both share Go's cache.
    let flags = [
        "-gcflags=k8s.io/...=-dwarf=false -l",
        "-ldflags=-s -w -X k8s.io/component-base/version.gitVersion=v1.37.3",
    ];
    build_go(concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes"), &flags).await
}

/// Cargo's target directory.
pub fn target_dir() -> Result<PathBuf> {
    let programs = super::programs::directory()?;
    // Cargo marks its target directory with `CACHEDIR.TAG`, but also `target/<triple>`, so take the
    // outermost match.
    let tagged = programs
        .ancestors()
        .take(3)
        .filter(|dir| dir.join("CACHEDIR.TAG").exists())
        .last();
    Ok(tagged
        .or(programs.parent())
        .context("not in a target directory")?
        .to_owned())
}

/// Builds the Go program in a directory. Inside a namespace, where Go cannot download modules, only
/// looks for the program.
pub async fn build_go(source: &str, flags: &[&str]) -> Result<PathBuf> {
    output(Command::new("go").arg("version"))
        .with_context(|| format!("{source} is built with Go (https://go.dev/dl)"))?;
    let folder = source.rsplit('/').next().unwrap_or_default();
    let program = target_dir()?
        .join(folder)
        .join(format!("prismesh-{folder}"));
    if !netns::is_inside() {
        let mut go = tokio::process::Command::new("go");
        go.envs([("CGO_ENABLED", "0"), ("GOGC", "400")]).args([
            "build",
            "-trimpath",
            "-buildvcs=false",
            "-gcflags=all=-dwarf=false",
        ]);
        go.args(flags)
            .arg("-o")
            .arg(&program)
            .current_dir(source)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        if !go.status().await?.success() {
            // The build has failed. Remove any older build, because the code below and the process
            // in the namespace only check that the file exists.
            let _ = std::fs::remove_file(&program);
        }
    }
    ensure!(
        program.exists(),
        "go could not build {source}; its errors are above"
    );
    Ok(program)
}

pub(crate) fn etcd(program: &Path, listen: SocketAddr, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .args(["etcd", "--listen", &listen.to_string(), "--dir"])
        .arg(dir);
    command
}

pub(crate) fn apiserver(
    program: &Path,
    options: &Options,
    etcd: SocketAddr,
    etcd_source: IpAddr,
    ca: &Ca,
) -> Command {
    let Options {
        listen,
        certificate,
        shutdown_delay_ms,
        ..
    } = options;
    let mut command = Command::new(program);
    command.args(format!("apiserver --listen {listen} --etcd http://{etcd} --etcd-source {etcd_source} --shutdown-delay {shutdown_delay_ms}ms").split(' '));
    command
        .arg("--tls-cert")
        .arg(&certificate.cert)
        .arg("--tls-key")
        .arg(&certificate.key)
        .arg("--client-ca")
        .arg(ca.cert_file());
    command
}

/// A complete kube-apiserver, with API Priority and Fairness.
pub(crate) fn kube_apiserver(
    program: &Path,
    options: &Options,
    etcd: SocketAddr,
    ca: &Ca,
) -> Command {
    let (listen, certificate) = (options.listen, &options.certificate);
    let mut command = Command::new(program);
    command.arg(format!("--bind-address={}", listen.ip()));
    command.arg(format!("--advertise-address={}", listen.ip()));
    command.arg(format!("--secure-port={}", listen.port()));
    command.arg(format!("--etcd-servers=http://{etcd}"));
    command.args([
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--service-account-issuer=https://kubernetes.default.svc",
    ]);
    // No client uses a token, so any key can sign them.
    for (flag, file) in [
        ("--tls-cert-file", &certificate.cert),
        ("--tls-private-key-file", &certificate.key),
        ("--service-account-key-file", &certificate.cert),
        ("--service-account-signing-key-file", &certificate.key),
        ("--client-ca-file", &ca.cert_file()),
    ] {
        command.arg(flag).arg(file);
    }
    command
}

/// The address of a client and its network namespace, as the Go program's flag `--balancers` takes
/// them.
pub(crate) fn dialled_by(client: &Client) -> String {
    match &client.namespace {
        Some(namespace) => format!("{}@{}", client.addr, namespace.network_path()),
        None => client.addr.to_string(),
    }
}

/// Creates a widget with this many bytes of text.
pub async fn create_widget(client: &Client, name: &str, bytes: usize) -> Result<()> {
    let (metadata, spec) = (
        json!({ "name": name }),
        json!({ "text": "x".repeat(bytes) }),
    );
    let widget = json!({ "apiVersion": "demo.prismesh.dev/v1", "kind": "Widget", "metadata": metadata, "spec": spec });
    create(client, WIDGETS, "application/json", widget.to_string()).await
}

/// Creates [`CHANGING_WIDGET`], and waits until all apiservers serve it. Then changes it again and
/// again, through each of `writers` in turn, until the result is dropped. Failures are not counted;
/// the watches show them.
pub async fn keep_changing_widget(
    cluster: &Cluster,
    writers: &[SocketAddr],
    timeout: Duration,
) -> Result<AbortOnDropHandle<()>> {
    let (path, writers) = (format!("{WIDGETS}/{CHANGING_WIDGET}"), writers.to_vec());
    let client = cluster.lab.client_of(writers[0], &path)?;
    create(&client, DEFINITIONS, "application/yaml", DEFINITION).await?;
    create_widget(&client, CHANGING_WIDGET, 1).await?;
    // A server prepares a custom resource only when a client asks for it.
    for addr in cluster.apiserver_addrs() {
        let is_served = async || client.with_addr(addr).get(REQUEST_TIMEOUT).await.is_ok();
        wait_until(
            &format!("{addr} serves {path}"),
            RESOURCE_TIMEOUT,
            is_served,
        )
        .await?;
    }
    let client = client.with_source_ip(cluster.lab.subnet.ip(WRITER_HOST));
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        for (counter, addr) in writers.into_iter().cycle().enumerate() {
            let patch = json!({ "spec": { "counter": counter } }).to_string();
            let _ = client
                .with_addr(addr)
                .send(
                    request(Method::PATCH, &path, "application/merge-patch+json", patch),
                    timeout,
                )
                .await;
            sleep(WATCH_INTERVAL).await;
        }
    })))
}

/// Creates an object, or succeeds if it exists. Repeats the request until the server accepts it.
pub async fn create(
    client: &Client,
    path: &str,
    content_type: &str,
    object: impl Into<Bytes>,
) -> Result<()> {
    let (deadline, object) = (Instant::now() + RESOURCE_TIMEOUT, object.into());
    while let Err(error) = client
        .send(
            request(Method::POST, path, content_type, object.clone()),
            REQUEST_TIMEOUT,
        )
        .await
    {
        if error.message.contains("409") {
            break;
        }
        ensure!(Instant::now() < deadline, "cannot create {path}: {error}");
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}
