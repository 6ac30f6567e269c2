//! Saves a control-plane node's journal, so that `prismesh events` outlasts a restart. Without events,
//! nothing is written.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep_until;
use tracing::warn;

use super::files::EVENTS;
use super::learnt::{is_about_file, read};
use crate::config::Config;
use crate::gossip::{Gossip, SavedEntry};
use crate::support::json_file::{self, Undecodable};
use crate::world::World;

const MAX_FILE_BYTES: usize = 1 << 20;
/// A crash loses the events of this time, unless their nodes report them again.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct SavedEvents {
    cluster: String,
    events: Vec<SavedEntry>,
}

pub(crate) struct EventFile {
    world: World,
    path: PathBuf,
    cluster: String,
    /// The old content is restored or void.
    may_replace: AtomicBool,
}

impl EventFile {
    pub(crate) fn new(world: &World, config: &Config) -> EventFile {
        EventFile {
            world: world.clone(),
            path: config.state_dir.join(EVENTS),
            cluster: config.cluster.clone(),
            may_replace: AtomicBool::new(false),
        }
    }

    /// Restores the journal once gossip runs, and then saves its changes.
    pub(crate) async fn follow(&self, gossip: &OnceLock<Gossip>) {
        loop {
            if let Some(gossip) = gossip.get() {
                if !self.may_replace.load(Relaxed)
                    && let Err(error) = self.restore(gossip).await
                {
                    return warn!(path = %self.path.display(), "no event is saved: the file {error}");
                }
                self.save(gossip).await;
            }
            sleep_until(self.world.clock.next_tick(SAVE_INTERVAL)).await;
        }
    }

    /// Fails if the file must stay as it is.
    async fn restore(&self, gossip: &Gossip) -> Result<(), Undecodable> {
        let path = self.path.display();
        let found = read(&*self.world.store, &self.path, MAX_FILE_BYTES).await;
        match found.as_deref().map(json_file::decode::<SavedEvents>) {
            Ok(Ok(file)) if file.cluster == self.cluster => {
                gossip.restore_events(self.world.wall.unix_millis(), file.events);
            }
            Ok(Ok(_)) => {}
            Ok(Err(error @ Undecodable::UnknownFormat { .. })) => return Err(error),
            Ok(Err(error)) => warn!(%path, "the saved events are ignored: the file {error}"),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if is_about_file(error) => {
                warn!(%path, %error, "the saved events are ignored");
            }
            Err(error) => {
                warn!(%path, %error, "cannot read the saved events yet");
                return Ok(());
            }
        }
        self.may_replace.store(true, Relaxed);
        Ok(())
    }

    pub(crate) async fn save(&self, gossip: &Gossip) {
        if self.may_replace.load(Relaxed)
            && let Some(events) = gossip.unsaved_events(self.world.wall.unix_millis())
            && !events.is_empty()
        {
            let cluster = self.cluster.clone();
            // Ignore errors: `store` logs and retries failed writes.
            let _ = self
                .world
                .store
                .write(&self.path, &encode(SavedEvents { cluster, events }))
                .await;
        }
    }
}

/// Leaves out the last events until the rest fits.
fn encode(mut file: SavedEvents) -> Vec<u8> {
    loop {
        let json = serde_json::to_vec(&file).expect("strings and numbers");
        if json.len() <= MAX_FILE_BYTES {
            return json;
        }
        file.events
            .truncate(file.events.len() * MAX_FILE_BYTES / json.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_opens_whole_and_a_long_journal_fits_the_file() {
        let copies = (0..2_000).flat_map(|_| {
            lab::samples::round_trip::<SavedEvents>(EVENTS)
                .remove(0)
                .events
        });
        let file = SavedEvents {
            cluster: "kubernetes".into(),
            events: copies.take(5_000).collect(),
        };
        let size = encode(file).len();
        assert!(
            (MAX_FILE_BYTES * 9 / 10..=MAX_FILE_BYTES).contains(&size),
            "{size}"
        );
    }
}
