//! `prismesh sync`: keeps this node's keyring and seeds equal to the Secret.
//!
//! One watch lasts for 20 to 30 minutes, so a change arrives at once and a node at rest makes no
//! other request. Control-plane nodes also correct the Secret. They do that only once a minute, and
//! never in answer to an event: two nodes that disagree must not keep each other busy.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use hyper::Method;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use super::api::{Backoff, Refusal};
use super::files::{self, CA, CONFIG, Change, ConfigFile, KEYRING};
use super::node::{Node, Stored, agent_status, live_core_members};
use super::secret::{MAX_SEEDS, Shared};
use crate::admin::Status;
use crate::report::output::print_error;
use crate::root::kubeconfig::APISERVER_MANIFEST;
use crate::support::text::list;

/// The duration of a watch in seconds. Nodes that start together do not stay in step.
const WATCH_SECONDS: std::ops::Range<u64> = 1_200..1_800;
/// How often a node looks at its files, and a control-plane node at its agent.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A watch first sends the existing Secret. Without an event in this time, there is no Secret.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(2);
const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after the API has refused the credentials, which only an operator can mend.
/// After other failures the longest pause is [`CHECK_INTERVAL`].
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// Follows the Secret. `file` gives the configuration without what comes from the Secret, and
/// `group` is the agent's group.
pub(super) async fn run(
    node: &Node,
    group: u32,
    file: impl Fn() -> Result<ConfigFile>,
) -> Infallible {
    let mut backoff = Backoff::default();
    loop {
        if !node.has_joined() {
            print_error(
                "waiting until this node has joined; after `kubeadm reset`, run `prismesh disable`",
            );
        }
        while !node.has_joined() {
            sleep(JOIN_POLL_INTERVAL).await;
        }
        let began = Instant::now();
        let mut limit = CHECK_INTERVAL;
        if let Err(error) = watch(node, group, &file).await {
            print_error(&format!("the watch of the Secret has ended: {error:#}"));
            if Refusal::code_of(&error).is_some_and(|code| matches!(code.as_u16(), 401 | 403)) {
                limit = MAX_PAUSE;
            }
        }
        if began.elapsed() > CHECK_INTERVAL {
            backoff = Backoff::default();
        }
        sleep(backoff.next(limit)).await;
    }
}

async fn watch(node: &Node, group: u32, file: impl Fn() -> Result<ConfigFile>) -> Result<()> {
    let api = node.api()?;
    let path = format!(
        "{}?watch=true&fieldSelector=metadata.name%3D{}&timeoutSeconds={}",
        node.secrets_path(),
        node.name,
        rand::random_range(WATCH_SECONDS)
    );
    let mut events = api.open(Method::GET, &path, None).await?;
    let (mut secret, mut last) = (Value::Null, Correction::default());
    let mut check = Instant::now() + FIRST_EVENT_TIMEOUT;
    let mut last_problem = None;
    loop {
        let mut result = Ok(());
        match timeout_at(check, events.next()).await {
            Ok(event) => {
                let Some(mut event) = event? else {
                    return Ok(());
                };
                secret = match event["type"].as_str() {
                    Some("ADDED" | "MODIFIED") => event["object"].take(),
                    Some("DELETED") => Value::Null,
                    _ => bail!("the API has sent {}", event["object"]["message"]),
                };
            }
            Err(_) => {
                check = Instant::now() + CHECK_INTERVAL;
                if node.apiserver.is_some() {
                    result = async { correct(node, &secret, &file()?, &mut last).await }.await;
                }
            }
        }
        let followed = follow(node, &secret, group, &file, |line| print_error(&line)).await;
        let problem = result.and(followed).err().map(|error| format!("{error:#}"));
        if let Some(problem) = problem.as_ref().filter(|_| problem != last_problem) {
            print_error(problem);
        }
        last_problem = problem;
    }
}

/// What this node knew when it last corrected the seeds.
#[derive(Default)]
struct Correction {
    live: BTreeSet<SocketAddr>,
    /// The seeds that the Secret had before.
    seeds: BTreeSet<SocketAddr>,
}

impl Correction {
    /// A node corrects the seeds only if it has news, so that nodes that disagree come to rest. A
    /// new seed is news too: its node may have come and gone between two checks.
    fn is_news_after(&self, last: &Correction) -> bool {
        let is_new = |seed| !last.live.contains(seed) && !last.seeds.contains(seed);
        self.live != last.live || self.seeds.iter().any(is_new)
    }
}

