//! What the service does in a pod of the chart, where nobody runs `enable`: it records its own
//! enrolment, finds the load balancer, and fetches the sealing key.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use k8s_openapi::ByteString;
use kube::api::PostParams;
use tokio::time::sleep;

use super::problems::{Problems, Topic};
use super::{pass, watch};
use crate::config::OPERATOR_FILE;
use crate::root::keys::store::SecretStore;
use crate::root::kubernetes::{Backoff, Client, cluster_info, explain};
use crate::root::redirect::options::RedirectOptions;
use crate::root::state::{Access, Enrolment, File, Writer};
use crate::root::user::Account;

/// The volume in which the agent creates its state directory.
const STATE_VOLUME: &str = "/var/lib/prismesh";
/// The longest pause after a failed request, and how often the sealing key is compared with its Secret.
const MAX_PAUSE: Duration = Duration::from_mins(20);

#[derive(Debug, Args)]
pub(super) struct Options {
    /// The Secret in the pod's namespace. The other options of this section need it
    #[arg(long, value_name = "NAME")]
    secret: Option<String>,
    /// On control-plane nodes: where other nodes reach this node's apiserver
    #[arg(long, value_name = "IP:PORT", requires = "secret")]
    apiserver: Option<SocketAddr>,
    #[command(flatten)]
    redirect: RedirectOptions,
}

impl Options {
    /// Records the arguments without a request to the API. Does nothing outside a pod.
    pub(super) async fn enrol(&self, agent: Account) -> Result<()> {
        let Some(secret) = self.secret.clone() else {
            return Ok(());
        };
        // kubelet creates a directory of the node for root alone, whatever the pod's `fsGroup` is.
        chown(STATE_VOLUME, None, Some(agent.group))
            .and_then(|()| fs::set_permissions(STATE_VOLUME, Permissions::from_mode(0o770)))
            .with_context(|| format!("cannot let the agent write in {STATE_VOLUME}"))?;
        // A container that restarts keeps its pod's redirect, because the load balancer may be down now.
        if File::Enrolment.exists() {
            return Ok(());
        }
        let mut node = Enrolment {
            access: Access::Pod { secret },
            apiserver: self.apiserver,
            redirect: None,
            redirect_pods: None,
            was_configured_by_hand: false,
        };
        if self.redirect.pods {
            let cluster_ip = Client::of(&node.access).await?.server.to_string();
            node.redirect_pods = Some(cluster_ip.parse().context("the ClusterIP is unknown")?);
        }
        record(&node, agent).await
    }

    pub(super) async fn follow_api(
        &self,
        node: &Enrolment,
        agent: Account,
        problems: &Problems,
    ) -> Infallible {
        // The agent starts when the watch has delivered keys. It should have its redirect by then, but
        // after a failure it starts without, while the attempts go on.
        until_success(problems, Topic::SealingKey, || {
            fetch_sealing_key(node, agent)
        })
        .await;
        let first_attempt = self.find_load_balancer(node, agent).await;
        let load_balancer = async {
            if first_attempt.is_err() {
                until_success(problems, Topic::LoadBalancer, async || {
                    self.find_load_balancer(node, agent)
                        .await
                        .context("no redirect")
                })
                .await;
            }
        };
        let sealing_key = async {
            loop {
                sleep(MAX_PAUSE).await;
                until_success(problems, Topic::SealingKey, || {
                    fetch_sealing_key(node, agent)
                })
                .await;
            }
        };
        tokio::join!(
            watch::run(node, agent, problems),
            load_balancer,
            sealing_key
        )
        .0
    }

    async fn find_load_balancer(&self, node: &Enrolment, agent: Account) -> Result<()> {
        let is_configured = pass::read_settings(OPERATOR_FILE)?.redirect.is_some();
        if self.redirect.no_redirect || node.redirect.is_some() || is_configured {
            return Ok(());
        }
        let client = Client::of(&node.access).await?;
        let endpoint = cluster_info::endpoint(&client).await?;
        let redirect = self
            .redirect
            .choose(&endpoint, &client.ca, node.apiserver)
            .await?;
        record(
            &Enrolment {
                redirect,
                ..node.clone()
            },
            agent,
        )
        .await
    }
}

async fn record(node: &Enrolment, agent: Account) -> Result<()> {
    let writer = Writer::lock(agent.group).await?;
    writer.write(File::Enrolment, Some(&node.to_json()?))?;
    Ok(())
}

/// On a control-plane node, copies the sealing key from its Secret to a file. The first node that
/// finds the Secret empty fills it; the API refuses the others, and their next attempt reads the key.
///
/// The chart does not make the key, because a tool that renders the chart again would replace it.
async fn fetch_sealing_key(node: &Enrolment, agent: Account) -> Result<()> {
    if node.apiserver.is_none() {
        return Ok(());
    }
    let mut store = SecretStore::open(&node.access).await?;
    store.name += "-sealing-key";
    let mut secret = store.get().await?;
    let data = secret.data.get_or_insert_default();
    let key = if let Some(ByteString(key)) = data.get("key") {
        key.clone()
    } else {
        let random = BASE64_STANDARD.encode(rand::random::<[u8; 32]>());
        let key = File::SealingKey.read()?.unwrap_or(random.into());
        data.insert("key".to_owned(), ByteString(key.clone()));
        let written = store
            .api
            .replace(&store.name, &PostParams::default(), &secret)
            .await;
        written
            .map_err(explain)
            .context("cannot store the sealing key")?;
        key
    };
    let writer = Writer::lock(agent.group).await?;
    writer.write(File::SealingKey, Some(&key))?;
    Ok(())
}

async fn until_success(problems: &Problems, topic: Topic, attempt: impl AsyncFn() -> Result<()>) {
    let mut backoff = Backoff::default();
    loop {
        let result = attempt().await;
        problems.update(topic, &result);
        if result.is_ok() {
            return;
        }
        sleep(backoff.next(MAX_PAUSE)).await;
    }
}
