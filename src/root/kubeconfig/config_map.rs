//! kube-proxy's ConfigMap, as `kubectl get -o json` prints it.
//!
//! The ConfigMap comes from the API through the administrator's kubectl, and never from a pod's
//! directory: what it contains runs with privileges on every node. It keeps its `resourceVersion`,
//! so the API refuses the result if the ConfigMap has changed meanwhile.

use std::io::{self, IsTerminal as _};
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::document::Document;
use super::file::BACKUP;
use super::target::Target;
use crate::root::clients::KUBE_PROXY_KEY;

const USAGE: &str =
    "standard input must be the output of: kubectl -n kube-system get configmap kube-proxy -o json";

pub(super) struct ConfigMap {
    object: Value,
    pub(super) current: Document,
}

impl ConfigMap {
    /// Reads standard input.
    pub(super) fn read() -> Result<ConfigMap> {
        ensure!(!io::stdin().is_terminal(), USAGE);
        let object: Value = serde_json::from_reader(io::stdin().lock()).context(USAGE)?;
        let text = object["data"][KUBE_PROXY_KEY].as_str().context(USAGE)?;
        Ok(ConfigMap {
            current: Document::parse(text.into())?,
            object,
        })
    }

    pub(super) fn earlier(&self) -> Option<Document> {
        Document::parse(self.object["data"][backup_key()].as_str()?.into()).ok()
    }

    /// Whether the server is one of these listeners, or a listener that the agent had earlier.
    pub(super) async fn is_pointed(&self, listeners: &[SocketAddr]) -> bool {
        let target = self.current.target();
        self.earlier().is_some() && target.is_loopback().await || target.is_one_of(listeners).await
    }

    pub(super) fn set_backup(&mut self, text: Option<String>) {
        if let Some(data) = self.object["data"].as_object_mut() {
            data.remove(&backup_key());
            data.extend(text.map(|text| (backup_key(), text.into())));
        }
    }

    /// The JSON with another target.
    pub(super) fn with_target(mut self, target: &Target) -> Result<String> {
        self.object["data"][KUBE_PROXY_KEY] = self.current.with_target(target)?.into();
        Ok(format!("{:#}\n", self.object))
    }
}

/// The earlier kubeconfig is under this key, and appears in each pod as the backup of the file.
fn backup_key() -> String {
    format!("{KUBE_PROXY_KEY}.{BACKUP}")
}
