//! Saves the addresses learnt from gossip to a file, so that the agent can start during an outage.
//! The file also has the engine's baseline, because the chart keeps no other file across a reboot.
//!
//! The file is neither encrypted nor signed, so that it is usable without a keyring. That is safe:
//! the addresses are not secret, and an apiserver's certificate is verified before use.
//!
//! A file with another CA or `cluster` may be left over from another cluster, or the configuration may be
//! wrong. So the file stays until the configuration has [proved](Proof) right.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::config::access;
use crate::engine::Endpoint;
use crate::protection::verdict::Finding;
use crate::support::json_file::{self, Undecodable};
use crate::world::Store;
use crate::world::shortage::is_shortage;

pub(super) const MAX_FILE_BYTES: usize = 16 << 10;
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(250);
const READ_RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Learnt {
    /// The configured cluster name, used to detect a file left over from another cluster.
    pub(crate) cluster: String,
    /// The SHA-256 fingerprints of the CA's certificates, used to detect a file left over from
    /// another cluster. Empty if the agent has never had a CA.
    pub(crate) ca: BTreeSet<String>,
    pub(crate) apiservers: BTreeSet<Endpoint>,
    /// The gossip addresses of control-plane nodes.
    pub(crate) peers: BTreeSet<SocketAddr>,
    /// The listed addresses that need no signature; [`None`] before the node's first list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline: Option<BTreeSet<Endpoint>>,
    /// Why the file is neither used nor replaced.
    #[serde(skip)]
    pub(crate) problem: Option<Finding>,
    #[serde(skip)]
    pub(crate) proof: Proof,
}

/// What has shown that the configuration fits a running cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Proof {
    /// The CA has verified an endpoint.
    pub(crate) of_ca: bool,
    /// A control-plane node has answered under the cluster's name, or gossip is off.
    pub(crate) of_name: bool,
}

impl Learnt {
    /// To allow CA rotation, the CAs need to share only one certificate. An unknown CA matches any other.
    fn has_ca_of(&self, other: &Learnt) -> bool {
        self.ca.is_empty() || other.ca.is_empty() || !self.ca.is_disjoint(&other.ca)
    }

    fn should_replace(&self, file: &Learnt) -> bool {
        let may_replace = if self.has_ca_of(file) {
            self.cluster == file.cluster || self.proof.of_name
        } else {
            self.proof.of_ca
        };
        let content = Learnt {
            proof: file.proof,
            ..self.clone()
        };
        (may_replace || file.is_empty()) && content != *file && !self.is_empty()
    }

    fn is_empty(&self) -> bool {
        self.apiservers.is_empty() && self.peers.is_empty() && self.baseline.is_none()
    }
}

/// Passes the saved addresses, or none, to `restore`, and then saves each change of `learnt`. Run this in a
/// separate task, so that a slow disk does not delay the agent.
pub(crate) async fn follow(
    store: Arc<dyn Store>,
    path: PathBuf,
    learnt: watch::Sender<Learnt>,
    restore: impl AsyncFnOnce(Learnt),
) {
    let found = read_patiently(&*store, &path).await;
    let mut written = match found.as_deref().map(json_file::decode) {
        Ok(Ok(saved)) => saved,
        Ok(Err(error @ Undecodable::UnknownFormat { .. })) => {
            let problem = Finding::degraded(
                format!("{} {error}, so no address is saved", path.display()),
                "install the newer prismesh that wrote it, or delete the file and restart the agent",
            );
            warn!("{problem}");
            let problem = Some(problem);
            return restore(Learnt {
                problem,
                ..Learnt::default()
            })
            .await;
        }
        Ok(Err(error @ Undecodable::Damaged)) => {
            warn!(path = %path.display(), "the learnt addresses are ignored: the file {error}");
            Learnt::default()
        }
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(path = %path.display(), %error, "the learnt addresses are ignored");
            }
            Learnt::default()
        }
    };
    // Until it is clear whether the file counts, the engine trusts no list.
    let mut changes = learnt.subscribe();
    let is_clear = |now: &Learnt| now.has_ca_of(&written) || now.proof.of_ca;
    if !is_clear(&learnt.borrow()) {
        info!(path = %path.display(), "the learnt addresses have another CA, and stay until the configured one has verified an apiserver");
    }
    let is_own =
        |now: watch::Ref<'_, Learnt>| now.has_ca_of(&written) && now.cluster == written.cluster;
    if changes.wait_for(is_clear).await.is_ok_and(is_own) {
        learnt.send_modify(|current| {
            current.apiservers.extend(&written.apiservers);
            current.peers.extend(&written.peers);
            current.baseline.clone_from(&written.baseline);
            if current.ca.is_empty() {
                current.ca.clone_from(&written.ca);
            }
        });
        restore(written.clone()).await;
    } else {
        if written != Learnt::default() {
            info!(path = %path.display(), "the learnt addresses are ignored: they belong to another CA or `cluster`");
        }
        restore(Learnt::default()).await;
    }

    loop {
        let is_news = |now: &Learnt| now.should_replace(&written);
        let Ok(latest) = changes.wait_for(is_news).await.map(|latest| latest.clone()) else {
            return;
        };
        let json = serde_json::to_vec_pretty(&latest).expect("strings and addresses");
        // Ignore errors: `store` logs and retries failed writes.
        let _ = store.write(&path, &json).await;
        written = latest;
        tokio::time::sleep(MIN_WRITE_INTERVAL).await;
    }
}

