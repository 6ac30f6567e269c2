//! The peer cache: a sealed file with what a node needs in order to find its cluster again when no
//! seed answers.
//!
//! The engine contributes the verified endpoints, and gossip its
//! [`SavedState`]. A task of its own reads and writes the file, so a slow disk delays nothing else.
//! A cache that cannot be read is logged and treated as empty. The cause may be a wrong keyring, so
//! such a file stays until gossip has something to store, and is read again with each new keyring.
//!
//! The endpoints are also kept in a second file that is not sealed, because clients must be served
//! without a keyring too. They are no secret, and get no connections before a probe has verified
//! them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::state_files::{self, ENDPOINTS, PEERS};
use crate::engine::{Endpoint, Event};
use crate::gossip::crypto::{open_file, seal_file};
use crate::gossip::{Keyring, SavedState};
use crate::support::supervise::Supervised;
use crate::world::{DISK_TIMEOUT, Store};

const MAX_FILE: usize = 1024 * 1024;
/// Minimum time between two writes, unless the keys or the set of endpoints have changed.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two writes of the unsealed endpoints.
const UNSEALED_WRITE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    endpoints: Vec<Endpoint>,
    /// The last field, so that a later build can append to it.
    gossip: SavedState,
}

/// What the driver has handed over so far.
#[derive(Clone, Default)]
struct Inputs {
    keyring: Option<Keyring>,
    endpoints: Option<Vec<Endpoint>>,
}

pub(super) struct PeerCache {
    store: Arc<dyn Store>,
    file: PathBuf,
    cluster: String,
    inputs: watch::Sender<Inputs>,
    /// Shared with gossip, which waits until the file has been read.
    pub(super) gossip: watch::Sender<Option<SavedState>>,
    closed: CancellationToken,
    /// Cancelled if the sealed file gave no endpoints.
    is_empty: CancellationToken,
    pub(super) task: Supervised,
}

impl PeerCache {
    pub(super) fn new(store: Arc<dyn Store>, state_dir: &Path, cluster: &str) -> PeerCache {
        PeerCache {
            store,
            file: state_dir.join(PEERS),
            cluster: cluster.to_owned(),
            inputs: watch::Sender::default(),
            gossip: watch::Sender::default(),
            closed: CancellationToken::new(),
            is_empty: CancellationToken::new(),
            task: Supervised::new("cache"),
        }
    }

    /// The file is read with the first keyring, and sealed again at once with each later keyring.
    pub(super) fn set_keyring(&self, keyring: Keyring) {
        self.inputs
            .send_modify(|inputs| inputs.keyring = Some(keyring));
    }

    pub(super) fn save_endpoints(&self, endpoints: BTreeSet<Endpoint>) {
        (self.inputs).send_modify(|inputs| inputs.endpoints = Some(Vec::from_iter(endpoints)));
    }

    /// Lets [`PeerCache::run`] write the last changes and end.
    pub(super) fn close(&self) {
        self.closed.cancel();
    }

    /// Reads the file, and then keeps it up to date. [`Event::Cached`] is sent before gossip can
    /// send any event, unless the disk is slow.
    pub(super) async fn run(self: Arc<Self>, events: mpsc::Sender<Event>) {
        let work = || async {
            if let Some(Some((content, keyring))) =
                self.closed.run_until_cancelled(self.load(&events)).await
            {
                self.keep_written(content, keyring).await;
            }
        };
        self.task.run(work).await;
    }

    /// Passes the unsealed endpoints to the engine, unless gossip runs and the sealed file has
    /// endpoints.
    pub(super) async fn read_unsealed(&self, has_gossip: bool, events: &mpsc::Sender<Event>) {
        if has_gossip {
            self.is_empty.cancelled().await;
        }
        let file = state_files::read(&self.file.with_file_name(ENDPOINTS)).await;
        if let Ok((cluster, endpoints)) =
            serde_json::from_slice::<(String, _)>(&file.unwrap_or_default())
            && cluster == self.cluster
        {
            // Fails only after the driver has ended.
            let _ = events.send(Event::Cached(endpoints)).await;
        }
    }