async fn correct(
    node: &Node,
    secret: &Value,
    file: &ConfigFile,
    last: &mut Correction,
) -> Result<()> {
    let mut shared = match node.shared(secret)? {
        Some(shared) => shared,
        None if node.is_pod() => node.new_shared(file, files::keyring()?)?,
        // After `kubeadm reset` the keys of this machine belong to another cluster.
        None => return Ok(()),
    };
    let status = agent_status().await.ok();
    let next = Correction {
        live: status.as_ref().map(live_core_members).unwrap_or_default(),
        seeds: shared.seeds.clone(),
    };
    let has_news = next.is_news_after(last) || secret.is_null();
    if let Some(status) = status.filter(|_| has_news) {
        update_seeds(&mut shared.seeds, &status);
    }
    let api = node.api()?;
    match node.store(&api, secret, &shared).await? {
        Stored::Unchanged => {}
        Stored::Written => print_error(&format!(
            "has written the Secret, with the seeds {}",
            list(&shared.seeds)
        )),
        // The watch delivers the newer Secret before the next check.
        Stored::Conflict => return Ok(()),
    }
    if has_news {
        *last = next;
    }
    Ok(())
}

/// A node that hears no other core member may be the one that is cut off, and removes no seed.
fn update_seeds(seeds: &mut BTreeSet<SocketAddr>, status: &Status) {
    let live = live_core_members(status);
    if live.len() > 1 || seeds.len() >= MAX_SEEDS {
        seeds.clear();
    }
    seeds.extend(live);
}

/// Writes the keyring and the seeds of the Secret to this node's files. The agent reloads them.
pub(super) async fn follow(
    node: &Node,
    secret: &Value,
    group: u32,
    file: impl Fn() -> Result<ConfigFile>,
    log: impl Fn(String),
) -> Result<()> {
    let Some(shared) = Shared::parse(secret)? else {
        bail!(
            "waiting for keys in the Secret, from `prismesh enable` or the sidecar on a control-plane node"
        );
    };
    let keyring = shared.keyring(node.sealing_key()?.as_ref())?;
    let _lock = files::lock()?;
    let mut file = file()?;
    file.follow(&shared, node.apiserver)?;
    // The copy of the CA served until the node joined. kubeadm's file follows a rotation of the CA.
    let ca = files::read(CA)?.filter(|_| !node.has_joined());
    if ca.is_none() && file.block.iter().any(|b| b.ca.as_deref() == Some(CA)) {
        file.set("ca", None::<&str>);
    }
    file.config().await?;
    for change in Change::all(&file, Some(&keyring), ca.as_deref())? {
        change.apply(group)?;
        log(match change.path {
            CONFIG => format!(
                "has written {CONFIG}, with the seeds {}",
                list(&shared.seeds)
            ),
            KEYRING => format!(
                "has written {KEYRING}, with the keys {}",
                list(keyring.key_ids())
            ),
            path => format!("has removed {path}"),
        });
    }
    ensure!(
        node.is_pod() || node.apiserver.is_some() || !Path::new(APISERVER_MANIFEST).exists(),
        "this node has become a control-plane node, and its apiserver is not announced; run `prismesh enable` again"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::PeerStatus;
    use crate::engine::event::Role;
    use crate::report::admin::testing::{peer, status};

    #[test]
    fn seeds_follow_the_live_core_members_unless_this_node_hears_none() {
        let at = |host: u8| SocketAddr::from(([10, 0, 0, host], 7447));
        let member = |host, role, alive| PeerStatus {
            address: at(host),
            alive,
            ..peer("other", role)
        };
        let after = |peers| {
            let mut seeds = BTreeSet::from([at(2), at(3)]);
            let gossip = Some(at(1));
            update_seeds(
                &mut seeds,
                &Status {
                    gossip,
                    ..status(peers)
                },
            );
            Vec::from_iter(seeds)
        };
        let (gone, worker) = (
            member(2, Role::ControlPlane, false),
            member(9, Role::Worker, true),
        );
        let new = member(4, Role::ControlPlane, true);
        assert_eq!(
            after(vec![gone.clone(), worker.clone(), new]),
            [at(1), at(4)]
        );
        assert_eq!(after(vec![gone, worker]), [at(1), at(2), at(3)]);
    }

    #[test]
    fn a_seed_that_came_and_went_is_news_and_a_disagreement_is_not() {
        let at = |hosts: &[u8]| {
            let address = |host: &u8| SocketAddr::from(([10, 0, 0, *host], 7447));
            hosts.iter().map(address).collect()
        };
        let known = |live, seeds| Correction {
            live: at(live),
            seeds: at(seeds),
        };
        let last = known(&[1, 2], &[1, 2, 3]);
        assert!(known(&[1, 2], &[1, 2, 4]).is_news_after(&last));
        assert!(known(&[1, 2, 3], &[1, 2]).is_news_after(&last));
        assert!(!known(&[1, 2], &[2, 3]).is_news_after(&last));
    }

    #[test]
    fn an_agent_whose_gossip_has_not_started_is_no_seed() {
        let mut seeds = BTreeSet::new();
        let starting = Status {
            gossip: "[::]:7447".parse().ok(),
            ..status(Vec::new())
        };
        update_seeds(&mut seeds, &starting);
        assert_eq!(seeds, BTreeSet::new());
    }
}
