//! `prismesh key rotate`: the three steps of a rotation, through the Secret.
//!
//! The Secret names the new key, and its keyring shows which steps are done. Any control-plane node
//! can therefore continue a rotation that was interrupted.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::readiness::{not_ready, warn_of_absent_nodes};
use super::store::{self, SecretStore};
use crate::agent::runtime::runtime;
use crate::gossip::crypto::{KeyId, Keyring};
use crate::report::output::{Failure, Text, print};
use crate::root::state::{Enrolment, agent_status};
use crate::root::user::check_is_root;
use crate::support::text::list;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long `--force` waits in each step. A node that works needs about 6 s.
const FORCED_WAIT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct Rotate {
    /// Go on without the nodes that have not followed a step within 30 s
    #[arg(long)]
    force: bool,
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
        let key = store::sealing_key(node)?.context("run this command on a control-plane node")?;
        let mut own_rotation = None;
        loop {
            let store = SecretStore::open(&node.access).await?;
            let secret = store.get().await?;
            let mut shared = store::repaired(&secret, node)?
                .context("the Secret is missing; run `prismesh enable`")?;
            let keyring = shared.keyring(Some(&key))?;
            let ids = keyring.key_ids();
            let rotation = shared.rotation.filter(|new| ids.contains(new));
            if let Some(new) = own_rotation.filter(|new| rotation != Some(*new)) {
                // This command or another one has ended the rotation, or etcd was restored.
                if ids.first() != Some(&new) || (ids.len() > 1 && rotation.is_none()) {
                    return Err(anyhow!("the Secret was replaced; run this command again").into());
                }
                return print(&format!("The rotation is complete. Keys: {}\n", list(ids)));
            }
            own_rotation = rotation;
            if let Some(new) = rotation {
                print(&match ids[..] {
                    [_] => format!("Step 3 of 3: nodes accept only the key {new}.\n"),
                    [first, ..] if first == new => {
                        format!("Step 2 of 3: nodes use the key {new}.\n")
                    }
                    _ => format!("Step 1 of 3: nodes accept the new key {new}.\n"),
                })?;
                self.wait_for_nodes(&ids).await?;
            }
            let (next, rotation) = next_step(&keyring, rotation)?;
            shared.rotation = rotation;
            shared.set_keyring(&next, &key)?;
            // After a conflict, the next pass repeats this step.
            let stored = store.put(&secret, &shared).await;
            stored.context("run this command again to continue")?;
        }
    }

    /// Waits until every live node reports these keys in this order.
    async fn wait_for_nodes(&self, ids: &[KeyId]) -> Result<(), Failure> {
        let ids: Vec<String> = ids.iter().map(KeyId::to_string).collect();
        let (began, mut shown) = (Instant::now(), None);
        loop {
            let status = agent_status().await?;
            let problem = "have not followed";
            let Some(behind) = not_ready(&status, problem, |keys| keys == ids) else {
                let advice = "enabled nodes then fetch the keyring by themselves";
                warn_of_absent_nodes(&status, problem, |keys| keys == ids, advice);
                return Ok(());
            };
            if self.force && began.elapsed() > FORCED_WAIT {
                return print_progress(&format!("going on, although {behind}"));
            }
            // After the time that a working node needs, the message also says what to do.
            let advice = match began.elapsed() > FORCED_WAIT / 2 {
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

/// The keyring and the rotation's key after the next step.
fn next_step(keyring: &Keyring, rotation: Option<KeyId>) -> Result<(Keyring, Option<KeyId>)> {
    let mut text = keyring.to_text();
    let rotation = match (rotation, &keyring.key_ids()[..]) {
        (None, _) => {
            let added = Keyring::append(text.as_bytes())?;
            text = added.text;
            Some(added.key)
        }
        (Some(_), [_]) => None,
        (Some(new), [first, old @ ..]) if *first == new => {
            for id in old {
                text = Keyring::remove(text.as_bytes(), *id)?.text;
            }
            rotation
        }
        (Some(_), _) => {
            text = Keyring::promote(text.as_bytes(), rotation)?.text;
            rotation
        }
    };
    Ok((Keyring::parse(text.as_bytes())?, rotation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_key_is_added_then_used_and_then_the_only_one() {
        // An unfinished rotation by hand has left a second key.
        let two = Keyring::append(Keyring::generate().as_bytes()).unwrap();
        let [a, b] = two.left[..] else { panic!() };
        let mut state = (Keyring::parse(two.text.as_bytes()).unwrap(), None);
        let mut steps = Vec::new();
        for _ in 0..4 {
            state = next_step(&state.0, state.1).unwrap();
            steps.push((state.0.key_ids(), state.1.is_some()));
        }
        let new = state.0.primary().id();
        let expected = [
            (vec![a, b, new], true),
            (vec![new, a, b], true),
            (vec![new], true),
            (vec![new], false),
        ];
        assert_eq!(steps, expected);
    }
}
