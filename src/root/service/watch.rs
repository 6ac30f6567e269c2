//! Keeps this node's copy of the Secret current.
//!
//! One watch lasts for 20 to 30 minutes, so a change arrives at once and an idle node makes no other
//! request. Control-plane nodes also correct the Secret. They do that only once a minute, and never
//! in answer to an event: two nodes that disagree must not keep each other busy.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::TryStreamExt as _;
use hyper::StatusCode;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{WatchEvent, WatchParams};
use tokio::time::{Instant, sleep, timeout_at};

use super::problems::{Problems, Topic};
use crate::admin::Status;
use crate::report::output::print_error;
use crate::root::keys::secret::{MAX_SEEDS, Shared, own_seed};
use crate::root::keys::store::{self, SecretStore};
use crate::root::kubeconfig::APISERVER_MANIFEST;
use crate::root::kubernetes::{Backoff, Stored, explain, is_refused};
use crate::root::state::{Enrolment, File, Writer, agent_status};
use crate::root::user::Account;
use crate::support::text::list;

/// The duration of a watch in seconds. Nodes that start together do not stay in step.
const WATCH_SECONDS: std::ops::Range<u32> = 1_200..1_800;
/// How often a control-plane node compares the Secret with what its agent knows.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A watch first sends the existing Secret. Without an event in this time, there is no Secret.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(2);
const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after the API has refused the credentials, which only an operator can mend.
/// After other failures the longest pause is [`CHECK_INTERVAL`].
const MAX_PAUSE: Duration = Duration::from_secs(600);

pub(super) async fn run(node: &Enrolment, agent: Account, problems: &Problems) -> Infallible {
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
        let ended = watch(node, agent, problems)
            .await
            .context("the watch of the Secret has ended");
        let mut limit = CHECK_INTERVAL;
        if began.elapsed() > CHECK_INTERVAL {
            backoff = Backoff::default();
        }
        if let Err(error) = &ended {
            if is_refused(error, StatusCode::UNAUTHORIZED)
                || is_refused(error, StatusCode::FORBIDDEN)
            {
                limit = MAX_PAUSE;
            }
            // A watch breaks whenever its apiserver fails or the redirect begins. That is a problem
            // only if the next attempts fail too.
            if backoff.has_reached(CHECK_INTERVAL) || limit == MAX_PAUSE {
                problems.update(Topic::Secret, &ended);
            } else {
                print_error(&format!("{error:#}"));
            }
        }
        sleep(backoff.next(limit)).await;
    }
}

async fn watch(node: &Enrolment, agent: Account, problems: &Problems) -> Result<()> {
    let store = SecretStore::open(&node.access).await?;
    let parameters = WatchParams::default()
        .fields(&format!("metadata.name={}", store.name))
        .timeout(rand::random_range(WATCH_SECONDS))
        .disable_bookmarks();
    // Without a resource version the watch begins with the latest Secret. With "0", an apiserver that
    // has lost etcd could bring back old keys.
    let mut events = pin!(store.api.watch(&parameters, "").await.map_err(explain)?);
    let mut secret = Secret::default();
    let mut last = Correction::default();
    let mut next_check = Instant::now() + FIRST_EVENT_TIMEOUT;
    loop {
        let mut corrected = Ok(());
        if let Ok(event) = timeout_at(next_check, events.try_next()).await {
            secret = match event.map_err(explain)? {
                Some(WatchEvent::Added(new) | WatchEvent::Modified(new)) => new,
                Some(WatchEvent::Deleted(_)) => Secret::default(),
                Some(WatchEvent::Bookmark(_)) => continue,
                Some(WatchEvent::Error(status)) => bail!("the API has sent: {}", status.message),
                None => return Ok(()),
            };
        } else {
            next_check = Instant::now() + CHECK_INTERVAL;
            corrected = correct(node, &secret, &mut last).await;
        }
        let copied = copy(node, &secret, agent).await;
        problems.update(Topic::Secret, &corrected.and(copied));
    }
}

/// Stores the Secret for the next pass, unless this node could not use its content.
async fn copy(node: &Enrolment, secret: &Secret, agent: Account) -> Result<()> {
    let Some(shared) = Shared::parse(secret)? else {
        bail!(
            "the Secret has no keys; they come from `prismesh enable` or the chart's pod on a control-plane node"
        );
    };
    shared.keyring(store::sealing_key(node)?.as_ref())?;
    let writer = Writer::lock(agent.group).await?;
    if writer.write(File::Secret, Some(&shared.to_json()?))? {
        print_error(&format!(
            "has copied the Secret, with the keys {} and the seeds {}",
            list(shared.keyring(None)?.key_ids()),
            list(&shared.seeds)
        ));
    }
    Ok(())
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
        self.live != last.live || !self.seeds.is_subset(&(&last.live | &last.seeds))
    }
}

/// On a control-plane node, repairs the Secret's keyrings and updates its seeds.
async fn correct(node: &Enrolment, secret: &Secret, last: &mut Correction) -> Result<()> {
    if node.apiserver.is_none() {
        ensure!(
            node.is_pod() || !Path::new(APISERVER_MANIFEST).exists(),
            "this node has become a control-plane node, and its apiserver is not announced; run `prismesh enable` again"
        );
        return Ok(());
    }
    let mut shared = match store::repaired(secret, node)? {
        Some(shared) => shared,
        None if node.is_pod() => store::first_content(node, None, store::full_keyring())?,
        // After `kubeadm reset` the keys of this machine belong to another cluster.
        None => return Ok(()),
    };

    let status = agent_status().await.ok();
    let next = Correction {
        live: status.as_ref().map(live_core_members).unwrap_or_default(),
        seeds: shared.seeds.clone(),
    };
    let has_news = next.is_news_after(last) || secret.data.is_none();
    if has_news && let Some(status) = &status {
        update_seeds(&mut shared.seeds, status);
    }

    let store = SecretStore::open(&node.access).await?;
    match store.put(secret, &shared).await? {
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

/// The gossip addresses of the core members that run, by the agent's knowledge.
fn live_core_members(status: &Status) -> BTreeSet<SocketAddr> {
    let peers = status.peers.iter().filter(|peer| peer.core && peer.alive);
    peers
        .map(|peer| peer.address)
        .chain(own_seed(status))
        .collect()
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
