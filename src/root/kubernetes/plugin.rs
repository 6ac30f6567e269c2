//! Runs the `exec` program of a kubeconfig as client-go does (plugin/pkg/client/auth/exec): once for all
//! clients of that kubeconfig, and again when its credentials have expired.
//!
//! The crate `kube` would run it for the certificate and again for the token, for each client. No error
//! here quotes the program's arguments or output, because any local user can read the node's verdict.

use std::io::{IsTerminal as _, stdin};
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use hyper::header::HeaderValue;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use super::identity::{Identity, identity};
use crate::root::node::kubeconfig_file::{Exec, Field, first_document};
use crate::support::mutex::Mutex;
use crate::world::WallClock as _;
use crate::world::real::{SystemClock, on_own_thread};

#[derive(Clone)]
pub(super) struct Plugin {
    command: String,
    exec: Exec,
    /// The cluster, for a program that asks for it.
    cluster: Option<Value>,
    /// An operator runs this process, so the program may write to standard error, and read a terminal.
    pub(super) is_attended: bool,
    last: Arc<Mutex<Option<Grant>>>,
}

/// What one run of the program has given.
#[derive(Clone)]
pub(super) struct Grant {
    pub(super) identity: Option<Identity>,
    pub(super) authorization: Option<HeaderValue>,
    /// In seconds since 1970.
    expires: Option<i64>,
}

#[derive(Default, Deserialize)]
struct ExecCredential {
    status: ExecStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ExecStatus {
    token: Field,
    client_certificate_data: Field,
    client_key_data: Field,
    expiration_timestamp: Field,
}

impl Plugin {
    pub(super) fn new(command: String, exec: Exec, cluster: Option<Value>) -> Plugin {
        Plugin {
            command,
            exec,
            cluster,
            is_attended: false,
            last: Arc::default(),
        }
    }

    /// Blocks while the program runs.
    pub(super) fn grant(&self) -> Result<Grant> {
        if let Some(grant) = self.valid_grant() {
            return Ok(grant);
        }
        let grant =
            parse(&self.run()?).context("the kubeconfig's program gives no valid credentials")?;
        *self.last.lock() = Some(grant.clone());
        Ok(grant)
    }

    /// Like [`Plugin::grant`], but runs the program on another thread.
    pub(super) async fn renewed_grant(self) -> Result<Grant> {
        match self.valid_grant() {
            Some(grant) => Ok(grant),
            None => on_own_thread(move || self.grant()).await?,
        }
    }

    fn valid_grant(&self) -> Option<Grant> {
        let now = i64::from(SystemClock.unix_seconds());
        let last = self.last.lock().clone();
        last.filter(|grant| grant.expires.is_none_or(|end| now < end))
    }

    fn run(&self) -> Result<Vec<u8>> {
        let (name, mode) = (&self.command, self.exec.interactive_mode.get());
        let is_interactive = self.is_attended && mode != Some("Never") && stdin().is_terminal();
        ensure!(
            is_interactive || !self.is_attended || mode != Some("Always"),
            "the kubeconfig's program {name} has interactiveMode: Always, but standard input is not a terminal"
        );
        let mut information = json!({
            "apiVersion": self.exec.api_version.get(),
            "kind": "ExecCredential",
            "spec": {"interactive": is_interactive},
        });
        if let Some(cluster) = &self.cluster {
            information["spec"]["cluster"] = cluster.clone();
        }

        let text = |field: &Field| field.to_option().unwrap_or_default();
        let inherit_if = |is_wanted: bool| match is_wanted {
            true => Stdio::inherit(),
            false => Stdio::null(),
        };
        let variables = self.exec.env.iter().flatten();
        let output = Command::new(name)
            .args(self.exec.args.iter().flatten().map(text))
            .envs(variables.map(|variable| (text(&variable.name), text(&variable.value))))
            .env("KUBERNETES_EXEC_INFO", information.to_string())
            .stdin(inherit_if(is_interactive))
            .stderr(inherit_if(self.is_attended))
            .output()
            .context("cannot run the kubeconfig's program")?;
        ensure!(
            output.status.success(),
            "the kubeconfig's program {name} has failed ({})",
            output.status
        );
        Ok(output.stdout)
    }
}

fn parse(output: &[u8]) -> Option<Grant> {
    let ExecCredential { status } = first_document(output).ok()?;
    let mut grant = Grant {
        identity: None,
        authorization: None,
        expires: None,
    };
    let (chain, key) = (&status.client_certificate_data, &status.client_key_data);
    if let Some(pem) = chain.get() {
        grant.identity =
            Some(identity((chain, pem.as_bytes()), (key, key.get()?.as_bytes())).ok()?);
    }
    if let Some(token) = status.token.get() {
        let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
        header.set_sensitive(true);
        grant.authorization = Some(header);
    }
    if let Some(time) = status.expiration_timestamp.get() {
        grant.expires = Some(time.parse::<Timestamp>().ok()?.as_second());
    }
    (grant.identity.is_some() || grant.authorization.is_some()).then_some(grant)
}
