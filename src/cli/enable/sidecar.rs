//! `prismesh sidecar`: what `enable`, `sync` and the loader do on a machine, in a pod of the chart.
//!
//! The sidecar has the pod's credentials and `CAP_NET_ADMIN`, so that the agent's container needs
//! neither. It takes nothing from the agent but the request to load the rules.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use nix::unistd::getegid;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::files::{CONFIG, ConfigFile};
use super::node::Node;
use super::{RedirectOptions, sync};
use crate::cli::admin::runtime;
use crate::cli::output::{Failure, print_error};
use crate::cli::redirect::{load, unload};
use crate::config::Setting;

/// The agent changes this file when it needs its rules.
const LOADER_TRIGGER: &str = "/run/prismesh/load-redirect";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(in crate::cli) struct Sidecar {
    /// The Secret in the pod's namespace
    #[arg(long, value_name = "NAME", env = "PRISMESH_SECRET")]
    secret: String,
    /// On control-plane nodes: a random file, the same on all of them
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
    pub(in crate::cli) fn execute(self) -> Result<(), Failure> {
        Ok(runtime()?.block_on(async {
            let mut terminate = signal(SignalKind::terminate())?;
            tokio::select! {
                failed = self.run() => match failed? {},
                _ = terminate.recv() => unload().map(drop),
            }
        })?)
    }

    async fn run(&self) -> Result<Infallible> {
        let mut node = Node::pod(self.secret.clone(), self.sealing_key.clone())?;
        node.apiserver = self.apiserver;
        let api = node.api()?;
        let mut file = ConfigFile::read(&self.settings)?;
        file.set(Setting::Apiservers, self.apiserver);
        file.set(
            Setting::RedirectPods,
            self.redirect.pods.then_some(&api.server),
        );
        let endpoint = api.published_endpoint().await?;
        let endpoint = endpoint.context("the ConfigMap cluster-info names no load balancer");
        let added = match endpoint {
            Ok(endpoint) => {
                self.redirect
                    .apply(&node, &api.ca, &endpoint, &mut file)
                    .await
            }
            Err(error) => Err(error),
        };
        match added {
            Ok(None) => {}
            Ok(Some(note)) => print_error(&note),
            Err(error) => print_error(&format!("warning: no redirect: {error:#}")),
        }
        tokio::select! {
            never = sync::run(&node, getegid().as_raw(), || Ok(file.clone())) => Ok(never),
            never = self.load_on_request() => Ok(never),
        }
    }

    async fn load_on_request(&self) -> Infallible {
        let mut last = None;
        loop {
            let file = std::fs::symlink_metadata(LOADER_TRIGGER).ok();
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
