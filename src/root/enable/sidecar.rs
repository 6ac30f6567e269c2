//! `prismesh sidecar`: what `enable`, `sync` and the loader do on a machine, in a pod of the chart.
//!
//! The sidecar has the pod's credentials and `CAP_NET_ADMIN`, so that the agent's container needs
//! neither. It takes nothing from the agent but the request to load the rules.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use hyper::Method;
use nix::unistd::getegid;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::api::Backoff;
use super::files::{CONFIG, ConfigFile};
use super::node::Node;
use super::{RedirectOptions, sync};
use crate::agent::runtime::runtime;
use crate::report::output::{Failure, print_error};
use crate::root::redirect::{load, unload};
use crate::world::real::Place;

/// The agent changes this file when it needs its rules.
const LOADER_TRIGGER: &str = "/run/prismesh/load-redirect";
/// The volume in which the agent creates its state directory.
const STATE_VOLUME: &str = "/var/lib/prismesh";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after a failed request, and how often the sealing key is compared with its Secret.
const MAX_PAUSE: Duration = Duration::from_mins(20);

#[derive(Debug, Args)]
pub(crate) struct Sidecar {
    /// The Secret in the pod's namespace
    #[arg(long, value_name = "NAME", env = "PRISMESH_SECRET")]
    secret: String,
    /// On control-plane nodes: where to keep the key of the Secret NAME-sealing-key
    #[arg(
        long,
        value_name = "FILE",
        env = "PRISMESH_SEALING_KEY",
        requires = "apiserver"
    )]
    sealing_key: Option<PathBuf>,
    /// On control-plane nodes: where other nodes reach this node's apiserver
    #[arg(long, value_name = "IP:PORT", requires = "sealing_key")]
    apiserver: Option<SocketAddr>,
    /// The operator's settings
    #[arg(long, value_name = "FILE")]
    settings: String,
    /// The numeric user of the agent
    #[arg(long, value_name = "UID")]
    user: u32,
    #[command(flatten)]
    redirect: RedirectOptions,
}

impl Sidecar {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        Ok(runtime()?.block_on(async {
            let mut terminate = signal(SignalKind::terminate())?;
            tokio::select! {
                failed = self.run() => match failed? {},
                _ = terminate.recv() => unload().map(drop),
            }
        })?)
    }

    async fn run(&self) -> Result<Infallible> {
        // kubelet creates a directory of the node for root alone, whatever the pod's `fsGroup` is.
        chown(STATE_VOLUME, None, Some(getegid().as_raw()))
            .and_then(|()| fs::set_permissions(STATE_VOLUME, Permissions::from_mode(0o770)))
            .with_context(|| format!("cannot let the agent write in {STATE_VOLUME}"))?;
        let mut node = Node::pod(self.secret.clone(), self.sealing_key.clone())?;
        node.apiserver = self.apiserver;
        // The loader does not wait for the API, which may be reachable only through the rules.
        tokio::select! {
            failed = self.write_files(&node) => failed,
            never = self.load_on_request() => Ok(never),
            never = self.follow_sealing_key(&node) => Ok(never),
        }
    }

    async fn write_files(&self, node: &Node) -> Result<Infallible> {
        let mut file = ConfigFile::read(&self.settings)?;
        file.set("apiservers", self.apiserver);
        let cluster_ip = node.api()?.server;
        file.set("redirect-pods", self.redirect.pods.then_some(cluster_ip));
        // A sidecar that restarts keeps its pod's redirect, because the load balancer may be down now.
        let known = (file.value("redirect")).or(ConfigFile::read(CONFIG)?.value("redirect"));
        file.set("redirect", &known);
        while self.sealing_key.as_ref().is_some_and(|key| !key.exists()) {
            sleep(POLL_INTERVAL).await;
        }
        let follow = async |file: &ConfigFile| {
            sync::run(node, getegid().as_raw(), || Ok(file.clone())).await
        };
        if known.is_none() && !self.redirect.no_redirect {
            // After a failure, the agent starts without the redirect while the attempts go on.
            let attempt = async || self.with_redirect(node, file.clone()).await;
            file = match attempt().await {
                Ok(file) => file,
                Err(_) => tokio::select! {
                    never = follow(&file) => return Ok(never),
                    file = until_success("no redirect", attempt) => file,
                },
            };
        }
        Ok(follow(&file).await)
    }

    async fn with_redirect(&self, node: &Node, mut file: ConfigFile) -> Result<ConfigFile> {
        let api = node.api()?;
        let endpoint = api.published_endpoint().await?;
        let endpoint = endpoint.context("the ConfigMap cluster-info names no load balancer")?;
        let note = self.redirect.apply(node, &api.ca, &endpoint, &mut file);
        if let Some(note) = note.await? {
            print_error(&note);
        }
        Ok(file)
    }

    async fn follow_sealing_key(&self, node: &Node) -> Infallible {
        loop {
            if let Some(path) = &self.sealing_key {
                until_success("no sealing key", async || {
                    fetch_sealing_key(node, path).await
                })
                .await;
            }
            sleep(MAX_PAUSE).await;
        }
    }

    async fn load_on_request(&self) -> Infallible {
        let mut last = None;
        loop {
            let file = fs::symlink_metadata(LOADER_TRIGGER).ok();
            let request = file.map(|file| (file.mtime(), file.mtime_nsec()));
            if std::mem::replace(&mut last, request) != request {
                let loaded =
                    async { load(&ConfigFile::read(CONFIG)?.config().await?, self.user).await };
                match loaded.await {
                    Ok(true) => print_error("has loaded the rules"),
                    Ok(false) => {}
                    Err(error) => print_error(&format!("{error:#}")),
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Copies the sealing key from its Secret to `path`, which only root can read. The first node that
/// finds the Secret empty fills it; the API refuses the others, and their next attempt reads the key.
///
/// The chart does not make the key, because a tool that renders the chart again would replace it.
async fn fetch_sealing_key(node: &Node, path: &Path) -> Result<()> {
    let url = format!("{}/{}-sealing-key", node.secrets_path(), node.name);
    let api = node.api()?;
    let mut secret = api.request(Method::GET, &url, None).await?;
    if secret["data"]["key"].is_null() {
        let random = || BASE64_STANDARD.encode(rand::random::<[u8; 32]>());
        let key = fs::read_to_string(path).unwrap_or_else(|_| random());
        secret["data"] = json!({ "key": key });
        secret = api.request(Method::PUT, &url, Some(&secret)).await?;
    }
    let key = secret["data"]["key"].as_str().unwrap_or_default();
    Place::of(path, None)?.write(key.as_bytes(), None)?;
    Ok(())
}

/// Logs each failure, and backs off after it.
async fn until_success<T>(consequence: &str, attempt: impl AsyncFn() -> Result<T>) -> T {
    let mut backoff = Backoff::default();
    loop {
        let error = match attempt().await {
            Ok(value) => return value,
            Err(error) => error,
        };
        let pause = backoff.next(MAX_PAUSE);
        print_error(&format!(
            "warning: {consequence}, next attempt in {} s: {error:#}",
            pause.as_secs()
        ));
        sleep(pause).await;
    }
}