/// Repeats a read that has failed for a reason outside the file. Going on without the file would
/// replace it, and make the node trust the current list.
async fn read_patiently(store: &dyn Store, path: &Path) -> io::Result<Vec<u8>> {
    loop {
        match read(store, path, MAX_FILE_BYTES).await {
            Err(error) if !is_about_file(&error) => {
                warn!(path = %path.display(), %error, "cannot read the learnt addresses yet");
                tokio::time::sleep(READ_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Whether a read has failed because the file is absent, forbidden or no valid file.
pub(super) fn is_about_file(error: &io::Error) -> bool {
    use libc::{EACCES, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR, ENXIO, EPERM};
    match error.raw_os_error() {
        Some(errno) => {
            [EACCES, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR, ENXIO, EPERM].contains(&errno)
        }
        None => !is_shortage(error) && error.kind() != io::ErrorKind::TimedOut,
    }
}

/// Reads the file. Fails if its owner or mode would let another user write it.
pub(super) async fn read(store: &dyn Store, path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
    access::state_file(path, &store.access(path).await?, store.user())
        .map_err(|invalid| io::Error::other(invalid.problem))?;
    store.read(path, max_bytes).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::state::files::LEARNT;
    use crate::world::testing::Disk;

    /// Starts from the saved addresses in `file`, as an agent whose CA has the fingerprints `ca`.
    /// Returns the number of apiservers restored.
    async fn restored(file: &[u8], ca: &[&str]) -> usize {
        let disk = Arc::new(Disk::default());
        disk.put(LEARNT, file.to_vec());
        let learnt = watch::Sender::new(Learnt {
            cluster: "sample".to_owned(),
            ca: ca
                .iter()
                .map(|fingerprint| (*fingerprint).to_owned())
                .collect(),
            ..Learnt::default()
        });
        let mut count = 0;
        let restore = async |found: Learnt| count = found.apiservers.len();
        let task = follow(
            disk.clone(),
            Path::new("/state").join(LEARNT),
            learnt,
            restore,
        );
        let _ = tokio::time::timeout(Duration::from_mins(1), task).await;
        if ca.len() < 2 {
            assert_eq!(disk.file(LEARNT).unwrap(), file, "nothing new was learnt");
        }
        count
    }

    const NEWER: &str = r#"{"apiservers": [{"address": "10.0.0.1:6443"}]}"#;

    /// Starts from `file`, and learns one address. Returns the file afterwards.
    async fn file_after_news(disk: Disk, file: &str) -> String {
        let disk = Arc::new(disk);
        disk.put(LEARNT, file.into());
        let learnt = watch::Sender::new(Learnt::default());
        let news = learnt.clone();
        let restore = async |found: Learnt| {
            assert_eq!(found.problem.is_some(), file == NEWER);
            news.send_modify(|learnt| _ = learnt.peers.insert(([10, 0, 0, 7], 7447).into()));
        };
        let path = Path::new("/state").join(LEARNT);
        let task = follow(disk.clone(), path, learnt, restore);
        let _ = tokio::time::timeout(Duration::from_mins(1), task).await;
        String::from_utf8(disk.file(LEARNT).unwrap()).unwrap()
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_damaged_file_is_replaced_and_that_of_a_newer_build_is_not() {
        assert_eq!(file_after_news(Disk::default(), NEWER).await, NEWER);
        let replaced = file_after_news(Disk::default(), &NEWER[..20]).await;
        assert!(replaced.contains("10.0.0.7"));
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn the_baseline_outlasts_a_failed_read_and_other_news() {
        let disk = Disk::default();
        *disk.read_errors.lock().unwrap() = vec![libc::EIO, libc::EMFILE, libc::ESTALE];
        let file = file_after_news(disk, r#"{"baseline": ["10.0.0.1:6443"]}"#).await;
        assert!(file.contains("10.0.0.1") && file.contains("10.0.0.7"));
    }

    /// Starts from the sample with a baseline, and applies `wrong` to the configuration. Like the engine, takes
    /// a forged list for the baseline if none is restored. A minute later, applies `then`.
    ///
    /// Returns whether the file was the same after each step, and whether its baseline was restored.
    async fn with_mistake(
        wrong: fn(&mut Learnt),
        then: fn(&mut Learnt, &Learnt),
    ) -> ([bool; 2], bool) {
        let file = lab::samples::texts(LEARNT).pop().unwrap().into_bytes();
        let saved: Learnt = serde_json::from_slice(&file).unwrap();
        let disk = Arc::new(Disk::default());
        disk.put(LEARNT, file.clone());
        let learnt = watch::Sender::new(Learnt {
            cluster: saved.cluster.clone(),
            ca: saved.ca.clone(),
            ..Learnt::default()
        });
        learnt.send_modify(wrong);
        let (news, mut is_restored) = (learnt.clone(), false);
        let restore = async |found: Learnt| {
            is_restored = found.baseline.is_some();
            let forged = [SocketAddr::from(([10, 0, 0, 7], 6443)).into()].into();
            news.send_modify(|learnt| learnt.baseline = found.baseline.or(Some(forged)));
        };
        let steps = async {
            tokio::time::sleep(Duration::from_mins(1)).await;
            let first = disk.file(LEARNT).unwrap() == file;
            news.send_modify(|learnt| then(learnt, &saved));
            tokio::time::sleep(Duration::from_mins(1)).await;
            [first, disk.file(LEARNT).unwrap() == file]
        };
        let stays = tokio::select! {
            () = follow(disk.clone(), Path::new("/state").join(LEARNT), learnt, restore) => panic!(),
            stays = steps => stays,
        };
        (stays, is_restored)
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_wrong_ca_or_name_replaces_no_file() {
        let other_ca = |learnt: &mut Learnt| learnt.ca = ["4567".to_owned()].into();
        let other_name = |learnt: &mut Learnt| learnt.cluster = "other".to_owned();
        let corrected = with_mistake(other_ca, |learnt, saved| learnt.ca.clone_from(&saved.ca));
        assert_eq!(corrected.await, ([true, true], true));
        let gossip_works = with_mistake(other_ca, |learnt, _| learnt.proof.of_name = true);
        assert_eq!(gossip_works.await, ([true, true], false));
        let ca_works = with_mistake(other_name, |learnt, _| learnt.proof.of_ca = true);
        assert_eq!(ca_works.await, ([true, true], false));
        let reloaded = with_mistake(|_| {}, |learnt, _| learnt.ca = ["4567".to_owned()].into());
        assert_eq!(reloaded.await, ([true, true], true));

        let moved = with_mistake(other_ca, |learnt, _| learnt.proof.of_ca = true);
        assert_eq!(moved.await, ([true, false], false));
        let renamed = with_mistake(other_name, |learnt, _| learnt.proof.of_name = true);
        assert_eq!(renamed.await, ([true, false], false));
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn the_file_counts_only_with_the_same_ca() {
        for (saved, text) in lab::samples::round_trip::<Learnt>(LEARNT)
            .iter()
            .zip(lab::samples::texts(LEARNT))
        {
            let (file, ca) = (
                text.replace(&saved.cluster, "sample"),
                saved.ca.first().unwrap(),
            );
            let file = file.as_bytes();
            assert_eq!(restored(file, &[ca]).await, 2);
            assert_eq!(restored(file, &[ca, "4567"]).await, 2, "a rotation");
            assert_eq!(restored(file, &[]).await, 2, "the CA cannot be read");
            assert_eq!(restored(file, &["4567"]).await, 0);
            assert_eq!(restored(&file[..40], &[ca]).await, 0, "damaged");
        }
    }
}