    /// Keeps the unsealed endpoints up to date. Never completes.
    pub(super) async fn write_unsealed(&self) {
        let (mut inputs, file) = (self.inputs.subscribe(), self.file.with_file_name(ENDPOINTS));
        loop {
            let latest = inputs.borrow_and_update().clone();
            if let Some(endpoints) = latest.endpoints
                && let Ok(json) = serde_json::to_vec(&(&self.cluster, endpoints))
            {
                state_files::write(&*self.store, &file, &json).await;
            }
            tokio::time::sleep(UNSEALED_WRITE_INTERVAL).await;
            // Cannot fail: `self` holds the sender.
            let _ = inputs.changed().await;
        }
    }

    /// Passes the content of the file to the engine and to gossip. Returns that content and its
    /// keyring as soon as the file may be overwritten.
    async fn load(&self, events: &mpsc::Sender<Event>) -> Option<(Content, Keyring)> {
        let (mut inputs, mut gossip) = (self.inputs.subscribe(), self.gossip.subscribe());
        let is_first_run = gossip.borrow().is_none();
        loop {
            let keyring = inputs
                .wait_for(|inputs| inputs.keyring.is_some())
                .await
                .ok()?
                .keyring
                .clone()?;
            let read = self.read(&keyring).await;
            let (is_readable, content) = (read.is_some(), read.unwrap_or_default());
            if content.endpoints.is_empty() {
                self.is_empty.cancel();
            }
            if is_first_run {
                // Fails only after the driver has ended.
                let _ = events.send(Event::Cached(content.endpoints.clone())).await;
                self.release_gossip(content.gossip.clone());
            }
            let has_other_keys = |inputs: &Inputs| {
                inputs
                    .keyring
                    .as_ref()
                    .is_some_and(|new| new.key_ids() != keyring.key_ids())
            };
            // An unreadable file is kept until there are signed items to store. Endpoints do not
            // count: they may come from the unsealed file. A new keyring repeats the loop.
            let may_replace = is_readable
                || tokio::select! {
                    biased;
                    _ = inputs.wait_for(has_other_keys) => false,
                    _ = gossip.wait_for(|saved| saved.as_ref().is_some_and(|saved| !saved.items.is_empty())) => true,
                };
            if may_replace {
                return Some((content, keyring));
            }
        }
    }

    /// Lets gossip start with this state, unless gossip has started already.
    fn release_gossip(&self, state: SavedState) {
        if self.gossip.borrow().is_none() {
            self.gossip.send_replace(Some(state));
        }
    }

    /// [`None`] if there is a file that cannot be used.
    async fn read(&self, keyring: &Keyring) -> Option<Content> {
        let mut reading = self.store.read(&self.file, MAX_FILE);
        let read = match timeout(DISK_TIMEOUT, &mut reading).await {
            Ok(read) => read,
            Err(_) => {
                warn!(path = %self.file.display(), "the peer cache has not been read in time; gossip starts without it");
                self.release_gossip(SavedState::default());
                reading.await
            }
        };
        let reason = match read {
            Ok(bytes) => match open_file(&bytes, keyring, &self.cluster) {
                Ok(content) => return Some(content),
                Err(error) => error.to_string(),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Some(Content::default());
            }
            Err(error) => error.to_string(),
        };
        warn!(path = %self.file.display(), reason, "the peer cache is ignored");
        None
    }

