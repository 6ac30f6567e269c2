//! Real API servers, built with Go from the libraries that Kubernetes publishes, and custom resources for their clients.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request};
use serde_json::json;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::apiserver::{Options, WATCH_INTERVAL};
use super::client::Client;
use super::netns;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = include_str!("../kubernetes/widget.yaml");
/// Path of the custom resources that the clients use.
pub const WIDGETS: &str = "/apis/demo.prismesh.dev/v1/namespaces/default/widgets";
/// Limit for a server to serve a new resource, on a busy machine.
const RESOURCE_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Result of building a Go program.
#[derive(Debug)]
pub enum Build {
    /// Path of the program.
    Program(PathBuf),
    /// The reason why there is none.
    Unavailable(String),
}

/// Builds the program that runs etcd and the API servers.
pub async fn build() -> Result<Build> {
    // The flags of tests/cluster/build, so that both share Go's cache.
    let flags = ["-gcflags=k8s.io/...=-dwarf=false -l", "-ldflags=-s -w -X k8s.io/component-base/version.gitVersion=v1.37.2"];
    build_go(concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes"), &flags).await
}

/// Cargo's target directory.
pub fn target_dir() -> Result<PathBuf> {
    let exe = std::env::current_exe()?;
    // The directory of a platform has the tag too, so the outermost one counts.
    let tagged = exe.ancestors().take(4).filter(|dir| dir.join("CACHEDIR.TAG").exists()).last();
    Ok(tagged.or(exe.ancestors().nth(2)).context("not in a target directory")?.to_owned())
}

/// Builds the Go program in a directory. Inside a namespace, where Go cannot download modules, only looks for the program.
pub async fn build_go(source: &str, flags: &[&str]) -> Result<Build> {
    let folder = source.rsplit('/').next().unwrap_or_default();
    let go = Command::new("go").arg("version").stdout(Stdio::null()).stderr(Stdio::null()).status().await;
    if !go.is_ok_and(|status| status.success()) {
        return Ok(Build::Unavailable(format!("{source} is built with Go, which is not in PATH (https://go.dev/dl)")));
    }
    let program = target_dir()?.join(folder).join(format!("prismesh-{folder}"));
    if netns::is_inside() {
        return Ok(if program.exists() {
            Build::Program(program)
        } else {
            Build::Unavailable(format!("{source} was not built"))
        });
    }
    let status = Command::new("go")
        .envs([("CGO_ENABLED", "0"), ("GOGC", "400")])
        .args(["build", "-trimpath", "-buildvcs=false", "-gcflags=all=-dwarf=false"])
        .args(flags)
        .arg("-o")
        .arg(&program)
        .arg(".")
        .current_dir(source)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .status()
        .await
        .context("cannot run go")?;
    if !status.success() {
        let _ = std::fs::remove_file(program);
        return Ok(Build::Unavailable(format!("go could not build {source}; its errors are above")));
    }
    Ok(Build::Program(program))
}

/// Arguments that run etcd.
pub fn etcd_args(listen: SocketAddr, dir: &Path) -> Vec<OsString> {
    let mut args = ["etcd", "--exit-with-stdin", "--listen"].map(OsString::from).to_vec();
    args.extend([listen.to_string().into(), "--dir".into(), dir.as_os_str().to_owned()]);
    args
}

/// Arguments that run an API server with the address and the certificate of `options`.
pub fn apiserver_args(options: &Options, etcd: SocketAddr, ca: &Path, shutdown_delay: &str) -> Vec<OsString> {
    let mut args = ["apiserver", "--exit-with-stdin", "--shutdown-delay", shutdown_delay].map(OsString::from).to_vec();
    let mut flag = |name: &str, value: OsString| args.extend([OsString::from(name), value]);
    flag("--listen", options.listen.to_string().into());
    flag("--etcd", format!("http://{etcd}").into());
    flag("--tls-cert", options.certificate.cert.clone().into());
    flag("--tls-key", options.certificate.key.clone().into());
    flag("--client-ca", ca.into());
    args
}

/// Creates the definition of the custom resource `Widget`.
pub async fn define_widgets(client: &Client) -> Result<()> {
    create(client, DEFINITIONS, "application/yaml", DEFINITION).await
}

/// Creates a widget with this many bytes of text.
pub async fn create_widget(client: &Client, name: &str, bytes: usize) -> Result<()> {
    let (metadata, spec) = (json!({ "name": name }), json!({ "text": "x".repeat(bytes) }));
    let widget = json!({ "apiVersion": "demo.prismesh.dev/v1", "kind": "Widget", "metadata": metadata, "spec": spec });
    create(client, WIDGETS, "application/json", widget.to_string()).await
}

/// Changes a widget again and again, through each client in turn. Failures are not counted; the watches show them.
pub async fn update_widget(name: &str, clients: Vec<Client>, timeout: Duration) {
    let path = format!("{WIDGETS}/{name}");
    for (counter, client) in clients.iter().cycle().enumerate() {
        let patch = json!({ "spec": { "counter": counter } }).to_string();
        let _ = client.send(request(Method::PATCH, &path, "application/merge-patch+json", patch), timeout).await;
        sleep(WATCH_INTERVAL).await;
    }
}

/// Creates an object, or succeeds if it exists. Repeats the request until the server accepts it.
pub async fn create(client: &Client, path: &str, content_type: &str, object: impl Into<Bytes>) -> Result<()> {
    let (deadline, object) = (Instant::now() + RESOURCE_TIMEOUT, object.into());
    while let Err(error) = client.send(request(Method::POST, path, content_type, object.clone()), REQUEST_TIMEOUT).await {
        if error.message.contains("409") {
            break;
        }
        ensure!(Instant::now() < deadline, "cannot create {path}: {error}");
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Waits until a server serves the client's path. It prepares a custom resource only when a client asks for it.
pub async fn wait_until_served(client: &Client) -> Result<()> {
    let deadline = Instant::now() + RESOURCE_TIMEOUT;
    while let Err(error) = client.get(REQUEST_TIMEOUT).await {
        if Instant::now() > deadline {
            bail!("{} does not serve {}: {error}", client.addr, client.path);
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// A request with a body.
pub fn request(method: Method, path: &str, content_type: &str, body: impl Into<Bytes>) -> Result<Request<Full<Bytes>>> {
    let request = Request::builder().method(method).uri(path).header("host", "kubernetes");
    Ok(request.header("accept", "application/json").header("content-type", content_type).body(Full::new(body.into()))?)
}
