//! `prismesh key rotate`: the three steps of a rotation, through the Secret.
//!
//! The steps add a key, promote it, and remove the old key. Each is completed on all nodes before the
//! next, so every node has the new key before any node uses it.
//!
//! An interrupted rotation is never resumed, because its key may have been stolen since. Each run
//! generates a new key, and removes all others.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::readiness::{not_ready, warn_of_absent_nodes};
use crate::gossip::crypto::{KeyId, Keyring};
use crate::report::output::{Failure, Text, print};
use crate::root::cluster::Cluster;
use crate::root::commands::POLL_INTERVAL;
use crate::root::keys::secret::SealingKey;
use crate::root::keys::store::{self, SecretStore};
use crate::root::kubernetes::{Client, Kubeconfig, Stored};
use crate::root::node::state::{Enrolment, File, agent_status, read_settings};
use crate::root::node::user::check_is_root;
use crate::world::real::runtime;

/// With `--force`, how long each rotation step waits for lagging nodes. This is ample for a healthy
/// node, which needs about 6 s.
const FORCED_WAIT: Duration = Duration::from_secs(30);
/// A step that has waited this long prints advice, because a healthy node would have followed.
const ADVICE_DELAY: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct Rotate {
    /// Go on without the nodes that have not followed a step within 30 s
    #[arg(long)]
    force: bool,
    /// A kubeconfig that may write the Secret [default: the installer's, such as admin.conf]
    #[arg(long, value_name = "FILE")]
    admin_kubeconfig: Option<PathBuf>,
}

impl Rotate {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        check_is_root().context(
            "with the chart, give `kubectl exec` the flag `-c root-service`; on a machine",
        )?;
        let node = Enrolment::read()?.context("this node is not enabled; run `prismesh enable`")?;
        runtime()?.block_on(self.rotate(&node))
    }

    async fn rotate(&self, node: &Enrolment) -> Result<(), Failure> {
        let cluster = Cluster::last_known()?;
        let has_apiserver = cluster.has_apiserver(&read_settings(&File::Accepted.path())?);
        let key = store::key_for_writing(node, has_apiserver)?
            .context("run this command on a control-plane node")?;
        let own = Kubeconfig::of(&node.access)?;
        let admin = own.administrator(self.admin_kubeconfig.as_deref())?;
        let client = Client::new(&admin, &cluster.apiservers())?;
        let store = SecretStore::new(&client, &node.access);
        let secret = store.get().await?;
        store::check_can_change(&secret, &store.name).context(store::remedy(node))?;
        let shared = store::repaired(&secret, &key)?.context(store::remedy(node))?;
        let mut current = shared.keyring(Some(&key))?;

        // Several keys mean that an earlier rotation was interrupted. Step 1 below drops all of
        // them but the primary key, so first wait until every node uses that key.
        if current.keys().len() > 1 {
            print("An earlier rotation was interrupted. Its key is replaced too.\n")?;
            self.wait_for_nodes(&current.key_ids()).await?;
        }
        let keyrings = current.rotation();
        let new = keyrings[2].primary().id();
        let titles = [
            "1 of 3: nodes accept the new",
            "2 of 3: nodes use the",
            "3 of 3: nodes accept only the",
        ];
        for (title, next) in titles.into_iter().zip(keyrings) {
            advance(&store, &key, &current, &next)
                .await
                .context("the rotation is not complete")?;
            print(&format!("Step {title} key {new}.\n"))?;
            self.wait_for_nodes(&next.key_ids()).await?;
            current = next;
        }
        // Check that the Secret still has the new key; `advance` fails if it does not. Another
        // command may have replaced the keys, and with `--force` the last wait would just have
        // timed out.
        advance(&store, &key, &current, &current).await?;
        print(&format!("The rotation is complete. Keys: {new}\n"))
    }

    /// Waits until every live node reports these keys in this order.
    async fn wait_for_nodes(&self, ids: &[KeyId]) -> Result<(), Failure> {
        let ids: Vec<String> = ids.iter().map(KeyId::to_string).collect();
        let (began, mut shown) = (Instant::now(), None);
        loop {
            let status = agent_status().await?;
            let Some(behind) = not_ready(&status, &ids) else {
                warn_of_absent_nodes(&status, &ids);
                return Ok(());
            };
            if self.force && began.elapsed() > FORCED_WAIT {
                return print_progress(&format!("going on, although {behind}"));
            }
            let advice = match began.elapsed() > ADVICE_DELAY {
                true => {
                    ". See `journalctl -u prismesh-root` or the pod's log there, or use --force"
                }
                false => "",
            };
            let line = format!("waiting: {behind}{advice}");
            if shown.as_ref() != Some(&line) {
                print_progress(shown.insert(line))?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn print_progress(prose: &str) -> Result<(), Failure> {
    let mut text = Text::default();
    text.item("", 2, prose);
    text.print()
}

/// Replaces the keyring `from` in the Secret by the keyring `to`.
async fn advance(
    store: &SecretStore,
    key: &SealingKey,
    from: &Keyring,
    to: &Keyring,
) -> Result<()> {
    loop {
        let secret = store.get().await?;
        let mut shared = store::repaired(&secret, key)?.context("the Secret has no keys")?;
        let found = shared.keyring(Some(key))?;
        if found != *to {
            ensure!(
                found == *from,
                "another command has changed the keys, or etcd was restored; run this command again"
            );
            shared.set_keyring(to, key)?;
        }
        if store.put(&secret, &shared).await? != Stored::Conflict {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_ends_with_only_its_own_key_wherever_the_last_run_stopped() {
        for interrupted in Keyring::random().rotation() {
            let old = interrupted.primary().id();
            let keyrings = interrupted.rotation();
            let new = keyrings[2].primary().id();
            assert!(!interrupted.key_ids().contains(&new));
            assert_eq!(
                keyrings.map(|keyring| keyring.key_ids()),
                [vec![old, new], vec![new, old], vec![new]]
            );
        }
    }
}