    async fn keep_written(&self, mut written: Content, mut sealed_with: Keyring) {
        let (mut inputs, mut gossip) = (self.inputs.subscribe(), self.gossip.subscribe());
        let mut next_write = Instant::now();
        loop {
            let is_last = self.closed.is_cancelled();
            let Inputs { keyring, endpoints } = inputs.borrow_and_update().clone();
            let keyring = keyring.unwrap_or_else(|| sealed_with.clone());
            let latest = Content {
                endpoints: endpoints.unwrap_or_else(|| written.endpoints.clone()),
                gossip: gossip.borrow_and_update().clone().unwrap_or_default(),
            };
            let is_urgent =
                keyring.key_ids() != sealed_with.key_ids() || latest.endpoints != written.endpoints;
            if is_urgent || latest != written && (is_last || Instant::now() >= next_write) {
                // The store reports and repeats a failed write.
                let _ = self
                    .store
                    .write(&self.file, &seal_file(&latest, &keyring, &self.cluster))
                    .await;
                (written, sealed_with, next_write) =
                    (latest.clone(), keyring, Instant::now() + WRITE_INTERVAL);
            }
            if is_last {
                return;
            }
            tokio::select! {
                _ = inputs.changed() => {}
                _ = gossip.changed() => {}
                () = self.closed.cancelled() => {}
                () = sleep_until(next_write), if latest != written => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};
    use std::sync::atomic::Ordering;

    use proptest::prelude::*;
    use tokio::task::JoinHandle;
    use tokio::time::sleep;

    use super::*;
    use crate::engine::NodeId;
    use crate::world::testing::{Disk, released_samples};

    const CLUSTER: &str = "test";
    const SECOND: Duration = Duration::from_secs(1);

    struct Machine {
        disk: Arc<Disk>,
        keyring: Keyring,
    }

    impl Machine {
        fn new() -> Machine {
            Machine {
                disk: Arc::default(),
                keyring: Keyring::random(),
            }
        }

        /// A running cache, its task, and what it has read.
        async fn start(&self) -> (Arc<PeerCache>, JoinHandle<()>, Event) {
            let cache = Arc::new(PeerCache::new(
                self.disk.clone(),
                Path::new("/state"),
                CLUSTER,
            ));
            let (sender, mut events) = mpsc::channel(1);
            let task = tokio::spawn(cache.clone().run(sender));
            cache.set_keyring(self.keyring.clone());
            (cache, task, events.recv().await.unwrap())
        }

        fn on_disk(&self, keyring: &Keyring) -> Option<Content> {
            open_file(&self.disk.file(PEERS)?, keyring, CLUSTER).ok()
        }

        /// Saves one endpoint, and returns the port of the one that is on disk 100 ms later.
        async fn save(&self, cache: &PeerCache, port: u16) -> u16 {
            cache.save_endpoints([endpoint(port)].into());
            sleep(SECOND / 10).await;
            self.on_disk(&self.keyring).unwrap().endpoints[0]
                .addr()
                .port()
        }
    }

    fn endpoint(port: u16) -> Endpoint {
        SocketAddr::from(([10, 0, 0, 1], port)).into()
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn the_next_start_gets_the_last_changes_of_the_engine_and_of_gossip() {
        let machine = Machine::new();
        let (cache, task, _) = machine.start().await;
        machine.save(&cache, 1).await;
        let saved = SavedState {
            items: vec![b"signed".to_vec()],
            ..SavedState::default()
        };
        cache.gossip.send_replace(Some(saved.clone()));
        cache.close();
        task.await.unwrap();
        sleep(10 * SECOND).await;
        let (cache, _task, event) = machine.start().await;
        assert_eq!(event, Event::Cached(vec![endpoint(1)]));
        assert_eq!(*cache.gossip.borrow(), Some(saved));
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn new_endpoints_are_written_at_once_and_only_once() {
        let machine = Machine::new();
        let (cache, ..) = machine.start().await;
        for _ in 0..100 {
            machine.save(&cache, 1).await;
        }
        let writes = machine.disk.writes.load(Ordering::Relaxed);
        assert_eq!(writes, 1);
        assert_eq!(machine.save(&cache, 2).await, 2);
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_slow_disk_delivers_the_endpoints_late_and_does_not_delay_gossip() {
        let machine = Machine::new();
        let (cache, ..) = machine.start().await;
        machine.save(&cache, 1).await;
        *machine.disk.read_time.lock().unwrap() = 2 * DISK_TIMEOUT;
        let (cache, _task, event) = machine.start().await;
        assert_eq!(event, Event::Cached(vec![endpoint(1)]));
        assert_eq!(
            *cache.gossip.borrow(),
            Some(SavedState::default()),
            "gossip has started without the file"
        );
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_failed_write_keeps_the_old_file_and_later_ones_succeed() {
        let machine = Machine::new();
        let (cache, ..) = machine.start().await;
        machine.save(&cache, 1).await;
        *machine.disk.full.lock().unwrap() = true;
        assert_eq!(machine.save(&cache, 2).await, 1);
        *machine.disk.full.lock().unwrap() = false;
        assert_eq!(machine.save(&cache, 3).await, 3);
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_new_keyring_seals_the_file_at_once() {
        let (machine, next) = (Machine::new(), Keyring::random());
        let (cache, ..) = machine.start().await;
        machine.save(&cache, 1).await;
        cache.set_keyring(next.clone());
        sleep(SECOND / 100).await;
        assert!(machine.on_disk(&next).is_some() && machine.on_disk(&machine.keyring).is_none());
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_wrong_keyring_destroys_nothing_until_there_is_something_to_store() {
        let machine = Machine::new();
        machine.save(&machine.start().await.0, 1).await;
        let wrong = Machine {
            keyring: Keyring::random(),
            disk: machine.disk.clone(),
        };
        let (cache, ..) = wrong.start().await;
        cache.save_endpoints([endpoint(3)].into());
        sleep(10 * SECOND).await;
        assert_eq!(
            machine.on_disk(&machine.keyring).unwrap().endpoints.len(),
            1
        );
        cache.gossip.send_replace(Some(SavedState {
            items: vec![b"signed".to_vec()],
            ..SavedState::default()
        }));
        assert_eq!(wrong.save(&cache, 2).await, 2);
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn an_unreadable_cache_is_treated_as_empty() {
        let machine = Machine::new();
        let content = Content {
            endpoints: vec![endpoint(1)],
            ..Content::default()
        };
        let good = seal_file(&content, &machine.keyring, CLUSTER);
        let changed =
            |place: usize| [&good[..place], &[good[place] ^ 3], &good[place + 1..]].concat();
        let files = [
            ("intact", good.clone(), 1),
            ("truncated", good[..good.len() - 1].to_vec(), 0),
            ("half a header", good[..3].to_vec(), 0),
            ("empty", Vec::new(), 0),
            ("corrupt", changed(50), 0),
            ("later format", changed(8), 0),
            ("zeros", vec![0; 1_000_000], 0),
            (
                "other cluster",
                seal_file(&content, &machine.keyring, "another"),
                0,
            ),
            (
                "other key",
                seal_file(&content, &Keyring::random(), CLUSTER),
                0,
            ),
        ];
        for (what, file, count) in files {
            machine.disk.put(PEERS, file);
            assert_eq!(
                machine.start().await.2,
                Event::Cached(vec![endpoint(1); count]),
                "{what}"
            );
        }
    }

    #[test]
    fn a_cache_with_the_maximum_number_of_workers_can_be_read_again() {
        let keyring = Keyring::random();
        let workers = (0..16_384_u32).map(|number| {
            let addr = SocketAddr::from((Ipv4Addr::from_bits(0x0a00_0000 + number), 7447));
            (NodeId::of(&format!("node-{number}")), addr, [0; 4])
        });
        let content = Content {
            gossip: SavedState {
                workers: workers.collect(),
                ..SavedState::default()
            },
            ..Content::default()
        };
        assert!(
            open_file(&seal_file(&content, &keyring, CLUSTER), &keyring, CLUSTER) == Ok(content)
        );
    }

    #[test]
    fn the_cache_of_each_release_can_be_read() {
        for release in released_samples() {
            let read = |name| std::fs::read(release.join(name)).unwrap();
            let keyring = Keyring::parse(&read("reader-keyring")).unwrap();
            let Content { endpoints, gossip } =
                open_file(&read(PEERS), &keyring, "sample").unwrap();
            assert_eq!(endpoints[0].to_string(), "10.0.0.11:6443");
            assert_eq!(gossip.items.len(), 2, "two records");
        }
    }

    proptest! {
        #![proptest_config(crate::proptest_config())]

        #[test]
        fn arbitrary_bytes_are_no_cache(mut file in proptest::collection::vec(any::<u8>(), 0..300), framed in any::<bool>()) {
            let keyring = Keyring::random();
            if framed {
                let length = file.len().min(30);
                file[..length].copy_from_slice(&seal_file(&Content::default(), &keyring, CLUSTER)[..length]);
            }
            prop_assert!(open_file::<Content>(&file, &keyring, CLUSTER).is_err());
        }
    }
}
